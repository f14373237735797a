"""The time limit that ``cqsa submit`` requests."""

from pathlib import Path

import numpy as np
import pytest
from support.command_line import run_without_trial


@pytest.fixture
def submit(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", np.zeros((100, 4), "float32"))
    prepare = "attend --q x.npy --k x.npy --v x.npy -o out.h5 --device cpu --memory 64MiB --prepare"
    assert run_without_trial(capsys, *prepare.split()).code == 0
    return lambda time: run_without_trial(capsys, "submit", "out.h5", "--slurm", "--workers", 1, f"--time={time}")


def test_the_forms_of_sbatch_and_our_own(submit):
    of_sbatch = {"30:00": 30, "08:00:00": 480, "72:05:59": 4325, "2-12": 3600, "1-00:30": 1470, "1-00:00:00": 1440}
    for time, minutes in (of_sbatch | {"8h": 480, "1440": 24}).items():
        said = submit(time)
        assert f"#SBATCH --time={minutes}\n" in Path("out.h5.sbatch").read_text(), time
        assert f"time limit of {minutes:,} minutes" in said.err


def test_other_times_are_refused(submit):
    for time in ("1:2:3:4", "1-", "-1:00", "1-2-3", "8h:00", f"{10**30}-00"):
        said = submit(time)
        assert (said.code, "such as 8h, 08:00:00" in said.err) == (2, True), time
    assert "A bare number is seconds" in submit("480").err
    assert not Path("out.h5.sbatch").exists()
