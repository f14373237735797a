"""Patches with a fill: missing keys are hidden, and missing queries are missing in the result."""

import logging
import pickle
from collections import Counter

import dask.array as da
import h5py
import ml_dtypes
import netCDF4
import numpy as np
import pytest
import xarray as xr
import zarr
from scipy.special import logsumexp
from support.cases.patch_cases import (
    filled_means,
    gaussian_scores,
    missing_by_numpy,
    near_pairs,
    random_patches,
    rows_by_numpy,
    weighted_means,
)

import cqsa_arrays as cqsa
from cqsa_arrays.storage.grids import source

SCORE = cqsa.gaussian(1.5)
FIELD = np.random.default_rng(0).random((4, 9, 11))
FIELD[:, 1:8, 2:9] = np.nan  # the middle of this land sees no key
FIELD[2, 0, 0] = np.nan
EXPECTED = filled_means(FIELD, 0.3, 3, 2, 1.5)


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.WARNING)


def smooth(array, fill=0.3, **arguments):
    rows = cqsa.patches(array, 3, fill=fill)
    arguments = {"score": SCORE, "mask": cqsa.grid_window(rows.grid, 2), **arguments}
    return cqsa.attention(rows, rows, cqsa.patches(array, 1), **arguments)


def with_gaps(rng, case, dtype):
    """Return a random array in which some cells lack all channels, some lack one, and a channel may be empty."""
    array = rng.random(case.shape).astype(dtype)
    np.moveaxis(array, case.axes, range(len(case.axes)))[rng.random(case.grid) < rng.choice([0, 0.3, 0.9])] = np.nan
    array[rng.random(case.shape) < 0.1 / np.prod(case.channels)] = np.nan
    if np.prod(case.channels) > 1 and rng.random() < 0.5:
        array[tuple(slice(None) if axis in case.axes else 0 for axis in range(array.ndim))] = np.nan
    return array


def stored_with_fill_value(rng, array, path):
    with h5py.File(path, "w") as file:
        chunks = tuple(int(rng.integers(1, n + 1)) for n in array.shape) if rng.random() < 0.5 else None
        dataset = file.create_dataset("x", data=np.nan_to_num(array, nan=-999), chunks=chunks)
        dataset.attrs["_FillValue"] = array.dtype.type(-999)
    return f"{path}:/x"


@pytest.mark.parametrize("seed", [0, 2])
def test_random_calls_with_a_fill(seed, monkeypatch, caplog):
    rng = np.random.default_rng(seed)
    reached = Counter()
    for number in range(14):
        monkeypatch.setattr(source, "BOX_ELEMENTS", int(rng.choice([40, 1 << 17])))
        case = random_patches(rng, lengths=(1, 2, 4, 7, 11), sizes=(1, 3, 3, 5), max_elements=4000)
        dtype = rng.choice(["f4", "f8"])
        keys = with_gaps(rng, case, dtype)
        queries = keys if rng.random() < 0.5 else with_gaps(rng, case, dtype)
        is_hidden = missing_by_numpy(keys, case.axes)
        is_missing = missing_by_numpy(queries, case.axes)
        values = rng.standard_normal(is_hidden.shape).astype(dtype)
        values[is_hidden] = np.nan
        fill = rng.random()
        bandwidth = 0.4 * (np.prod(case.size) * np.prod(case.channels)) ** 0.5
        arguments = {"score": cqsa.gaussian(bandwidth), "device": "cpu"}
        shown = ~is_hidden
        if rng.random() < 0.7:
            arguments["mask"] = cqsa.grid_window(case.grid, 2)
            shown = shown & near_pairs(case.grid, 2)
            if rng.random() < 0.4:
                is_wanted = rng.random(case.grid) < 0.8
                arguments["mask"] &= cqsa.patches(is_wanted, 1)
                shown = shown & is_wanted.ravel()
                reached["own mask"] += 1
        else:
            reached["no mask"] += 1
        if rng.random() < 0.3:
            arguments["causal"] = True
            shown = shown & np.tri(len(values), dtype=bool)
        q_rows, k_rows = (rows_by_numpy(np.nan_to_num(x, nan=fill), **case.arguments) for x in (queries, keys))
        count = len(values)
        scores = np.where(shown, gaussian_scores(np.vstack([q_rows, k_rows]), bandwidth)[:count, count:], -np.inf)
        stored_keys = stored_with_fill_value(rng, keys, f"{number}.h5") if rng.random() < 0.5 else keys
        k = cqsa.patches(stored_keys, **case.arguments, fill=fill)
        q = k if queries is keys else cqsa.patches(queries, **case.arguments, fill=fill)
        v = cqsa.patches(values.reshape(case.grid), 1)
        np.testing.assert_array_equal(k, k_rows, strict=True)
        arguments["options"] = cqsa.Options(chunks=rng.choice([None, 7]), lanes=int(rng.choice([1, 1, 3])))
        if rng.random() < 0.4 and len(case.grid) < 4:
            arguments["options"] = cqsa.Options(overwrite=True, chunks=7)
            arguments["out"] = "out.h5"
            reached["file"] += 1
        reached["channels"] += bool(case.channels and is_missing.any() and not is_missing.all())

        out = cqsa.attention(q, k, v, **arguments)[...]
        lse = cqsa.log_sum_exp(q, k, **arguments)[...]
        best, indices = (array[...] for array in cqsa.top_k(q, k, 2, **arguments))

        close = {"atol": 2e-5 if dtype == "f4" else 1e-12, "err_msg": str(case)}
        for got, exact in [
            (out, weighted_means(scores, values[:, None], empty=np.nan)[:, 0]),
            (lse, logsumexp(scores, axis=1)),
            (best[..., 0], scores.max(axis=1)),
        ]:
            np.testing.assert_allclose(got.ravel(), np.where(is_missing, np.nan, exact), **close)
        listed = indices.reshape(-1, 2)
        assert (listed[is_missing] == -1).all()
        assert np.isnan(best.reshape(-1, 2)[is_missing]).all()
        assert not is_hidden[listed[listed >= 0]].any()
        verdict = "undetermined" if is_missing.all() else "passed"
        assert cqsa.verify(out, q, k, v, rows=8, **arguments).verdict == verdict
        assert cqsa.verify(lse, cqsa.log_sum_exp, q, k, rows=8, **arguments).verdict == verdict
        assert cqsa.verify((best, indices), cqsa.top_k, q, k, 2, rows=8, **arguments).verdict == verdict
    assert len(+reached) == 4, reached
    assert all("of the valid values are lost" in message for message in caplog.messages)


def test_a_fill_of_only_q_or_only_k():
    image = FIELD[0]
    is_land = np.isnan(image).ravel()
    plain = np.nan_to_num(image, nan=0.3)
    scores = gaussian_scores(rows_by_numpy(plain, 3), 1.5)
    with_fill = cqsa.patches(image, 3, fill=0.3)
    lse = cqsa.log_sum_exp(with_fill, cqsa.patches(plain, 3), score=SCORE)
    np.testing.assert_allclose(lse.ravel(), np.where(is_land, np.nan, logsumexp(scores, axis=1)))
    lse = cqsa.log_sum_exp(rows_by_numpy(plain, 3), with_fill, score=SCORE)
    np.testing.assert_allclose(lse, logsumexp(scores[:, ~is_land], axis=1))


def test_a_fill_of_values_masks_and_biases_only_replaces():
    image = FIELD[0]
    rows = cqsa.patches(np.nan_to_num(image), 3)
    flags = ~(image < 0.5)
    with h5py.File("flags.h5", "w") as file:
        file["x"] = np.where(np.isnan(image), -9, flags).astype("i1")
        file["x"].attrs["_FillValue"] = np.int8(-9)
    out = cqsa.attention(
        rows,
        rows,
        cqsa.patches(image, 1, fill=7),
        mask=cqsa.patches("flags.h5:/x", 1, fill=1),
        bias=cqsa.patches(image, 1, fill=-1),
    )
    values, bias = (np.nan_to_num(image, nan=fill).ravel() for fill in (7, -1))
    expected = cqsa.attention(rows, rows, values[:, None], mask=flags.ravel(), bias=bias)
    np.testing.assert_allclose(out, expected[..., 0])


@pytest.mark.parametrize("kind", ["masked", "xarray", "netcdf", "float16", "bfloat16"])
def test_missing_cells_of_each_kind_of_array(kind, caplog):
    field = np.round(FIELD * 4)
    xr.DataArray(field, name="t").to_netcdf(
        "field.nc", encoding={"t": {"dtype": "i2", "_FillValue": -9, "scale_factor": 0.5}}
    )
    with netCDF4.Dataset("field.nc") as file:
        array = {
            "masked": np.ma.masked_invalid(field),
            "xarray": xr.DataArray(field).chunk(3),
            "netcdf": file["t"],
            "float16": field.astype("f2"),
            "bfloat16": field.astype(ml_dtypes.bfloat16),
        }[kind]
        out = smooth(array, fill=1.5)
    tolerance = {"float16": 1e-3, "bfloat16": 1e-2}.get(kind, 1e-5)
    np.testing.assert_allclose(np.asarray(out, "f8"), filled_means(field, 1.5, 3, 2, 1.5), atol=4 * tolerance)
    assert not caplog.messages


@pytest.mark.parametrize("kind", ["masked", "dask", "netcdf"])
@pytest.mark.parametrize("dtype", ["i2", "u4"])
def test_masked_integers_are_missing(kind, dtype, caplog):
    field = np.round(np.abs(FIELD) * 4)
    integers = np.ma.MaskedArray(np.nan_to_num(field).astype(dtype), np.isnan(field))
    with netCDF4.Dataset("field.nc", "w") as file:
        names = [file.createDimension(name, n).name for name, n in zip("zyx", field.shape, strict=True)]
        file.createVariable("t", dtype, names, fill_value=999, chunksizes=(3, 4, 5))[:] = integers
        array = {"masked": integers, "dask": da.from_array(integers, 4, asarray=False), "netcdf": file["t"]}[kind]
        rows = cqsa.patches(array, 3, fill=1.5)
        values = cqsa.patches(array, 1)
        call = {"score": cqsa.gaussian(1.5), "mask": cqsa.grid_window(field.shape, 2)}
        if kind != "masked":
            with pytest.raises(cqsa.ArgumentError, match=r"masked elements.*Make these patches with a fill"):
                cqsa.attention(rows, rows, values, **call)
            values = cqsa.patches(array, 1, fill=0)
        out = cqsa.attention(rows, rows, values, **call, out="out.h5", options=cqsa.Options(durable=True))
        assert cqsa.verify(np.asarray(out), rows, rows, values, **call).passed
    np.testing.assert_allclose(out, filled_means(field, 1.5, 3, 2, 1.5), rtol=1e-9)
    assert not caplog.messages


def test_integers_that_could_be_masked_keep_their_type_without_a_fill():
    integers = np.arange(12, dtype="i2").reshape(3, 4)
    xr.DataArray(integers, name="t").to_netcdf("field.nc", encoding={"t": {"_FillValue": -9, "chunksizes": (2, 2)}})
    with netCDF4.Dataset("field.nc") as file:
        for array in (np.ma.masked_equal(integers, -9), file["t"]):
            values = cqsa.patches(array, 1)
            assert values.dtype == np.int16
            rows = cqsa.patches(array, 1, fill=0)
            out = cqsa.attention(rows, rows, values, mask=cqsa.grid_window(rows.grid, 0))
            np.testing.assert_allclose(out, integers)


@pytest.mark.parametrize("kind", ["view", "float32", "h5py", "netcdf", "zarr", ".npy", ".safetensors", ".zarr"])
def test_missing_cells_in_each_kind_of_out(kind):
    with h5py.File("out.h5", "w") as file, netCDF4.Dataset("out.nc", "w") as netcdf:
        names = [netcdf.createDimension(name, n).name for name, n in zip("zyx", FIELD.shape, strict=True)]
        out = {
            "view": np.empty(FIELD.shape[::-1]).T,
            "float32": np.empty(FIELD.shape, "f4"),
            "h5py": file.create_dataset("x", FIELD.shape, "f8", chunks=(3, 4, 5)),
            "netcdf": netcdf.createVariable("x", "f8", names, fill_value=-999),
            "zarr": zarr.create_array("given.zarr", shape=FIELD.shape, dtype="f8", chunks=(3, 4, 5)),
        }.get(kind, f"new{kind}")
        result = smooth(FIELD, out=out, options=cqsa.Options(chunks=7))
        np.testing.assert_allclose(np.ma.filled(result[...], np.nan), EXPECTED, rtol=1e-6)


@pytest.mark.parametrize("out", [None, "out.h5"])
def test_missing_cells_of_points_that_are_sorted(out):
    image = np.random.default_rng(0).random((160, 200), "f4")
    image[20:50, 30:90] = np.nan
    cells = cqsa.patches(image, 1, fill=0.5)
    arguments = {"score": cqsa.gaussian(0.001), "out": out, "device": "cpu"}
    assert cqsa.plan(cells, cells, cells, **arguments).may_skip
    result = cqsa.attention(cells, cells, cells, **arguments)
    np.testing.assert_allclose(result, image, atol=2e-3)


def test_the_land_in_a_series_of_maps_makes_no_map_missing(caplog):
    maps = cqsa.patches(FIELD, 1, axes=0, fill=0.3)
    out = cqsa.attention(maps, maps, cqsa.patches(FIELD, 1, axes=0), score=cqsa.gaussian(0.01))
    expected = FIELD.copy()
    expected[2] = np.nan  # it has a gap at sea
    np.testing.assert_allclose(out, expected)
    [message] = caplog.messages
    assert "values are lost (49 of 199)" in message


def test_verify_requires_exactly_the_missing_cells():
    rows = cqsa.patches(FIELD, 3, fill=0.3)
    arguments = {"score": SCORE, "mask": cqsa.grid_window(FIELD.shape, 2), "rows": None}
    arrays = rows, rows, cqsa.patches(FIELD, 1)
    assert cqsa.verify(EXPECTED, *arrays, **arguments).passed
    for cell, value in [((1, 4, 5), 0.0), ((0, 0, 5), np.nan)]:
        wrong = EXPECTED.copy()
        wrong[cell] = value
        assert cqsa.verify(wrong, *arrays, **arguments).verdict == "failed"
    scores, indices = cqsa.top_k(rows, rows, 1, score=SCORE)
    indices[1, 4, 5] = 0
    assert cqsa.verify((scores, indices), cqsa.top_k, rows, rows, 1, score=SCORE, rows=None).verdict == "failed"


@pytest.mark.slow
def test_a_fill_keeps_the_kernel_and_takes_little_memory():
    field = np.broadcast_to(np.float32(1), (200, 400, 500))
    plans = []
    for fill in (None, 0):
        rows = cqsa.patches(field, 3, fill=fill)
        arguments = {"score": SCORE, "mask": cqsa.grid_window(field.shape, 2), "out": "out.h5", "device": "cpu"}
        plans.append(cqsa.plan(rows, rows, cqsa.patches(field, 1), **arguments))
        with pytest.raises(cqsa.BudgetError) as refusal:
            cqsa.plan(rows, rows, cqsa.patches(field, 1), memory=1, **arguments)
        plans.append(refusal.value.needed_bytes)
    _, plain_bytes, plan, filled_bytes = plans
    assert plan.problem.reduction.diagonals(plan.problem) is not None
    assert 0.125 <= (filled_bytes - plain_bytes) / field.size < 0.2  # a bit for each cell


def test_the_missing_cells_are_found_once_for_all_lanes(monkeypatch):
    gap_blocks = source.PatchSource.gap_blocks
    counts = []

    def counted_blocks(patches):
        for cells, gaps in gap_blocks(patches):
            counts.append(len(cells))
            yield cells, gaps

    monkeypatch.setattr(source, "BOX_ELEMENTS", 200)
    monkeypatch.setattr(source.PatchSource, "gap_blocks", counted_blocks)
    np.save("field.npy", FIELD)
    np.testing.assert_allclose(smooth("field.npy", options=cqsa.Options(lanes=4)), EXPECTED)
    assert sum(counts) == FIELD.size


@pytest.mark.parametrize("in_file", [False, True])
def test_without_a_fill_the_warning_names_it(in_file, caplog):
    array = stored_with_fill_value(np.random.default_rng(0), FIELD, "field.h5") if in_file else FIELD
    smooth(array, fill=None, mask=cqsa.patches(np.isfinite(FIELD), 1))
    [message] = caplog.messages
    assert "has a missing value in the cell (0, 1, 2)" in message
    assert "patches(..., fill=NUMBER)" in message
    assert "with a mask" not in message


def test_only_nan_beside_the_missing_cells_is_explained(caplog):
    rows = cqsa.patches(FIELD, 3, fill=0.3)
    values = FIELD + 1
    cqsa.attention(rows, rows, cqsa.patches(values, 1), score=lambda squared_distance: -squared_distance)
    assert not caplog.messages
    values[0, 0, 3] = np.nan
    cqsa.attention(rows, rows, cqsa.patches(values, 1), score=SCORE)
    [message] = caplog.messages
    assert "(v: the array has a missing value in the cell (0, 0, 3)). To leave them out, hide their keys" in message


def test_cells_that_overflow_are_refused_and_a_narrower_result_gets_a_warning(caplog):
    image = np.full((5, 6), 65504, "u2")

    def denoise(dtype, **arguments):
        rows = cqsa.patches(image, 3, dtype=dtype)
        return cqsa.attention(rows, rows, cqsa.patches(image, 1, dtype=dtype), score=cqsa.gaussian(99), **arguments)

    image[0, 0] = 65519  # it rounds to the largest number
    assert np.isfinite(denoise("float16")).all()
    image[2, 3] = 65535
    assert np.isfinite(denoise("float32")).all()
    assert not caplog.messages
    words = "such as 65535, which overflow to infinity in float16"
    with pytest.raises(cqsa.ArgumentError, match=words):
        denoise("float16")
    denoise("float32", out=np.empty(image.shape, "f2"))
    [message] = caplog.messages
    assert words in message


def test_cells_that_float64_rounds_too_coarsely_are_refused():
    steps = np.random.default_rng(0).integers(0, 200, (5, 6))
    origin = 1_700_000_000_000_000_000

    def weigh(cells, score):
        rows = cqsa.patches(cells, 3)
        return cqsa.log_sum_exp(rows, rows, score=score)

    for score in (cqsa.gaussian(10), lambda squared_distance: -squared_distance / 200):
        with pytest.raises(cqsa.ArgumentError, match="rounded to multiples of 256"):
            weigh(origin + steps, score)
    for step, bandwidth in ((256, 1e4), (10**9 + 1, 1e11)):  # exact multiples, and a rounding that does not matter
        score = cqsa.gaussian(bandwidth)
        np.testing.assert_allclose(weigh(origin + step * steps, score), weigh(step * steps, score), atol=1e-6)


@pytest.mark.parametrize("fill", [np.nan, -np.inf, 1e6, 10**400, True, "mean", [1.0], np.ones(2), 1j])
def test_a_fill_must_be_a_finite_number(fill):
    with pytest.raises(cqsa.ArgumentError, match=r"fill: .*finite.*typical value"):
        cqsa.patches(FIELD, 3, dtype="float16", fill=fill)


def test_a_fill_may_be_a_mean_and_is_pickled():
    rows = cqsa.patches(FIELD, 1, fill=xr.DataArray(FIELD).chunk().mean())
    expected = np.nan_to_num(FIELD, nan=np.nanmean(FIELD)).reshape(-1, 1)
    np.testing.assert_allclose(pickle.loads(pickle.dumps(rows)), expected)
    assert np.isnan(FIELD).any()
