"""The files of grids: their type in a copy, and the advice if they are not named as an array."""

import h5py
import netCDF4
import numpy as np
import pytest
from support.command_line import run_without_trial

import cqsa_arrays as cqsa

VOLUME = np.arange(5 * 8 * 9).reshape(5, 8, 9)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("dtype", ["u2", ">i2", "i8", "?", "f2", ">f4"])
@pytest.mark.parametrize("out", ["copy.h5", "copy.safetensors"])
def test_convert_with_dtype_same_keeps_the_type(dtype, out, capsys):
    values = (VOLUME + 2**62 if dtype == "i8" else VOLUME).astype(dtype)
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", data=values, chunks=(2, 4, 4))
    done = run_without_trial(capsys, "convert", "a.h5:/x", "-o", out, "--dtype", "same")
    assert (done.code, done.err) == (0, "")
    copy = np.asarray(cqsa.open(f"{out}:/x"))
    np.testing.assert_array_equal(copy, values.astype(values.dtype.newbyteorder("=")), strict=True)


def test_convert_without_dtype_widens_integers_and_advises_same(capsys):
    np.save("a.npy", VOLUME.astype("u2"))
    assert "For a grid, --dtype same" in run_without_trial(capsys, "convert", "a.npy", "-o", "copy.npy").err
    np.testing.assert_array_equal(np.load("copy.npy"), VOLUME.astype("f8"), strict=True)


@pytest.mark.parametrize("scale", [None, 0.5])
def test_convert_with_dtype_same_decodes_packed_and_missing_values(scale, capsys):
    with netCDF4.Dataset("a.nc", "w") as file:
        file.createDimension("n", 2)
        variable = file.createVariable("x", "i2", ("n", "n"), fill_value=-1)
        if scale:
            variable.scale_factor = scale
        variable[:] = np.ma.masked_equal([[1, 2], [3, 4]], 3)
    assert run_without_trial(capsys, "convert", "a.nc:/x", "-o", "copy.npy", "--dtype", "same").code == 0
    np.testing.assert_array_equal(np.load("copy.npy"), [[1, 2], [np.nan, 4]])


@pytest.mark.parametrize("name", ["scan-1.nc", "scan-*.nc"])
def test_a_file_without_the_name_of_an_array_lists_its_arrays(name, capsys):
    with netCDF4.Dataset("scan-1.nc", "w") as file:
        file.createDimension("n", 4)
        file.createVariable("flat", "f4", ("n", "n"))
        file.createGroup("exchange").createVariable("dark", "f4", ("n", "n"))
    with pytest.raises(cqsa.ArgumentError, match=r"It has /exchange/dark and /flat"):
        cqsa.patches(name, 3)
    for words in (["attend", name, "--patch", "3"], ["attend", name, "--grid-window", "1"], ["convert", name]):
        assert "/exchange/dark and /flat" in run_without_trial(capsys, *words, "-o", "out.h5").err


def test_three_sizes_for_a_pattern_of_slices_say_how_to_stack_them(capsys):
    names = [f"slice-{number}.npy" for number in range(len(VOLUME))]
    for name, plane in zip(names, VOLUME, strict=True):
        np.save(name, plane)
    with pytest.raises(cqsa.ArgumentError, match=r"one image of shape \(40, 9\).*stack the slices"):
        cqsa.patches("slice-*.npy", (3, 3, 3))
    for option in ("--patch", "--grid-window"):
        assert "stack the slices" in run_without_trial(capsys, "plan", "slice-*.npy", option, "3,3,3").err
    assert cqsa.patches("slice-*.npy", 3).grid == (40, 9)

    # Both ways of the advice work.
    assert np.array_equal(np.stack([cqsa.open(name) for name in names]), VOLUME)
    for name, plane in zip(names, VOLUME, strict=True):
        np.save(name, plane[None])
    assert cqsa.patches("slice-*.npy", (3, 3, 3)).grid == VOLUME.shape
