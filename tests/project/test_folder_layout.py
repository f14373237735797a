"""The folders of the tests mirror the package, and CONTRIBUTING.md explains the few that do not."""

import re
from collections import Counter
from pathlib import Path

import cqsa_arrays

PACKAGE = Path(cqsa_arrays.__file__).parent
TESTS = Path(__file__).parents[1]


def explained_folders() -> set[str]:
    """The first column of the table of folders in CONTRIBUTING.md."""
    guide = (TESTS.parent / "CONTRIBUTING.md").read_text(encoding="utf-8")
    table = guide.partition("| folder |")[2].partition("\n\n")[0]
    return set(re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE))


def test_each_folder_mirrors_the_package_or_is_explained() -> None:
    folders = {path.parent.relative_to(TESTS) for path in TESTS.glob("*/**/*.py")}
    without_counterpart = {folder for folder in folders if not (PACKAGE / folder / "__init__.py").exists()}
    explained = explained_folders()
    assert {folder.as_posix() for folder in without_counterpart if folder.parts[0] not in explained} == set()
    assert explained <= {folder.as_posix() for folder in without_counterpart}


def test_no_two_test_files_have_the_same_name() -> None:
    """Pytest reports this only in a run that collects both files."""
    counts = Counter(path.name for path in TESTS.rglob("test_*.py"))
    assert [name for name, count in counts.items() if count > 1] == []


def test_only_support_is_a_package() -> None:
    """As a package, a folder such as ``distributed`` or ``numba`` would hide the library of that name."""
    assert {path.relative_to(TESTS).parts[0] for path in TESTS.rglob("__init__.py")} == {"support"}
