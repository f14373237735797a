"""What the README and the documentation show runs as it stands, page by page, each in an empty directory."""

from __future__ import annotations

import inspect
import os
import re
import shlex
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from support.api_reference import entries
from support.command_line import environment, run_command
from support.systems import needs_posix

from cqsa_arrays.cli.options import COMMANDS

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
PAGES = [README, *sorted(path for path in (ROOT / "docs").rglob("*.md") if "design" not in path.parts)]
BLOCK = re.compile(r"^```(python|console|bash)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
CONTINUES = "# Continues the first example.\n"
LINK = re.compile(r"\]\((?!https?:)([^)#]+)(?:#[^)]*)?\)")


def blocks(page: Path, *languages: str) -> str:
    """All blocks of a page in some languages, one after the other."""
    return "\n".join(
        text for language, text in BLOCK.findall(page.read_text(encoding="utf-8")) if language in languages
    )


def programs(page: Path) -> list[str]:
    """The Python programs of a page. A guide is one program.

    Readers copy single blocks from the README, so each is a program, unless it says that it continues the first.
    """
    texts = [text for language, text in BLOCK.findall(page.read_text(encoding="utf-8")) if language == "python"]
    if not texts:
        return []
    if page != README:
        return ["\n".join(texts)]
    first, *later = texts
    continued = [f"{first}\n{text}" for text in later if text.startswith(CONTINUES)]
    independent = [text for text in later if not text.startswith(CONTINUES)]
    return (continued or [first]) + independent  # a continuation begins by running the first block alone


def pages_with(*languages: str) -> pytest.MarkDecorator:
    found = [page for page in PAGES if blocks(page, *languages)]
    cases = [pytest.param(page, marks=pytest.mark.short_ci if page == README else ()) for page in found]
    return pytest.mark.parametrize("page", cases, ids=lambda page: str(page.relative_to(ROOT)))


def run(command: list[str], folder: Path) -> None:
    done = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True)
    assert done.returncode == 0, f"{shlex.join(command)}\n{done.stdout}{done.stderr}"
    assert "is a column" not in done.stderr  # readers would copy a bias or a mask that applies to the queries


@pytest.mark.slow
@pages_with("python", "console")
def test_code_runs(page: Path, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """First each program of a page in an empty folder, then the commands, which may use the programs' files.

    The CPU stands in for ``--device cuda``, so that the commands run on any machine. Installations are left out.
    """
    for program in programs(page):
        folder = tmp_path_factory.mktemp("program")
        run([sys.executable, "-c", program], folder)
        for path in list(folder.iterdir()):
            shutil.move(path, tmp_path)
    for line in filter(None, blocks(page, "console").splitlines()):
        words = shlex.split(line.removeprefix("$ "), comments=True)
        words = ["cpu" if word == "cuda" else word for word in words]
        if words[0] == "cqsa":
            run([sys.executable, "-m", "cqsa_arrays", *words[1:]], tmp_path)
        else:
            assert words[:2] in (["pip", "install"], ["conda", "create"], ["conda", "activate"]), line


def test_the_plans_of_a_billion_tokens_are_what_the_command_prints(capsys, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    page = (ROOT / "docs/method.md").read_text(encoding="utf-8")
    excerpts = re.findall(r"^\$ cqsa ([^\n]+)\n```\n\n```text\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert len(excerpts) == 2
    for words, excerpt in excerpts:
        printed = run_command(capsys, *words.split()).out.splitlines()
        assert [line for line in excerpt.splitlines() if line not in printed] == []


@needs_posix("bash")
@pages_with("bash")
def test_scripts_parse(page: Path) -> None:
    subprocess.run(["bash", "-n"], input=blocks(page, "bash"), text=True, check=True)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    lost = [link for link in LINK.findall(page.read_text(encoding="utf-8")) if not os.path.exists(page.parent / link)]
    assert [link for link in lost if "_generated" not in link.split("/")] == []  # the site draws those


@pytest.mark.parametrize("suffix", ["", ".demo", ".distributed", ".errors", ".testing"])
def test_the_reference_lists_every_public_name(suffix: str) -> None:
    module = import_module(f"cqsa_arrays{suffix}")
    defined = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
    public = getattr(module, "__all__", [name for name in defined if not name.startswith("_")])
    listed = set(
        re.findall(
            r"^\.\. (?:auto\w+|data):: ([\w.]+)", (ROOT / "docs/reference/api.md").read_text(encoding="utf-8"), re.M
        )
    )
    assert public
    assert [name for name in public if not {name, f"{module.__name__}.{name}"} & listed] == []


def test_public_functions_name_the_version_that_added_them() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    versions = re.findall(r"^## (\d+\.\d+\.\d+)", changelog, re.M)
    functions = [entry for entry in entries() if inspect.isfunction(entry.value)]
    assert functions
    for entry in functions:
        added = re.findall(r"^\.\. versionadded:: (\S+)$", inspect.getdoc(entry.value), re.M)
        assert len(added) == 1, entry.name
        assert added[0] in versions, entry.name


def test_the_reference_lists_every_command() -> None:
    listed = re.findall(
        r"-m cqsa_arrays ([a-z][\w-]+) --help", (ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
    )
    assert sorted(listed) == sorted(COMMANDS)
