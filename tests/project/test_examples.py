"""The examples of the gallery run, and import only public names."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.command_line import environment

import cqsa_arrays
from cqsa_arrays.demo import show_or_save

EXAMPLES = sorted((Path(__file__).parents[2] / "examples").glob("*.py"))
by_example = pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)


def check_cqs_divide(printed: str) -> None:
    """The peak falls with every run and stays in its budget, and the result stays the same."""
    assert float(re.search(r"against the formula: (\S+)", printed)[1]) < 1e-14
    table = re.findall(r"(\S+) MiB +(\S+) MiB *\S+ s +(\S+)$", printed, re.MULTILINE)
    budgets, peaks, differences = np.array(table, float).T
    assert len(peaks) == 5
    assert (differences < 1e-6).all()
    if sys.platform == "linux":
        assert (peaks <= budgets).all()
        assert (np.diff(peaks) < 0).all()
        assert peaks[0] > 5 * peaks[-1] > 0


def check_gpu_against_cpu(printed: str) -> None:
    """``tests/gpu/test_gpu_example.py`` runs it with a GPU."""
    assert ("There is no usable GPU" in printed) == ("The vector kernel of the CPU, float16" in printed)
    assert re.findall(r", (\w+)\nPASSED", printed) == ["float64", "float32", "float16", "bfloat16"]


def check_adaptive_density(printed: str) -> None:
    """The adaptive estimate is close to the true density, and much closer than the fixed one."""
    fixed, adaptive = map(float, re.findall(r"mean relative error (\S+)", printed))
    assert adaptive < 0.2
    assert 1.3 * adaptive < fixed < 0.4


def check_on_disk(printed: str) -> None:
    """The outliers are as many as the birds, and the map is good only without them."""
    outliers, birds = map(int, re.search(r"(\d+) outliers, (\d+) birds", printed).groups())
    assert outliers == birds > 0
    raw, cleaned = map(float, re.findall(r"largest error (\S+) m", printed))
    assert cleaned < 1.5
    assert raw > 10


CHECKS = {
    "adaptive_density": check_adaptive_density,
    "cqs_divide": check_cqs_divide,
    "gpu_against_cpu": check_gpu_against_cpu,
    "on_disk": check_on_disk,
}
ARGUMENTS = {"adaptive_density": ["15000"], "on_disk": ["20000"]}


@pytest.mark.slow
@by_example
def test_runs_without_a_screen_and_leaves_only_its_picture(path: Path, tmp_path: Path) -> None:
    command = [sys.executable, "-W", "error", str(path), *ARGUMENTS.get(path.stem, [])]
    variables = environment(MPLBACKEND="agg")
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert os.listdir(tmp_path) == [f"{path.stem}.png"]
    assert f"saved as {tmp_path / path.stem}.png" in done.stdout
    if path.stem in CHECKS:
        CHECKS[path.stem](done.stdout)


def test_with_a_screen_a_picture_is_shown_and_not_saved(tmp_path: Path, monkeypatch) -> None:
    import matplotlib.pyplot as plt

    shown = []
    monkeypatch.setattr(plt, "get_backend", lambda: "TkAgg")
    monkeypatch.setattr(plt, "show", lambda: shown.append(True))
    show_or_save(tmp_path / "picture.png")
    assert (shown, os.listdir(tmp_path)) == ([True], [])


def test_the_gallery_shows_every_example_once_and_cqs_divide_first() -> None:
    index = EXAMPLES[0].with_name("GALLERY_HEADER.rst").read_text(encoding="utf-8")
    thumbnails = re.findall(r"^   \.\./examples/(\w+)\.py$", index, re.MULTILINE)
    navigation = re.findall(r"^   (\w+)$", index, re.MULTILINE)
    assert sorted(thumbnails) == [path.stem for path in EXAMPLES]
    assert thumbnails[0] == "cqs_divide"
    assert navigation == thumbnails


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
    printed = "".join(one.get("text", "") for one in outputs)
    assert "attend: 100%" in printed
    assert "is a column" not in printed
