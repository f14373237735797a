"""The benchmarks of neighbours and of the checks store what the benchmarks page reads. Times mean nothing here."""

import json
import re
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from support.command_line import environment

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks read /proc")
ROOT = Path(__file__).parents[2]


@pytest.fixture
def results(tmp_path, monkeypatch) -> Path:
    """The folder from which the page reads its results. It holds only the one that describes the machine."""
    monkeypatch.syspath_prepend(ROOT)
    stored = import_module("benchmarks.pages.stored")
    shutil.copy(stored.RESULTS / f"{stored.REFERENCE}.json", tmp_path)
    monkeypatch.setattr(stored, "RESULTS", tmp_path)
    return tmp_path


def run_benchmark(command: str, result: Path) -> None:
    words = [sys.executable, "-m", *f"benchmarks.cpu.{command}".split(), "--json", result]
    done = subprocess.run(words, cwd=ROOT, env=environment(), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def store(result: Path, **fields) -> None:
    reference = json.loads(result.with_name("large_calls_cpu.json").read_text(encoding="utf-8"))
    result.write_text(json.dumps(reference | fields), encoding="utf-8")


def rows_of(part: str) -> list[list[str]]:
    """Return the cells of a generated table, without its headings."""
    text = import_module("benchmarks.pages.__main__").PARTS[part]()
    return [line.split(" | ") for line in re.findall(r"^\| (.*) \|$", text, re.MULTILINE)[2:]]


def step(name: str, microseconds: float, peak_mib: int, scratch_mib: int = 0) -> dict:
    times = {"CPU µs a point": microseconds, "wall s": 10 * microseconds}
    return {"step": name, **times, "peak MiB above tiny": peak_mib, "scratch MiB": scratch_mib}


def test_a_killed_job_counts_both_runs_and_stands_beside_the_fastest_tree(results):
    steps = [
        step("job, until SIGKILL", 1.0, 50, 300),
        step("resume", 1.5, 40, 400),
        step("verify output", 0.5, 20),
        step("SciPy", 6.0, 900),
        step("pykdtree", 4.0, 800),
    ]
    store(results / "neighbours_job.json", points=10**7, dim=3, memory="64MiB", rows=steps)
    assert rows_of("neighbour_jobs") == [
        ["10<sup>7</sup> in 3-D, killed and resumed", "64 MiB", "2.5", "25 s", "50 MiB", "400 MiB"],
        ["Verifying the output", "-", "0.5", "5 s", "20 MiB", "-"],
        ["pykdtree in RAM", "-", "4", "40 s", "800 MiB", "-"],
    ]


def test_a_mean_over_cases_is_the_median_of_the_seeds(results):
    ratios = {0: (1, 4), 1: (1, 9), 2: (1, 100)}
    rows = [{"seed": seed, "nb/default": ratio} for seed in ratios for ratio in ratios[seed]]
    rows += [{"seed": 0, "nb/torch64": 2}]
    store(results / "numba_kernel.json", rows=[row | {"table": "numba"} for row in rows])
    assert [row[1:] for row in rows_of("numba_kernel")] == [["2.00", "2.00"], ["3.00", "9.00"]]


@pytest.mark.slow
def test_the_page_shows_every_case_of_neighbours(results):
    run_benchmark("neighbours --seeds 0 --points 1000", results / "neighbours.json")
    measured = json.loads((results / "neighbours.json").read_text(encoding="utf-8"))["rows"]
    assert [row[2] for row in rows_of("neighbours")] == [row["peer"] for row in measured]


@pytest.mark.slow
def test_the_page_shows_a_search_on_files(results):
    command = f"scattered --neighbours 8 --points 1e4 --kdtree --directory {results}"
    run_benchmark(command, results / "neighbours_job.json")
    ours, tree = rows_of("neighbour_jobs")
    assert ours[:2] == ["10<sup>4</sup> in 3-D", "64 MiB"]
    assert tree[0].endswith(" in RAM")


@pytest.mark.slow
def test_the_page_shows_both_checks(results):
    run_benchmark("checking --seeds 0 --scale 0.005", results / "checking.json")
    rows = rows_of("checking")
    assert [row[0] for row in rows] == ["`compare`", "`verify`"]
    assert all(0 < float(mean) <= float(worst) for _, mean, worst in rows)
