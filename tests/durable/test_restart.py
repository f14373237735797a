"""A restart drops a job only after the checks of the new one, and drops nothing of another job."""

import os
import shutil
from pathlib import Path

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays import Options

X = np.random.default_rng(0).standard_normal((700, 16))
OPERATIONS = {"one pass": cqsa.log_sum_exp, "two passes": cqsa.column_sums}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)
    os.mkdir("scratch")


def call(operation, out, **options):
    return operation("x.npy", "x.npy", out=out, options=Options(durable=True, lanes=4, chunks=7, **options))


def begin(operation, out, **options):
    with pytest.raises(cqsa.JobStopped):
        call(operation, out, max_time=0, **options)
    cqsa.run_lane(out)


def files():
    return {path: path.stat().st_size for path in Path().rglob("*") if path.is_file()}


def limit_disk(monkeypatch, size_bytes):
    """Let the files of the test's folder take at most ``size_bytes``."""
    usage = shutil.disk_usage(".")

    def disk_usage(folder):
        sizes = {path.stat().st_ino: size for path, size in files().items()}
        return usage._replace(free=max(0, size_bytes - sum(sizes.values())))

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)


@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_a_restart_without_room_leaves_the_job(name, out, monkeypatch):
    begin(cqsa.log_sum_exp, out)
    np.save("long.npy", np.ones((1 << 20, 1), "f4"))
    before = files()
    with monkeypatch.context() as patched:
        limit_disk(patched, sum(before.values()))
        with pytest.raises(cqsa.StorageError, match="cannot be allocated"):
            OPERATIONS[name](
                "long.npy", "long.npy", mask=cqsa.window(1, 0), out=out, options=Options(durable=True, restart=True)
            )
    assert files() == before
    np.testing.assert_allclose(cqsa.resume(out), cqsa.log_sum_exp(X, X), atol=1e-12)


def test_a_restart_without_room_for_its_states_leaves_the_job(monkeypatch):
    begin(cqsa.log_sum_exp, "out.h5")
    np.save("long.npy", np.ones((1 << 16, 1)))
    before = files()
    limit_disk(monkeypatch, sum(before.values()) + (1 << 19))
    with pytest.raises(cqsa.StorageError, match="for states"):
        cqsa.log_sum_exp("long.npy", "long.npy", out="out.h5", options=Options(durable=True, restart=True, lanes=4))
    assert files() == before


@pytest.mark.parametrize("scratch", [None, "scratch"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_a_restart_counts_the_room_that_the_old_job_frees(name, scratch, monkeypatch):
    np.save("wide.npy", np.ones((700, 4096)))
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("x.npy", "x.npy", "wide.npy", out="out.h5", options=Options(durable=True, max_time=0))
    limit_disk(monkeypatch, sum(size for path, size in files().items() if path.suffix != ".part"))
    result = call(OPERATIONS[name], "out.h5", restart=True, scratch=scratch)
    np.testing.assert_allclose(result, OPERATIONS[name](X, X), atol=1e-12)


@pytest.mark.parametrize("name", OPERATIONS)
def test_the_restart_of_a_copy_leaves_the_states_of_the_original(name):
    operation = OPERATIONS[name]
    os.mkdir("first")
    begin(operation, "first/out.h5", scratch="scratch")
    states = os.listdir("scratch")
    assert states
    shutil.copytree("first", "copy")
    call(operation, "copy/out.h5", restart=True, scratch="scratch")
    assert os.listdir("scratch") == states
    np.testing.assert_allclose(cqsa.resume("first/out.h5"), operation(X, X), atol=1e-12)
    assert not os.listdir("scratch")


def test_the_restart_of_a_moved_job_removes_its_states():
    os.mkdir("first")
    begin(cqsa.log_sum_exp, "first/out.h5", scratch="scratch")
    os.rename("first", "moved")
    call(cqsa.log_sum_exp, "moved/out.h5", restart=True)
    assert not os.listdir("scratch")
