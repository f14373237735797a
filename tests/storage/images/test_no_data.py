"""The cells that a GeoTIFF marks as missing are missing in its copy too."""

import os

import h5py
import imagecodecs
import netCDF4
import numpy as np
import pytest
import tifffile
from support.cases.image_copies import assert_same, copy_and_warnings, refusal
from support.command_line import run_without_trial

import cqsa_arrays as cqsa

GAPS = np.add.outer(np.arange(20), np.arange(24)) < 12
VALUES = np.random.default_rng(0).integers(1, 100, GAPS.shape)
EXPECTED = np.where(GAPS, np.nan, VALUES)
LOWEST = float(np.finfo("f4").min)
# The type, the value of missing cells, and the text of the tag.
MARKERS = [
    ("u1", 0, "0"),
    ("u2", 65535, "65535"),
    ("i2", -9999, "-9999.0"),
    ("i8", 1 - 2**63, str(1 - 2**63)),
    ("f4", -9999.9, "-9999,9 "),
    ("f4", -3.4e38, "-3.4e+38"),
    ("f4", LOWEST, "-3.4028234663852886e+38"),
    ("f4", LOWEST, "-3.40282e+38"),
    ("f4", LOWEST, "-3.4e38"),
    ("f8", LOWEST, "-3.40282346638529e+38"),
    ("f8", np.finfo("f8").min, "-1.79769e+308"),
    ("f4", -np.inf, "-inf"),
    ("f4", np.nan, "nan"),
]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_band(name, dtype, marker, text, **options):
    band = VALUES.astype(dtype)
    band[GAPS] = marker
    tifffile.imwrite(name, band, metadata=None, extratags=[(42113, "s", 0, text, True)], **options)
    return band


def cells_of(name) -> np.ndarray:
    """Return the cells as the patches with a fill value see them, with NaN for that value."""
    cells = np.asarray(cqsa.patches(name, 1, fill=-1, dtype="float64")).reshape(GAPS.shape)
    return np.where(cells == -1, np.nan, cells)


@pytest.mark.parametrize(("dtype", "marker", "text"), MARKERS)
def test_fill_and_netcdf_find_the_gaps_of_a_copy(dtype, marker, text, capsys):
    write_band("a.tif", dtype, marker, text, byteorder=">", compression="zlib")
    for out in ("a.h5", "a.nc"):
        done = run_without_trial(capsys, "convert", "a.tif", "-o", out)
        assert (done.code, done.err) == (0, "")
        assert_same(cells_of(f"{out}:/image"), EXPECTED)
    with netCDF4.Dataset("a.nc") as file:
        assert file["image"].dtype == dtype
        assert_same(np.ma.getmaskarray(file["image"][:]), GAPS)
    with h5py.File("a.nc") as file:
        np.testing.assert_equal(file["image"].fillvalue, file["image"][0, 0])


@pytest.mark.parametrize(("dtype", "marker", "text"), MARKERS)
def test_gaps_become_nan_in_a_chosen_type(dtype, marker, text, capsys):
    write_band("a.tif", dtype, marker, text)
    for new_dtype in ("float16", "bfloat16", "float32"):
        done = run_without_trial(capsys, "convert", "a.tif", "-o", f"{new_dtype}.safetensors", "--dtype", new_dtype)
        assert (done.code, done.err) == (0, "")
        assert_same(np.asarray(cqsa.open(f"{new_dtype}.safetensors:/image")).astype("f8"), EXPECTED)


def test_a_format_without_attributes_is_refused_unless_the_gaps_are_nan(capsys):
    write_band("a.tif", "i2", -9999, "-9999")
    done = run_without_trial(capsys, "convert", "a.tif", "-o", "a.npy")
    assert (done.code, "--dtype float32" in done.err, os.listdir()) == (2, True, ["a.tif"])
    assert_same(copy_and_warnings(capsys, "a.tif", "--dtype", "float32")[0], EXPECTED.astype("f4"))
    band = write_band("a.tif", "i2", 1, "-9999")  # it has no gaps
    assert_same(copy_and_warnings(capsys, "a.tif")[0], band)
    write_band("a.tif", "f4", -9999, "-9999")
    assert_same(copy_and_warnings(capsys, "a.tif")[0], EXPECTED.astype("f4"))
    write_band("a.tif", "f4", np.nan, "nan")
    assert copy_and_warnings(capsys, "a.tif")[1] == ""


@pytest.mark.parametrize(("text", "is_warned_of"), [("-9999", False), ("0.5", False), ("nan", False), ("none", True)])
def test_a_value_that_no_cell_can_have_marks_nothing(text, is_warned_of, capsys):
    write_band("a.tif", "u1", 0, text)
    assert ("no-data" in run_without_trial(capsys, "convert", "a.tif", "-o", "a.h5").err) == is_warned_of
    with h5py.File("a.h5") as file:
        assert "_FillValue" not in file["image"].attrs


@pytest.mark.parametrize("text", ["-3.4028234663852886e+38", "nan"])
def test_empty_tiles_are_gaps(text, capsys):
    tiles = iter([np.ones((16, 16), "f4"), None])
    tifffile.imwrite("a.tif", tiles, shape=(16, 30), dtype="f4", tile=(16, 16), extratags=[(42113, "s", 0, text, True)])
    copy, _ = copy_and_warnings(capsys, "a.tif", "--dtype", "float32")
    assert_same(np.isnan(copy), np.tile(np.arange(30) >= 16, (16, 1)))


def test_slices_keep_a_common_value_and_need_a_type_for_different_ones(capsys):
    for name, marker in (("a1.tif", 0), ("a2.tif", 0), ("b1.tif", 255)):
        write_band(name, "u1", marker, str(marker))
    assert run_without_trial(capsys, "convert", "a*.tif", "-o", "a.h5").err == ""
    with h5py.File("a.h5") as file:
        assert file["image"].attrs["_FillValue"] == 0
    assert "its slices differ" in refusal(capsys, "*.tif")
    assert_same(copy_and_warnings(capsys, "*.tif", "--dtype", "float64")[0], np.stack(3 * [EXPECTED]))


@pytest.mark.parametrize("has_gaps", [False, True])
def test_the_gaps_of_lerc_are_nan(has_gaps, capsys):
    values = VALUES.astype("f4")
    strip = imagecodecs.lerc_encode(values, masks=~GAPS if has_gaps else None)
    tifffile.imwrite("a.tif", iter([strip]), shape=values.shape, dtype="f4", compression="lerc", rowsperstrip=20)
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, EXPECTED.astype("f4") if has_gaps else values)
    assert warnings == ""
