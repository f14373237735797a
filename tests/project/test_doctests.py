"""Every example in a docstring runs, in an empty folder, against the package as it is installed."""

import doctest
from importlib import import_module
from pathlib import Path

import pytest

import cqsa_arrays

PACKAGE = Path(cqsa_arrays.__file__).parent
MODULES = sorted(
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")
    for path in PACKAGE.rglob("*.py")
    if ">>> " in path.read_text(encoding="utf-8")
)


@pytest.mark.slow
@pytest.mark.short_ci
@pytest.mark.parametrize("name", MODULES)
def test_examples(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    module = import_module(name)
    examples = sum(len(test.examples) for test in doctest.DocTestFinder().find(module))
    assert examples == Path(module.__file__).read_text(encoding="utf-8").count(">>> "), (
        "doctest does not see every example"
    )
    assert doctest.testmod(module, verbose=False).failed == 0
