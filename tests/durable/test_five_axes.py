"""A grid in one HDF5 or Zarr file may have five axes: as an input, as an output and in a job. Nothing else may."""

import shutil
from itertools import count

import h5py
import numpy as np
import pytest
import xarray as xr
import zarr
from support.cases.patch_cases import nonlocal_means
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint
from cqsa_arrays.verification.partial import verify_partial

IMAGE = np.random.default_rng(0).integers(0, 100, (2, 2, 4, 6, 9), "u2")
AXES = ("t", "c", "z", "y", "x")
EXPECTED = nonlocal_means(IMAGE, (1, 1, 3, 3, 3), 1, 200)
FLAGS = "--patch 1,1,3,3,3 --grid-window 1 --gaussian 200"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    zarr.create_array("cells.ome.zarr", name="0", data=IMAGE, chunks=(1, 1, 2, 6, 9), dimension_names=AXES)
    with h5py.File("cells.h5", "w") as file:
        file["plain"] = IMAGE
        file.create_dataset("gzip", data=IMAGE, chunks=(2, 2, 4, 6, 1), compression="gzip")


def denoise(name, out, **options):
    rows = cqsa.patches(name, (1, 1, 3, 3, 3))
    arguments = {"score": cqsa.gaussian(200), "mask": cqsa.grid_window(rows.grid, 1), "device": "cpu"}
    return cqsa.attention(rows, rows, cqsa.patches(name, 1), **arguments, out=out, options=cqsa.Options(**options))


def stop_job(monkeypatch, name, out):
    reached = LaneCheckpoint.reached
    points = count()

    def stop_at_point(checkpoint, *position):
        if next(points) == 3:
            checkpoint._stop.ask("test")
        reached(checkpoint, *position)

    with monkeypatch.context() as patch, pytest.raises(cqsa.JobStopped):  # noqa: PT012
        patch.setattr(LaneCheckpoint, "reached", stop_at_point)
        denoise(name, out, durable=True, threads=1, chunks=7, checkpoint=0, check_inputs="full")


@pytest.mark.parametrize(
    ("name", "out"), [("cells.ome.zarr/0", "out.zarr"), ("cells.h5:/gzip", "out.h5"), ("cells.h5:/plain", "out.nc")]
)
def test_a_job_resumes_and_verifies(monkeypatch, capsys, name, out):
    stop_job(monkeypatch, name, out)
    assert 0 < cqsa.status(out).share < 1
    assert verify_partial(out).passed
    result = cqsa.resume(out)
    np.testing.assert_allclose(result, EXPECTED)
    np.testing.assert_array_equal(cqsa.patches(result, 1), cqsa.open(out)["out"][...].reshape(-1, 1))
    assert cqsa.verify(out, rows=16, check_inputs="full").passed
    denoise(name, "again.h5")
    assert cqsa.compare(out, "again.h5").passed
    assert cqsa.compare(result, EXPECTED).passed
    for command in (["verify", out], ["info", out], ["compare", out, "--against", "cpu"]):
        assert run_command(capsys, *command).code == 0


def test_a_changed_input_is_noticed_and_a_moved_one_is_named(monkeypatch):
    stop_job(monkeypatch, "cells.h5:/plain", "out.h5")
    shutil.copy("cells.h5", "moved.h5")
    with h5py.File("cells.h5", "r+") as file:
        file["plain"][1, 1, 2, 3, 4] += 1
    with pytest.raises(cqsa.StorageError, match="has changed"):
        cqsa.resume("out.h5")
    np.testing.assert_allclose(cqsa.resume("out.h5", q="moved.h5", k="moved.h5", v="moved.h5"), EXPECTED)


def test_the_command_keeps_the_names_of_the_axes(capsys):
    outcome = run_command(capsys, *f"attend cells.ome.zarr/0 {FLAGS} -o out.nc".split())
    assert outcome.code == 0, outcome.err
    with xr.open_dataset("out.nc") as file:
        xr.testing.assert_allclose(file["out"], xr.DataArray(EXPECTED, dims=AXES))
    with h5py.File("out.nc", "r+") as file:
        file["out"][1, 0, 2, 3, 4] += 1
    assert not cqsa.verify("out.nc", rows=None).passed


@pytest.mark.parametrize("name", ["cells.ome.zarr/0", "cells.h5:/gzip"])
@pytest.mark.parametrize(("out", "flags", "dtype"), [("copy.h5", "", "f8"), ("copy.nc", "--dtype same", "u2")])
def test_convert(capsys, name, out, flags, dtype):
    outcome = run_command(capsys, "convert", name, "-o", out, *flags.split())
    assert outcome.code == 0, outcome.err
    copy = cqsa.open(out)[name.rpartition("/")[2]]
    assert copy.stored.offset is not None
    np.testing.assert_array_equal(copy, IMAGE.astype(dtype), strict=True)


def test_other_files_have_at_most_four_axes(capsys):
    np.save("cells.npy", IMAGE)
    with h5py.File("other.h5", "w") as file:
        file["six"] = IMAGE[None]
        layout = h5py.VirtualLayout(IMAGE.shape, IMAGE.dtype)
        layout[...] = h5py.VirtualSource("cells.h5", "plain", IMAGE.shape)
        file.create_virtual_dataset("virtual", layout)
    with h5py.File("other.h5") as file:
        for array in ("cells.npy", "cell*.h5:/plain", "other.h5:/six", "other.h5:/virtual", *file.values()):
            with pytest.raises(
                cqsa.ArgumentError, match=r"[56] dimensions.*in a file may have 1 to 4, or 5 in a single HDF5 or Zarr"
            ):
                cqsa.patches(array, 1)
    for out in ("out.npy", "out.safetensors"):
        with pytest.raises(cqsa.ArgumentError, match=r"at most 4 dimensions.*HDF5"):
            denoise(IMAGE, out)
        assert "at most 4 dimensions" in run_command(capsys, "convert", "cells.h5:/plain", "-o", out).err
    rows = cqsa.patches(IMAGE, 1)
    with pytest.raises(cqsa.ArgumentError, match="at most 5 dimensions"):
        cqsa.top_k(rows, rows, 2, out="best.h5")


@pytest.mark.parametrize("argument", ["q", "k", "v", "mask", "bias"])
def test_five_axes_are_no_tokens(argument):
    x = np.ones((6, 9))
    with h5py.File("cells.h5") as file:
        for array in ("cells.h5:/plain", cqsa.open("cells.h5")["gzip"], cqsa.open("cells.ome.zarr/0"), file["plain"]):
            with pytest.raises(cqsa.ArgumentError, match=f"{argument}: .*5 dimensions"):
                cqsa.attention(**{"q": x, "k": x, "v": x, argument: array})
