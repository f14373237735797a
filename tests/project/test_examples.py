"""The examples of the gallery run, and import only public names."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.command_line import environment

import cqsa_arrays
from cqsa_arrays.demo import show_or_save

EXAMPLES = sorted((Path(__file__).parents[2] / "examples").glob("*.py"))
by_example = pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)


@pytest.mark.slow
@by_example
def test_runs_without_a_screen_and_leaves_only_its_picture(path: Path, tmp_path: Path) -> None:
    command = [sys.executable, "-W", "error", str(path)]
    variables = environment(MPLBACKEND="agg")
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert os.listdir(tmp_path) == [f"{path.stem}.png"]
    assert f"saved as {tmp_path / path.stem}.png" in done.stdout


def test_with_a_screen_a_picture_is_shown_and_not_saved(tmp_path: Path, monkeypatch) -> None:
    import matplotlib.pyplot as plt

    shown = []
    monkeypatch.setattr(plt, "get_backend", lambda: "TkAgg")
    monkeypatch.setattr(plt, "show", lambda: shown.append(True))
    show_or_save(tmp_path / "picture.png")
    assert (shown, os.listdir(tmp_path)) == ([True], [])


@by_example
def test_imports_only_public_names(path: Path) -> None:
    names = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("cqsa_arrays"):
            names |= {f"{node.module}.{name.name}" for name in node.names}
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "cqsa":
            assert node.attr in cqsa_arrays.__all__
    assert names <= {f"cqsa_arrays.demo.{name}" for name in ("load_brain", "load_recording", "show_or_save")}


@pytest.mark.slow
def test_the_notebook_runs(tmp_path: Path, monkeypatch) -> None:
    """By Jupyter, in an empty folder; what it shows is looked at."""
    import nbclient
    import nbformat

    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([environment()["PYTHONPATH"], *sys.path]))
    monkeypatch.setenv("JUPYTER_RUNTIME_DIR", str(tmp_path / "runtime"))
    book = nbformat.read(EXAMPLES[0].with_name("files.ipynb"), as_version=4)
    assert not any(cell.get("outputs") for cell in book.cells)  # the site and readers make their own
    resources = {"metadata": {"path": tmp_path}}
    nbclient.NotebookClient(book, timeout=300, kernel_name="python3", resources=resources).execute()
    outputs = [one for cell in book.cells if cell.cell_type == "code" for one in cell.outputs]
    tables = "".join(one["data"].get("text/html", "") for one in outputs if "data" in one)
    for part in ("<caption>q.npy</caption>", "<caption>plan ", "<caption>out.npy:out</caption>", "<caption>PASSED"):
        assert part in tables
    assert "attend: 100%" in "".join(one.get("text", "") for one in outputs)
