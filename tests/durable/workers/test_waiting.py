"""No wait is silent, and a job with a missing or damaged file says at once what to do."""

import os
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.durable.workers import waiting

X = np.random.default_rng(0).standard_normal((2, 1500, 8), "float32")


@pytest.fixture(autouse=True)
def slept(tmp_path, monkeypatch):
    """The times that waits have slept, on a clock of their own."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(waiting, "time", SimpleNamespace(sleep=(times := []).append, monotonic=lambda: sum(times)))
    return times


def call(**options):
    return cqsa.column_sums(X, X, out="out.h5", options=cqsa.Options(durable=True, lanes=2, threads=1, **options))


def stopped_with(pattern):
    while not (paths := list(Path().glob(pattern))):
        with pytest.raises(cqsa.JobStopped):
            call(max_time=1e-9)
    return paths[0]


@pytest.mark.parametrize("is_local", [True, False])
def test_only_a_shared_disk_is_waited_for(is_local, slept, monkeypatch, caplog):
    monkeypatch.setattr(waiting, "is_local", lambda path: is_local)
    stopped_with("out.h5.*/**/output").unlink()
    with pytest.raises(cqsa.StorageError, match=r"output is gone.*restart"):
        call()
    assert sum(slept) == pytest.approx(0 if is_local else 60, abs=0.2)
    assert caplog.text.count("waiting for") == (not is_local)


@pytest.mark.parametrize("pattern", ["out.h5.*/**/*.rows", "out.h5.*/**/lane-0.done"])
def test_a_restart_mends_what_a_missing_file_does_not_allow_to_resume(pattern):
    stopped_with(pattern).unlink()
    try:
        sums = call()
    except cqsa.StorageError as error:
        sums = "restart=True" in str(error) and call(restart=True)
    assert np.allclose(sums[...], cqsa.column_sums(X, X))


def test_a_damaged_pass_is_computed_again_once_it_is_removed():
    stopped_with("out.h5.job/job")
    os.truncate(path := stopped_with("out.h5.passes/*/pass-1.h5"), 3000)
    with pytest.raises(cqsa.StorageError, match=r"pass-1\.h5, the result of an earlier pass.*Remove it"):
        call()
    path.unlink()
    assert np.allclose(call()[...], cqsa.column_sums(X, X))
    assert os.listdir() == ["out.h5"]
