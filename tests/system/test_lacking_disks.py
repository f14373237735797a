"""Calls work on disks that lack a call, as those of clusters do. A disk that fails or is full stays an error."""

import errno
import os
import stat
from pathlib import Path

import numpy as np
import pytest
from support.cases.skipping_cases import cloud, verdicts  # noqa: F401
from support.cases.storage_files import normal
from support.command_line import run_without_trial
from support.disks import lacking
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import Options, StorageError
from cqsa_arrays.system.platforms import host
from cqsa_arrays.system.warn_once import forget_warnings

pytestmark = needs_posix("these calls")

X = normal((200, 8))
ENOTSUPP = 524
UNSUPPORTED = [errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, ENOTSUPP]
FAILURES = [errno.EIO, errno.ENOSPC, errno.EDQUOT]
OUTPUTS = ["out.h5", "out.nc", "out.npy", "out.safetensors", "out.zarr"]
POWER_LOSS = "a power loss may undo recent commits, or the name of an output"
reserves = pytest.mark.skipif(host.NAME != "linux", reason="only Linux reserves space")


@pytest.fixture(autouse=True)
def new_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    forget_warnings()
    np.save("x.npy", X)


@pytest.fixture
def cluster_disk(monkeypatch):
    """A disk that lacks all that it may lack, except locks: see test_disks_without_locks.py."""
    lacking.refuse_folder_syncs(monkeypatch, errno.EINVAL)
    lacking.refuse_reservations(monkeypatch, ENOTSUPP)
    lacking.refuse_maps(monkeypatch, errno.ENODEV)
    lacking.refuse_chmod(monkeypatch, errno.EPERM)
    lacking.refuse_links(monkeypatch, ENOTSUPP)


def attend(out, **options):
    return cqsa.attention("x.npy", "x.npy", "x.npy", out=out, options=Options(**options))


def assert_right(result):
    weights = np.exp(X.astype("f8") @ X.T / 8**0.5)
    np.testing.assert_allclose(result[...], weights @ X / weights.sum(1, keepdims=True), atol=1e-5)


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("out", OUTPUTS)
def test_every_output_is_written_replaced_and_verified(cluster_disk, caplog, out, durable):
    cqsa.attention(X[:9], X, X, out=out)
    assert_right(attend(out, durable=durable, overwrite=True))
    assert cqsa.verify(out).passed
    assert sorted(os.listdir()) == [out, "x.npy"]
    assert caplog.text.count(POWER_LOSS) == 1


def test_a_stopped_job_is_resumed(cluster_disk):
    with pytest.raises(cqsa.JobStopped):
        attend("out.h5", durable=True, lanes=2, cover="cqs", chunks=7, max_time=1e-9)
    assert_right(cqsa.resume("out.h5"))


@pytest.mark.parametrize("out", ["copy.h5", "copy.npy", "copy.safetensors"])
def test_a_file_is_converted(cluster_disk, capsys, out):
    outcome = run_without_trial(capsys, "convert", "x.npy", "-o", out)
    assert outcome.code == 0, outcome.err
    assert outcome.err.count(POWER_LOSS) == 1
    assert np.array_equal(cqsa.open(out if out.endswith(".npy") else f"{out}:/x")[...], X)


def test_patches_are_read(cluster_disk):
    rows = cqsa.patches("x.npy", 3)
    in_memory = cqsa.patches(X, 3)
    assert np.array_equal(rows[5:50], in_memory[5:50])
    result = cqsa.attention(rows, rows, rows, out="out.h5")
    np.testing.assert_allclose(result[...], cqsa.attention(in_memory, in_memory, in_memory), atol=1e-5)


@pytest.mark.parametrize("code", UNSUPPORTED)
@pytest.mark.parametrize(
    "refuse",
    [lacking.refuse_folder_syncs, pytest.param(lacking.refuse_reservations, marks=reserves), lacking.refuse_maps],
)
def test_each_answer_means_that_the_call_is_missing(monkeypatch, refuse, code):
    refused = refuse(monkeypatch, code)
    assert_right(attend("out.h5"))
    assert refused


@pytest.mark.parametrize("code", FAILURES)
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize(
    "refuse", [lacking.refuse_folder_syncs, pytest.param(lacking.refuse_reservations, marks=reserves)]
)
def test_a_failure_stays_an_error(monkeypatch, caplog, refuse, durable, code):
    refuse(monkeypatch, code)
    with pytest.raises(StorageError, match=os.strerror(code)):
        attend("out.h5", durable=durable)
    assert not Path("out.h5").exists()
    assert POWER_LOSS not in caplog.text


@pytest.mark.parametrize("code", FAILURES)
def test_a_failed_map_stays_an_error(monkeypatch, code):
    lacking.refuse_maps(monkeypatch, code)
    with pytest.raises(StorageError, match=f"cannot be mapped: {os.strerror(code)}"):
        cqsa.open("x.npy")[:2]


def begin_sorted_job():
    """Begin a job whose last step copies its output, and give that output unusual permissions."""
    np.save("points.npy", cloud("uniform", np.random.default_rng(0), 2500, 2))
    options = Options(durable=True, lanes=3, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*["points.npy"] * 3, score=cqsa.gaussian(0.004), out="out.h5", options=options)
    os.chmod("out.h5.part", 0o604)


@pytest.mark.parametrize("code", [errno.EPERM, ENOTSUPP])
@pytest.mark.usefixtures("verdicts")
def test_a_sorted_job_ends_without_chmod(monkeypatch, code):
    begin_sorted_job()
    refused = lacking.refuse_chmod(monkeypatch, code)
    cqsa.resume("out.h5")
    assert refused
    assert cqsa.verify("out.h5", rows=16).passed


@pytest.mark.usefixtures("verdicts")
def test_a_sorted_job_keeps_its_permissions_even_after_a_failed_chmod(monkeypatch):
    begin_sorted_job()
    with monkeypatch.context() as patch:
        lacking.refuse_chmod(patch, errno.EIO)
        with pytest.raises(StorageError, match=os.strerror(errno.EIO)):
            cqsa.resume("out.h5")
    cqsa.resume("out.h5")
    assert stat.S_IMODE(os.stat("out.h5").st_mode) == 0o604


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.EPERM, errno.EXDEV, errno.EMFILE])
@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
def test_a_job_says_that_it_must_rename_folders(monkeypatch, out, code):
    lacking.refuse_folder_renames(monkeypatch, code)
    with pytest.raises(StorageError, match="jobs and Zarr outputs need a disk that can rename folders"):
        attend(out, durable=True)
    assert os.listdir() == ["x.npy"]
    assert_right(attend("plain.h5"))


def test_a_store_says_that_it_must_rename_folders_and_keeps_the_result(monkeypatch):
    lacking.refuse_folder_renames(monkeypatch, errno.ENOSYS)
    with pytest.raises(StorageError, match=r"need a disk that can rename folders.*The result is .*out\.zarr\.part"):
        attend("out.zarr")
    assert_right(np.load("out.zarr.part"))


def test_a_failed_rename_is_not_blamed_on_the_kind_of_disk(monkeypatch):
    lacking.refuse_folder_renames(monkeypatch, errno.EIO)
    with pytest.raises(StorageError, match=os.strerror(errno.EIO)) as caught:
        attend("out.h5", durable=True)
    assert "rename folders" not in str(caught.value)
