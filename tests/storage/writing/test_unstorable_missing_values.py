"""The gaps of a netCDF4 variable never read back as data, even if it cannot store its ``missing_value``."""

from collections import Counter

import h5py
import netCDF4
import numpy as np
import pytest
import xarray
from support.cases.image_files import pick

import cqsa_arrays as cqsa

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*has multiple fill values"),
    pytest.mark.filterwarnings("ignore:WARNING. (missing_value|_FillValue) not used"),
    pytest.mark.filterwarnings("ignore:overflow encountered in cast"),
]
FIELD = np.random.default_rng(0).normal(280, 1, (6, 7))
GAPS = np.random.default_rng(1).random(FIELD.shape) < 0.4
FIELD[GAPS] = np.nan
MISSING_VALUES = [1e20, -999.9, 1e300, -1024.0, np.float32(-999.9), np.int32(2**31 - 1), [-77.0, -88.8]]
MODES = ["BitGroom", "BitRound", "GranularBitRound"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def smooth(out):
    rows = cqsa.patches(FIELD, 3, fill=280.0)
    cqsa.attention(rows, rows, cqsa.patches(FIELD, 1, fill=280.0), score=cqsa.gaussian(5), out=out)


def written(dtype, attributes, scales=True, **storage):
    """Return the result as netCDF4 reads it from such a variable."""
    with netCDF4.Dataset("out.nc", "w") as file:
        dimensions = [file.createDimension(name, length) for name, length in zip("yx", FIELD.shape, strict=True)]
        out = file.createVariable("t", dtype, dimensions, **storage)
        out.setncatts(attributes)
        out.set_auto_scale(scales)
        smooth(out)
    with netCDF4.Dataset("out.nc") as file:
        return file["t"][...]


@pytest.mark.slow
def test_the_gaps_of_random_variables_are_masked_or_nan():
    reached = Counter()
    for seed in range(60):
        rng = np.random.default_rng(seed)
        attributes = {"missing_value": pick(rng, *MISSING_VALUES)}
        attributes |= pick(rng, {}, {}, {"scale_factor": 0.5, "add_offset": 4.0})
        quantized = {"significant_digits": pick(rng, 3, 6), "quantize_mode": pick(rng, *MODES)}
        storage = pick(rng, {}, {"least_significant_digit": 2}, quantized, quantized)
        result = written(pick(rng, "f4", "f8"), attributes, fill_value=pick(rng, None, -999.9), **storage)
        np.testing.assert_array_equal(np.isnan(result.filled(np.nan)), GAPS, err_msg=f"seed {seed}")
        np.testing.assert_array_equal(xarray.load_dataset("out.nc").t.isnull(), GAPS, err_msg=f"seed {seed}")
        reached[storage is quantized, np.ma.is_masked(result)] += 1
    assert len(reached) == 4
    assert min(reached.values()) >= 3


@pytest.mark.parametrize(
    ("missing_value", "storage"),
    [(1e20, {}), (-1024.0, {"significant_digits": 3}), (-1024.0, {"least_significant_digit": 2, "scales": False})],
)
def test_nan_stays_if_the_value_would_change(missing_value, storage):
    result = written("f4", {"missing_value": missing_value}, **storage)
    np.testing.assert_array_equal(np.isnan(result.data), GAPS)


@pytest.mark.parametrize(
    ("missing_value", "storage"),
    [
        (-9999.0, {}),
        (-1024.0, {"significant_digits": 6, "quantize_mode": "BitRound"}),
        (1e20, {"significant_digits": 3, "fill_value": -999.9}),
    ],
)
def test_a_value_that_survives_is_masked(missing_value, storage):
    result = written("f4", {"missing_value": missing_value}, **storage)
    np.testing.assert_array_equal(np.ma.getmaskarray(result), GAPS)


def test_nan_stays_if_another_library_gave_the_fill_value_a_wider_type():
    with h5py.File("out.nc", "w", track_order=True) as file:
        file.create_dataset("t", FIELD.shape, "f4").attrs["_FillValue"] = [1e20]
    with netCDF4.Dataset("out.nc", "a") as file:
        smooth(file["t"])
        np.testing.assert_array_equal(np.isnan(file["t"][...].filled(np.nan)), GAPS)
