"""An array of the caller is refused for lack of space only if it certainly does not fit."""

import os
import shutil

import h5py
import numpy as np
import pytest
from support.systems import needs_posix

import cqsa_arrays as cqsa

Q = np.random.default_rng(0).standard_normal((3000, 16), "f4")
K = Q[:8].copy()


@pytest.fixture(autouse=True)
def full_disk(monkeypatch, tmp_path):
    """The folder "full" reports hardly any free space."""
    monkeypatch.chdir(tmp_path)
    os.mkdir("full")
    usage = shutil.disk_usage(".")

    def disk_usage(folder):
        return usage._replace(free=1000) if os.path.samefile(folder, "full") else usage

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)


def assert_written(out):
    cqsa.attention(Q, K, K, out=out, device="cpu")
    np.testing.assert_allclose(out[...], cqsa.attention(Q, K, K, device="cpu"), atol=1e-5)


def assert_refused(out):
    with pytest.raises(cqsa.StorageError, match=r"cannot be allocated.*on the disk of .*full"):
        cqsa.attention(Q, K, K, out=out, device="cpu")


@needs_posix("symbolic links and sparse files")
@pytest.mark.parametrize(("link", "real", "check"), [("full/a", "a", assert_written), ("a", "full/a", assert_refused)])
def test_the_disk_behind_a_link_counts(link, real, check):
    os.symlink(os.path.abspath(real), link)
    h5py.File(real, "w").close()
    with h5py.File(link, "r+") as file:
        check(file.create_dataset("out", Q.shape, Q.dtype))
    os.remove(real)
    check(np.memmap(link, Q.dtype, "w+", shape=Q.shape))


def test_a_file_in_memory_needs_no_disk():
    h5py.File("full/a.h5", "w").close()
    with h5py.File("full/a.h5", "r+", driver="core", backing_store=False) as file:
        assert_written(file.create_dataset("out", Q.shape, Q.dtype))


@pytest.mark.parametrize("chunks", [None, (500, 16)])
@pytest.mark.parametrize("order", [("out", "other"), ("other", "out")])
def test_the_space_of_a_deleted_dataset_counts_but_not_that_of_others(order, chunks):
    with h5py.File("full/a.h5", "w") as file:
        for name in order:
            file.create_dataset(name, data=Q, chunks=chunks)
        assert_refused(file.create_dataset("further", Q.shape, Q.dtype, chunks=chunks))
        del file["out"]
        assert_written(file.create_dataset("out", Q.shape, Q.dtype, chunks=chunks))
