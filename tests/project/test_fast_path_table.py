"""Each row in the table of fast paths states a gain and names tests that exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/design/fast-paths.md"
NAMED_TEST = re.compile(r"`([\w/]+\.py)::(\w+)`")


def rows() -> list[list[str]]:
    """The cells of each fast path. A row with only one cell is a heading."""
    lines = [line for line in PAGE.read_text(encoding="utf-8").splitlines() if line.startswith("|")]
    table = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]
    return [cells for cells in table if any(cells[1:])]


def exists(file: str, name: str) -> bool:
    path = ROOT / file
    return path.exists() and f"\ndef {name}(" in path.read_text(encoding="utf-8")


def test_each_fast_path_has_all_columns_and_a_test() -> None:
    assert rows()
    for cells in rows():
        assert all(cells), cells[0]
        assert NAMED_TEST.search(cells[-1]), cells[0]


def test_the_named_tests_exist() -> None:
    named = NAMED_TEST.findall(PAGE.read_text(encoding="utf-8"))
    assert [f"{file}::{name}" for file, name in named if not exists(file, name)] == []
