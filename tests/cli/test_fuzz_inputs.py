"""A short run of the fuzzer of inputs; the long one is ``python -m support.fuzz.fuzz_inputs``."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.command_line import environment, restored_handlers
from support.fuzz.fuzz_runner import Outcome, Session, changes, faults

CASES = 30


@pytest.mark.slow
def test_damaged_files_and_odd_commands_end_with_a_message(tmp_path):
    argv = [
        sys.executable,
        "-m",
        "support.fuzz.fuzz_inputs",
        "--cases",
        str(CASES),
        "--seed",
        "7",
        "--folder",
        tmp_path,
    ]
    # The fuzzer limits its address space, of which OpenBLAS and malloc would reserve some for each core.
    variables = environment(PATH="", OPENBLAS_NUM_THREADS="1", MALLOC_ARENA_MAX="2")
    done = subprocess.run(argv, capture_output=True, text=True, check=False, env=variables)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"'bytes': {CASES // 3}, 'structure': {CASES // 3}, 'command': {CASES // 3}" in done.stdout
    assert "attend: 0" in done.stdout


@pytest.mark.parametrize(
    ("outcome", "says"),
    [
        (Outcome(0, "fine", ""), None),
        (Outcome(1, "FAILED", ""), None),
        (Outcome(2, "", "cqsa info: no.\n"), None),
        (Outcome(2, "", "usage: cqsa info\ncqsa info: error: no\n"), None),
        (Outcome(2, "", ""), "not one line"),
        (Outcome(2, "", "cqsa info: no.\nAnd no.\n"), "not one line"),
        (Outcome(2, "", "cqsa plan: no.\n"), "not one line"),
        (Outcome(2, "", "cqsa info: \x1b[2J\n"), "unprintable"),
        (Outcome(2, "half a table", "cqsa info: no.\n"), "an error after output"),
        (Outcome(0, "fine", "RuntimeWarning: overflow\n"), "on standard error"),
        (Outcome(130, "", "cqsa info: interrupted\n"), "exit code 130"),
        (Outcome(99, "", "", "Traceback: KeyError"), "KeyError"),
    ],
)
def test_the_fuzzer_sees_broken_promises(outcome, says):
    found = faults(("info", "x.h5"), outcome)
    assert found == [] if says is None else says in found[0]


def test_the_fuzzer_sees_files_that_were_made_or_changed(tmp_path):
    before = {"in.h5": b"1", "fifo": "mode 10644"}
    assert changes(before, dict(before)) == []
    assert changes(before, {"in.h5": b"2", "out.h5.part": b""}) == [
        "'fifo' was changed or removed", "'in.h5' was changed or removed", "'out.h5.part' was made"
    ]  # fmt: skip
    (tmp_path / "case").mkdir()
    session = Session(tmp_path / "case")
    with restored_handlers():
        assert session.run("info", "no.h5").code == 2
    assert session.problems == []
