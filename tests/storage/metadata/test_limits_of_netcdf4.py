"""An open variable of netCDF4 is refused like its name, if netCDF4 ignores the valid range that a number exceeds."""

import netCDF4
import numpy as np
import pytest

import cqsa_arrays as cqsa

pytestmark = pytest.mark.filterwarnings("ignore:WARNING. valid_", "ignore:invalid value encountered in cast")
HOURS = np.arange(4.0)[:, None]
PACKING = {"scale_factor": np.float32(0.01), "add_offset": np.float32(280)}
# The stored type, the attributes, whether netCDF4 masks, the least valid stored number, and an invalid one.
CASES = {
    "float64 limit": ("f4", {"valid_min": 271.15}, True, 271.15, -999),
    "range": ("f4", {"valid_range": [271.15, 310.15]}, True, 271.15, 400),
    "other spelling": ("f8", {"VALIDMIN": 271.0}, True, 271, 270),
    "without masks": ("f4", {"valid_min": np.float32(271)}, False, 271, 270),
    "unpacked limit": ("i2", PACKING | {"valid_min": 271.15}, True, -885, -887),
    "packed without masks": ("i2", PACKING | {"valid_min": np.int16(-885)}, False, -885, -886),
    "falling scale": ("i2", {"scale_factor": -0.5, "valid_max": 100.25}, True, -200, -202),
}


def smooth(values):
    return cqsa.attention(HOURS, HOURS, values, score=cqsa.gaussian(1), mask=cqsa.window(0, 0))[:, 0]


def save(path, dtype, attributes, numbers):
    with netCDF4.Dataset(path, "w") as file:
        file.createDimension("time", 4)
        variable = file.createVariable("x", dtype, ("time",), fill_value=-9999)
        variable[:] = numbers
        variable.setncatts(attributes)


@pytest.mark.parametrize("name", CASES)
def test_only_numbers_outside_the_range_are_refused(name, tmp_path):
    dtype, attributes, masks, valid, invalid = CASES[name]
    save(tmp_path / "valid.nc", dtype, attributes, [valid, valid, -9999, valid])
    save(tmp_path / "invalid.nc", dtype, attributes, [valid, invalid, -9999, valid])
    expected = smooth(f"{tmp_path}/valid.nc:/x")
    with netCDF4.Dataset(tmp_path / "valid.nc") as file:
        file.set_auto_mask(masks)
        if masks or dtype != "i2":  # otherwise netCDF4 unpacks the fill value too
            np.testing.assert_allclose(smooth(file["x"]), expected, 1e-6)
            np.testing.assert_allclose(cqsa.patches(file["x"], 1)[...][:, 0], expected, 1e-6)
    with pytest.raises(cqsa.ArgumentError, match="outside its attribute"):
        smooth(f"{tmp_path}/invalid.nc:/x")
    with netCDF4.Dataset(tmp_path / "invalid.nc") as file:
        file.set_auto_mask(masks)
        for call in (smooth, lambda values: cqsa.patches(values, 1)[...]):
            with pytest.raises(cqsa.ArgumentError, match="outside its attribute"):
                call(file["x"])


def test_a_range_that_netcdf4_applies_gives_nan(tmp_path):
    save(tmp_path / "x.nc", "f4", {"valid_min": 271.0}, [280, 270, 280, 280])
    with netCDF4.Dataset(tmp_path / "x.nc") as file:
        np.testing.assert_allclose(smooth(file["x"]), [280, np.nan, 280, 280])
