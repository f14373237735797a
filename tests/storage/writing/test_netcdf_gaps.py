"""With a fill, the missing cells of a result are missing in the caller's netCDF4 variable, for netCDF4 and xarray."""

import tracemalloc
from collections import Counter

import netCDF4
import numpy as np
import pytest
import xarray

import cqsa_arrays as cqsa
from cqsa_arrays.storage.writing.targets import NetcdfTarget

pytestmark = pytest.mark.filterwarnings("ignore:.*has multiple fill values")
SCORE = cqsa.gaussian(1.5)
FIELD = np.random.default_rng(0).random((9, 11, 3))
FIELD[np.random.default_rng(1).random((9, 11)) < 0.3] = np.nan
CHOICES = {
    "format": ["NETCDF4", "NETCDF4", "NETCDF3_CLASSIC"],
    "dtype": ["f4", "f8"],
    "chunks": [None, (4, 5, 2)],
    "is_unlimited": [False, True],
    "fill_value": [-999.9, -999.9, None, False, np.nan],
    "missing_value": [None, None, (-77,), (-77, -88)],
    "conversion": [None, None, "packed", "rounded"],
    "masks": [True, True, False],
}
SEEDS = range(40)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def random_case(seed):
    rng = np.random.default_rng(seed)
    return {name: options[rng.integers(len(options))] for name, options in CHOICES.items()}


def create(file, name, shape, dtype="f8", is_unlimited=False, **settings):
    lengths = [None if is_unlimited else shape[0], *shape[1:]]
    dimensions = [file.createDimension(f"{name}{axis}", length) for axis, length in enumerate(lengths)]
    return file.createVariable(name, dtype, dimensions, **settings)


def smooth(field, values, **arguments):
    rows = cqsa.patches(field, 3, axes=(0, 1), fill=0.5)
    return cqsa.attention(rows, rows, cqsa.patches(values, 1, axes=(0, 1)), score=SCORE, **arguments)


def test_random_cases_reach_every_choice():
    reached = Counter(item for seed in SEEDS for item in random_case(seed).items())
    assert [(name, choice) for name in CHOICES for choice in CHOICES[name] if reached[name, choice] < 3] == []


@pytest.mark.parametrize("seed", SEEDS)
def test_random_variables_get_their_own_fill_value(seed, caplog):
    case = random_case(seed)
    with netCDF4.Dataset("out.nc", "w", format=case["format"]) as file:
        out = create(
            file, "x", FIELD.shape, case["dtype"], case["is_unlimited"], fill_value=case["fill_value"],
            chunksizes=case["chunks"], least_significant_digit=5 if case["conversion"] == "rounded" else None,
        )  # fmt: skip
        if case["missing_value"]:
            out.missing_value = np.array(case["missing_value"], case["dtype"])
        if case["conversion"] == "packed":
            out.setncatts({"scale_factor": 0.5, "add_offset": 4.0})
        out.set_auto_mask(case["masks"])
        smooth(FIELD, FIELD, out=out, options=cqsa.Options(chunks=7))
        assert out.mask == case["masks"]
    assert not caplog.messages
    expected = smooth(FIELD, FIELD)
    with netCDF4.Dataset("out.nc") as file:
        can_be_masked = (case["conversion"], case["missing_value"]) != ("rounded", (-77, -88))
        if can_be_masked:
            np.testing.assert_array_equal(np.ma.getmaskarray(file["x"][...]), np.isnan(FIELD))
        if case["fill_value"] == -999.9 and not case["conversion"]:
            assert (file["x"][...].data[np.isnan(FIELD)] == file["x"]._FillValue).all()
    np.testing.assert_allclose(xarray.load_dataset("out.nc").x, expected, atol=1e-5)


def test_other_nan_stay_nan_and_are_explained(caplog):
    values = np.ones(FIELD.shape)
    values[..., 0] = np.nan
    with netCDF4.Dataset("out.nc", "w") as file:
        result = smooth(FIELD, values, out=create(file, "x", FIELD.shape, fill_value=-999))[...]
    np.testing.assert_array_equal(result.mask, np.isnan(FIELD))
    assert np.isnan(result[..., 0].compressed()).all()
    assert "the result has NaN" in caplog.text


@pytest.mark.parametrize("fill_value", [None, False])
def test_a_variable_without_a_fill_value_keeps_nan_and_masks_it(fill_value):
    with netCDF4.Dataset("out.nc", "w") as file:
        out = smooth(FIELD, FIELD, out=create(file, "x", FIELD.shape, fill_value=fill_value))
        np.testing.assert_array_equal(out[...].mask, np.isnan(FIELD))
        np.testing.assert_array_equal(np.asarray(out[...]), smooth(FIELD, FIELD))


def test_a_variable_is_left_as_it_is_if_no_cell_is_missing():
    with netCDF4.Dataset("out.nc", "w") as file:
        assert not smooth(np.ones(FIELD.shape), FIELD, out=create(file, "x", FIELD.shape)).ncattrs()


@pytest.mark.parametrize("digits", [None, 3])
def test_the_plan_counts_the_memory_that_packing_a_masked_chunk_takes(digits, monkeypatch):
    field = np.ones((500, 500), "f4")
    field[:100] = np.nan
    rows = cqsa.patches(field, 1, fill=0.5)
    near = cqsa.grid_window(field.shape, 1)
    write = NetcdfTarget.write
    peaks = []

    def traced_write(*arguments):
        tracemalloc.start()
        try:
            write(*arguments)
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()

    monkeypatch.setattr(NetcdfTarget, "write", traced_write)
    with netCDF4.Dataset("out.nc", "w") as file:
        out = create(
            file, "x", field.shape, "f4", fill_value=-9, chunksizes=field.shape, least_significant_digit=digits
        )
        out.setncatts({"scale_factor": 0.5, "add_offset": 4.0})
        plan = cqsa.plan(rows, rows, cqsa.patches(field, 1), mask=near, out=out)
        cqsa.attention(rows, rows, cqsa.patches(field, 1), mask=near, out=out)
    assert max(peaks) <= plan.problem.result.writer_bytes


def test_other_results_and_an_input_in_the_same_file():
    is_land = np.isnan(FIELD[..., 0])
    with netCDF4.Dataset("out.nc", "w") as file:
        field = create(file, "field", is_land.shape, fill_value=-999)
        field[...] = np.ma.masked_invalid(FIELD[..., 0])
        rows = cqsa.patches(field, 3, fill=0.5)
        lse = cqsa.log_sum_exp(rows, rows, out=create(file, "lse", is_land.shape, fill_value=-999))
        np.testing.assert_array_equal(lse[...].mask, is_land)
        assert cqsa.verify(lse, cqsa.log_sum_exp, rows, rows).passed
        shape = (*is_land.shape, 2)
        out = create(file, "scores", shape, fill_value=-999), create(file, "indices", shape, "i8")
        scores, indices = cqsa.top_k(rows, rows, 2, out=out)
        np.testing.assert_array_equal(scores[...].mask[..., 1], is_land)
        np.testing.assert_array_equal(indices[..., 1] == -1, is_land)


def test_a_result_that_is_copied_from_a_temporary_file():
    xarray.DataArray(FIELD, name="x").to_netcdf("in.nc")
    with xarray.open_dataarray("in.nc", cache=False) as field, netCDF4.Dataset("out.nc", "w") as file:
        rows = cqsa.patches(field, 1, fill=0.5)
        out = create(file, "x", FIELD.shape, fill_value=-999)
        assert "temporary file" in str(cqsa.plan(rows, rows, rows, out=out))
        np.testing.assert_array_equal(cqsa.attention(rows, rows, rows, out=out)[...].mask, np.isnan(FIELD))
