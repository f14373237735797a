"""The peak RAM that a benchmark reports for a command is that of the command alone."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks read /proc")
ROOT = Path(__file__).parents[2]
# The child says when it has had its peak, and lives until it is killed.
CHILD = "import sys, time; b'1' * (50 << 20); open(sys.argv[1], 'w').close(); time.sleep(600)"
PARENT = f"""
import os, subprocess, sys
from benchmarks.report import wait_for_peak_mib

b"1" * (300 << 20)
answers = []

def has_had_its_peak():
    answers.append(os.path.exists(sys.argv[1]))
    return sum(answers) > 1  # so the peak has been read since

with subprocess.Popen([sys.executable, "-c", {CHILD!r}, sys.argv[1]]) as child:
    print(wait_for_peak_mib(child, has_had_its_peak), child.returncode)
"""


def test_a_child_does_not_inherit_the_peak_of_the_benchmark(tmp_path):
    printed = subprocess.check_output([sys.executable, "-c", PARENT, tmp_path / "ready"], cwd=ROOT, encoding="utf-8")
    peak_mib, exit_code = map(int, printed.split())
    assert 50 <= peak_mib < 150
    assert exit_code == -signal.SIGKILL
