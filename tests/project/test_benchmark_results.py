"""Benchmarks store where a figure comes from, and the documentation shows it."""

import json
import re
import sys
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "benchmarks.md"
MACHINE = {"cores": 2, "processor": "Intel(R) Xeon(R) Processor @ 2.10GHz, avx512f"}
SECONDS_PER_UNIT = {"ms": 1e-3, "s": 1, "min": 60}


@pytest.fixture
def markup(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    return import_module("benchmarks.pages.markup")


@pytest.fixture
def store(markup, tmp_path, monkeypatch):
    """A function that stores a result beside a reference result of commit abc1234."""
    stored = import_module("benchmarks.pages.stored")
    monkeypatch.setattr(stored, "RESULTS", tmp_path)

    def store_result(name, **fields):
        usual = {"date": "2026-06-01", "commit": "abc1234", "command": f"run {name}", "machine": MACHINE}
        (tmp_path / f"{name}.json").write_text(json.dumps(usual | fields))

    store_result(stored.REFERENCE)
    return store_result


def test_numbers_are_written_for_readers(markup):
    values = [1022.4, 81154.4, 999.7, 0.0377, 3.11e-4, 0.0, 131072, "2.24e+03 days"]
    assert list(map(markup.cell, values)) == ["1020", "81,200", "1000", "0.0377", "3.1e-4", "0", "131,072", "2240 days"]
    assert list(map(markup.duration, [0.076, 1.5, 119, 150, 90_000])) == ["76 ms", "1.5 s", "119 s", "2.5 min", "25 h"]


def test_a_table_has_its_commit_and_command_but_no_targets_or_local_paths(markup, store, tmp_path, monkeypatch):
    report = import_module("benchmarks.report")
    words = ["/env/python", "-m", "benchmarks.cpu.masks", "--json", "/a/b.json", "--tokens", "8", "--directory=/c"]
    monkeypatch.setattr(sys, "orig_argv", words)
    monkeypatch.setattr(report, "commit", lambda: "def5678")
    stored = import_module("benchmarks.pages.stored")
    rows = [{"N": 8, "ratio": 1.5, "asked": 2}]
    report.store(tmp_path / "new.json", {"gpu": "NVIDIA A100", "machine": MACHINE, "rows": rows})
    date = stored.load("new")["date"]
    assert markup.stored_table("new") == (
        "| N | ratio |\n| ---: | ---: |\n| 8 | 1.5 |\n\n"
        f"<small>Commit def5678, {date}, NVIDIA A100 and 2 cores of Intel Xeon (AVX-512): "
        "`python -m benchmarks.cpu.masks --tokens 8`</small>"
    )


def test_a_caption_names_each_commit_but_that_of_the_page(markup, store):
    store("old", commit="0000000", date="2026-05-31")
    store("new")
    assert markup.table(["Task"], [markup.Row("old", "first"), markup.Row("new", "second")]) == (
        "| Task |\n| --- |\n| first |\n| second |\n\n"
        "<small>Commit 0000000, 2026-05-31, 2 cores of Intel Xeon (AVX-512): `run old`<br>"
        "Measured with: `run new`</small>"
    )


def test_a_caption_joins_the_parts_of_one_script(markup, store):
    for name, command in {"a": "run --only a", "b": "other", "c": "run --only c d", "d": "run --only a --fast"}.items():
        store(name, command=command)
    commands = "`run --only a c d`, `other`, `run --only a --fast`"
    assert markup.caption("a", "b", "c", "d", "a") == f"<small>Measured with: {commands}</small>"


def test_calls_are_counted_by_their_speed_before_it_is_rounded(store):
    ratios = {"just below": 0.498, "just above": 0.502}
    store("gpu_forward", rows=[{"call": name, "fastest peer": "cuDNN", "ratio": ratios[name]} for name in ratios])
    assert import_module("benchmarks.pages.gpu_tables").calls_below(0.5) == 1


def test_every_relative_speed_is_the_second_time_over_the_first():
    time = r"\| ([\d.]+) (ms|s|min) "
    rows = re.findall(rf"^\|[^|]+{time}(?:\|[^|]+)?{time}\| ([\d.]+) \|$", PAGE.read_text(encoding="utf-8"), re.M)
    assert len(rows) > 50
    for first, first_unit, second, second_unit, relative_speed in rows:
        ratio = float(second) * SECONDS_PER_UNIT[second_unit] / (float(first) * SECONDS_PER_UNIT[first_unit])
        # Some relative speeds are medians of ratios, not ratios of medians.
        assert float(relative_speed) == pytest.approx(ratio, rel=0.2)


@pytest.mark.parametrize("file", ["docs/benchmarks.md", "benchmarks/gpu_stages.py"])
def test_commands_name_benchmarks_that_exist(file):
    modules = re.findall(r"-m (benchmarks\.\w+\.\w+)", (ROOT / file).read_text(encoding="utf-8"))
    assert modules
    assert [module for module in modules if not (ROOT / f"{module.replace('.', '/')}.py").exists()] == []
