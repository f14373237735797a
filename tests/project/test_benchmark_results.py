"""Benchmarks store where a figure comes from, and the documentation shows it."""

import sys
from importlib import import_module
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


@pytest.fixture
def readme(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    return import_module("readme")


def test_numbers_are_written_for_readers(readme):
    values = [1022.4, 81154.4, 999.7, 0.0377, 3.11e-4, 0.0, 131072, "2.24e+03 days"]
    assert list(map(readme.cell, values)) == ["1020", "81,200", "1000", "0.0377", "3.1e-4", "0", "131,072", "2240 days"]


def test_a_table_has_its_commit_and_command_but_no_targets_or_local_paths(readme, tmp_path, monkeypatch):
    report = import_module("report")
    words = ["/env/python", f"{BENCHMARKS}/peers.py", "--json", "/a/b.json", "--tokens", "8", "--directory=/c"]
    monkeypatch.setattr(sys, "orig_argv", words)
    monkeypatch.setattr(report, "commit", lambda: "abc1234")
    monkeypatch.setattr(readme, "RESULTS", tmp_path)
    report.store(tmp_path / "new.json", {"gpu": "NVIDIA A100", "rows": [{"N": 8, "ratio": 1.5, "asked": 2}]})
    table = readme.table("new")
    assert table.startswith("| ratio |\n| --- |\n| 1.5 |\n\n<small>N = 8. NVIDIA A100; commit abc1234, ")
    assert table.endswith("`python benchmarks/peers.py --tokens 8`</small>")
