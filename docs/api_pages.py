"""Give each public name a page of its own.

``reference/api.md`` lists the names as directives of autodoc, where the tests read them too. This extension writes each
directive to a page in ``reference/api/``, and puts a table of links in its place. Each section gets a page too, under
which the sidebar groups its names.
"""

from __future__ import annotations

import re
from pathlib import Path

from sphinx.application import Sphinx

PAGE = "reference/api"
DIRECTIVE = re.compile(
    r"^\.\. auto(?P<kind>function|class|exception):: (?:cqsa_arrays\.)?(?P<name>[\w.]+).*\n(?: +:.*\n)*", re.MULTILINE
)
# A title, an optional paragraph, and consecutive directives.
SECTION = re.compile(
    rf"^(?P<heading>(?P<title>.+)\n-+\n\n(?:\w.*\n\n)?)(?P<directives>(?:{DIRECTIVE.pattern})+)", re.MULTILINE
)


def page_name(directive: re.Match[str]) -> str:
    """Return the name of a page. Those of ``plan`` and ``Plan`` must differ on file systems that ignore case."""
    return directive["name"] if directive["kind"] == "function" else f"{directive['name']}-class"


def section_page_name(section: re.Match[str]) -> str:
    """Return the name of a section's page."""
    return f"{section['title'].lower().replace(' ', '-')}-section"


def page_text(title: str, body: str) -> str:
    """Return a page on which names refer to the package."""
    return f"{title}\n{'=' * len(title)}\n\n.. currentmodule:: cqsa_arrays\n\n{body}"


def table_of(section: re.Match[str], pages: list[str]) -> str:
    """Return the table of a section's names, and make ``pages`` the entries below it in the navigation."""
    names = "".join(f"   {directive['name']}\n" for directive in DIRECTIVE.finditer(section["directives"]))
    entries = "".join(f"   {page}\n" for page in pages)
    return f".. autosummary::\n   :nosignatures:\n\n{names}\n.. toctree::\n   :hidden:\n\n{entries}"


def write_pages(app: Sphinx) -> None:
    """Write the pages that have changed, and remove those that are no longer listed."""
    folder = Path(app.srcdir, PAGE)
    folder.mkdir(exist_ok=True)
    texts = {}
    for section in SECTION.finditer(Path(app.srcdir, f"{PAGE}.md").read_text(encoding="utf-8")):
        directives = list(DIRECTIVE.finditer(section["directives"]))
        for directive in directives:
            texts[folder / f"{page_name(directive)}.rst"] = page_text(directive["name"], directive[0])
        table = table_of(section, [page_name(directive) for directive in directives])
        texts[folder / f"{section_page_name(section)}.rst"] = page_text(section["title"], table)
    for path in set(folder.glob("*.rst")) - texts.keys():
        path.unlink()
    for path, text in texts.items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")


def overview_of(section: re.Match[str]) -> str:
    """Return a section with a table in place of its directives."""
    return section["heading"] + table_of(section, [f"api/{section_page_name(section)}"])


def replace_directives(app: Sphinx, page: str, source: list[str]) -> None:
    """Turn the list of names into tables while Sphinx reads it."""
    if page == PAGE:
        source[0] = SECTION.sub(overview_of, source[0])


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the extension."""
    app.connect("builder-inited", write_pages)
    app.connect("source-read", replace_directives)
    return {"parallel_read_safe": True}
