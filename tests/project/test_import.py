"""Importing is light, and everything that is promised is there."""

from __future__ import annotations

import os
import subprocess
import sys
import types

import pytest
from support.command_line import environment

import cqsa_arrays

HEAVY = {"cupy", "numba", "llvmlite", "h5py", "matplotlib", "tqdm", "ml_dtypes"}


def imported(module: str, **changes: str) -> set[str]:
    """The packages that a fresh process has loaded after ``import module``."""
    code = [sys.executable, "-c", f"import sys, {module}; print(*sys.modules)"]
    done = subprocess.run(code, env=environment(**changes), capture_output=True, text=True, check=True)
    return {name.partition(".")[0] for name in done.stdout.split()}


def test_import_loads_nothing_heavy():
    packages = imported("cqsa_arrays")
    assert "cqsa_arrays" in packages
    assert not packages & HEAVY


def test_a_heavy_import_would_be_seen(tmp_path):
    """The test above can fail: a module that imports h5py is caught by it."""
    (tmp_path / "heavy_module.py").write_text("import cqsa_arrays, h5py\n")
    packages = imported("heavy_module", PYTHONPATH=os.pathsep.join([environment()["PYTHONPATH"], str(tmp_path)]))
    assert packages & HEAVY == {"h5py"}


def test_import_loads_only_the_standard_library():
    assert imported("cqsa_arrays") - imported("sys") - sys.stdlib_module_names == {"cqsa_arrays"}


def test_the_functions_load_no_compiler_and_no_file_format_until_they_are_called():
    packages = imported("cqsa_arrays.api")
    assert "numpy" in packages
    assert not packages & (HEAVY - {"ml_dtypes"})


def test_the_help_of_the_command_loads_nothing_heavy():
    code = "import sys; from cqsa_arrays.cli.parser import build_parser; build_parser().format_help()"
    code += "; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], env=environment(), capture_output=True, text=True, check=True)
    assert not {name.partition(".")[0] for name in done.stdout.split()} & HEAVY


def test_every_public_name_resolves():
    assert sorted(cqsa_arrays.__all__) == sorted(set(cqsa_arrays.__all__))
    assert set(cqsa_arrays.__all__) <= set(dir(cqsa_arrays))
    for name in cqsa_arrays.__all__:
        assert getattr(cqsa_arrays, name) is not None
    assert {"attention", "statistics", "merge", "plan", "open", "compare", "verify"} <= set(cqsa_arrays.__all__)


@pytest.mark.parametrize("first", ["attention", "statistics", "compare", "verify"])
def test_no_public_name_is_hidden_by_a_module(first):
    """A submodule takes its name in the package when it is imported: no public name may be one of a submodule's."""
    code = f"import cqsa_arrays as cqsa; cqsa.{first}, cqsa.verify\n"
    code += "print(*(name for name in cqsa.__all__ if type(getattr(cqsa, name)).__name__ == 'module'))"
    done = subprocess.run([sys.executable, "-c", code], env=environment(), capture_output=True, text=True, check=True)
    assert done.stdout.split() == []


def test_unknown_names_are_attribute_errors():
    assert isinstance(cqsa_arrays, types.ModuleType)
    with pytest.raises(AttributeError, match="module 'cqsa_arrays' has no attribute 'atention'"):
        cqsa_arrays.atention  # noqa: B018
