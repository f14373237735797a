"""Give each public name a page of its own.

``reference/api.md`` lists the names as directives of autodoc, where the tests read them too. This extension writes each
directive to a page in ``reference/api/``, and puts a table of links in its place.
"""

from __future__ import annotations

import re
from pathlib import Path

from sphinx.application import Sphinx

PAGE = "reference/api"
DIRECTIVE = re.compile(
    r"^\.\. auto(?P<kind>function|class|exception):: (?:cqsa_arrays\.)?(?P<name>[\w.]+).*\n(?: +:.*\n)*", re.MULTILINE
)
RUN_OF_DIRECTIVES = re.compile(rf"(?:{DIRECTIVE.pattern})+", re.MULTILINE)


def page_name(directive: re.Match[str]) -> str:
    """Return the name of a page. Those of ``plan`` and ``Plan`` must differ on file systems that ignore case."""
    return directive["name"] if directive["kind"] == "function" else f"{directive['name']}-class"


def write_pages(app: Sphinx) -> None:
    """Write the pages that have changed, and remove those of names that are no longer listed."""
    folder = Path(app.srcdir, PAGE)
    folder.mkdir(exist_ok=True)
    texts = {}
    for directive in DIRECTIVE.finditer(Path(app.srcdir, f"{PAGE}.md").read_text(encoding="utf-8")):
        title = f"{directive['name']}\n{'=' * len(directive['name'])}"
        texts[folder / f"{page_name(directive)}.rst"] = f"{title}\n\n.. currentmodule:: cqsa_arrays\n\n{directive[0]}"
    for path in set(folder.glob("*.rst")) - texts.keys():
        path.unlink()
    for path, text in texts.items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")


def table_of(run: re.Match[str]) -> str:
    """Return the table, and the entries of the navigation, for consecutive directives."""
    directives = list(DIRECTIVE.finditer(run[0]))
    names = "".join(f"   {directive['name']}\n" for directive in directives)
    pages = "".join(f"   api/{page_name(directive)}\n" for directive in directives)
    return f".. autosummary::\n   :nosignatures:\n\n{names}\n.. toctree::\n   :hidden:\n\n{pages}"


def replace_directives(app: Sphinx, page: str, source: list[str]) -> None:
    """Turn the list of names into tables while Sphinx reads it."""
    if page == PAGE:
        source[0] = RUN_OF_DIRECTIVES.sub(table_of, source[0])


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the extension."""
    app.connect("builder-inited", write_pages)
    app.connect("source-read", replace_directives)
    return {"parallel_read_safe": True}
