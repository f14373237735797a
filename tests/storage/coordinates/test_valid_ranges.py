"""A coordinate keeps its labels and its valid range, so netCDF4 finds the same gaps in an output as in its input."""

from collections import Counter

import netCDF4
import numpy as np
import pytest
import xarray

import cqsa_arrays as cqsa

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
FILL = 127
CHOICES = {
    "dtype": ["i1", "i2", "i4", "f4", "f8"],
    "sides": ["range", "min", "max", "min and max"],
    "meaning": ["plain", "packed", "reversed", "time", "time"],
    "has_fill": [False, True],
    "source": ["name", "parts", "parts", "netCDF4", "xarray", "xarray"],
    "out": ["out.nc", "out.nc", "out.h5", "out.zarr"],
}
MEANINGS = {
    "packed": {"scale_factor": np.float32(0.1), "add_offset": np.float32(7.3)},
    "reversed": {"scale_factor": -0.3},
}
SEEDS = range(40)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, stored, attributes, fill=None):
    """Write x(obs, site) with the coordinate c(obs), which has these ``stored`` numbers."""
    with netCDF4.Dataset(path, "w") as file:
        dimensions = file.createDimension("obs", len(stored)), file.createDimension("site", 2)
        file.createVariable("x", "f4", dimensions)[:] = 1
        file["x"].coordinates = "c"
        file.createVariable("c", stored.dtype.name, ("obs",), fill_value=fill)[:] = stored
        file["c"].setncatts(attributes)


def copy_coordinates(x, out):
    cqsa.attention(x, x, x, out=out, device="cpu", options=cqsa.Options(check_inputs="full"))


def load(path):
    return xarray.load_dataset(path, engine="zarr" if path.endswith(".zarr") else "netcdf4")


def gaps(path):
    """Return which labels netCDF4 masks, or are NaN or missing times. Only netCDF outputs declare these."""
    if path.endswith(".zarr"):  # which netCDF4 cannot open. JSON has no types
        labels = xarray.load_dataset(path, engine="zarr", decode_times=False).c
        limits = {name: np.array(value, labels.dtype) for name, value in labels.attrs.items() if "valid" in name}
        path = "from-zarr.nc"
        write(path, labels.values, limits)
    with netCDF4.Dataset(path) as file:
        labels = file["c"][:]
    return (np.ma.getmaskarray(labels) | np.isnan(labels.data) | (labels.data == np.iinfo(np.int64).min)).tolist()


def random_case(seed):
    rng = np.random.default_rng(seed)
    return {name: options[rng.integers(len(options))] for name, options in CHOICES.items()}


def test_random_cases_reach_every_choice():
    cases = list(map(random_case, SEEDS))
    reached = Counter(item for case in cases for item in case.items())
    assert [(name, choice) for name in CHOICES for choice in CHOICES[name] if reached[name, choice] < 3] == []
    pairs = {(case["meaning"], case["source"]) for case in cases}
    assert {("time", "parts"), ("time", "xarray"), ("packed", "xarray"), ("reversed", "xarray")} <= pairs


@pytest.mark.parametrize("seed", SEEDS)
def test_random_coordinates_keep_their_labels_and_gaps(seed, caplog):
    case = random_case(seed)
    rng = np.random.default_rng(seed)
    dtype = np.dtype(case["dtype"])
    low, high = np.array([rng.uniform(-9, -1), rng.uniform(1, 9)]).astype(dtype)
    stored = np.array([-99, low, 0, high, 99, FILL if case["has_fill"] else 1], dtype)
    limits = {"valid_range": np.array([low, high])} if case["sides"] == "range" else {}
    limits |= {f"valid_{side}": limit for side, limit in (("min", low), ("max", high)) if side in case["sides"]}
    paths = ["in-0.nc", "in-1.nc"] if case["source"] == "parts" else ["in-0.nc"]
    for number, path in enumerate(paths):
        meaning = MEANINGS.get(case["meaning"], {})
        if case["meaning"] == "time":
            meaning = {"units": f"days since 2000-01-01 {6 * number:02}:00"}
        write(path, stored, limits | meaning, FILL if case["has_fill"] else None)
    with netCDF4.Dataset("in-0.nc") as file:
        sources = {"name": "in-0.nc:/x", "parts": "in-*.nc:/x", "netCDF4": file["x"]}
        copy_coordinates(sources[case["source"]] if case["source"] in sources else load("in-0.nc").x, case["out"])
    assert not caplog.messages

    expected_gaps = [is_gap for path in paths for is_gap in gaps(path)]
    assert any(expected_gaps)
    assert gaps(case["out"]) == expected_gaps
    labels = load(case["out"]).c.values
    expected = np.concatenate([load(path).c.values for path in paths])
    if case["meaning"] == "time":
        np.testing.assert_array_equal(np.isnat(labels), np.isnat(expected))
        assert np.nanmax(abs(labels - expected)) < np.timedelta64(10, "ms")
    else:
        np.testing.assert_array_equal(labels, expected)
    if case["source"] in ("name", "parts"):
        assert cqsa.verify(case["out"], check_inputs="full").passed


def test_an_output_passes_on_its_range_with_the_same_attributes():
    write("in.nc", np.float32([10, -999]), {"valid_range": np.float32([-90, 90]), "VALIDMAX": np.float32(80)})
    copy_coordinates("in.nc:/x", "once.zarr")
    copy_coordinates("once.zarr/out", "twice.nc")
    np.testing.assert_equal(load("twice.nc").c.attrs, {"valid_range": [-90, 90], "VALIDMAX": 80})


def test_a_range_of_unsigned_bytes_and_one_without_an_end():
    write("bytes.nc", np.uint8([5, 200, 251]).view("i1"), {"_Unsigned": "true", "valid_max": np.uint8(250).view("i1")})
    write("open.nc", np.array([-1, 0, 1e300]), {"valid_range": [0, np.inf]})
    # The gaps are written out, because netCDF4 1.7.2 cannot read unsigned bytes that have a gap and no fill value.
    for name, expected in {"bytes": [False, False, True], "open": [True, False, False]}.items():
        copy_coordinates(f"{name}.nc:/x", f"{name}.zarr")
        assert gaps(f"{name}.zarr") == expected


@pytest.mark.parametrize("limits", [{"valid_range": "0 to 9"}, {"valid_range": [1.0]}, {"valid_min": np.nan}], ids=str)
def test_a_range_without_meaning_is_left_out(limits, caplog):
    write("in.nc", np.array([1.0, 20.0]), limits)
    copy_coordinates("in.nc:/x", "out.nc")
    assert (load("out.nc").c.values.tolist(), load("out.nc").c.attrs, caplog.messages) == ([1, 20], {}, [])


@pytest.mark.parametrize("second", [{"valid_range": [10.0, 19.0]}, {"valid_min": 10.0}, {}], ids=str)
def test_the_range_of_parts_covers_the_valid_labels_of_each(second, caplog):
    write("in-0.nc", np.array([0.0, -999, 9]), {"valid_range": [0.0, 9.0]})
    write("in-1.nc", np.array([10.0, 19]), second)
    copy_coordinates("in-*.nc:/x", "out.nc")
    assert gaps("out.nc") == [False, True, False, False, False]
    assert not caplog.messages


def test_a_gap_within_the_range_of_another_part_leaves_the_coordinate_out(caplog):
    write("in-0.nc", np.array([0.0, 15]), {"valid_range": [0.0, 9.0]})
    write("in-1.nc", np.array([10.0, 19]), {"valid_range": [10.0, 19.0]})
    copy_coordinates("in-*.nc:/x", "out.nc")
    assert "c" not in load("out.nc").coords
    [message] = caplog.messages
    assert "lacks the coordinate 'c': its parts have different valid ranges" in message
