"""The rows of patches are those that np.pad gives, wherever and however the array is stored."""

import pickle
import tracemalloc
from collections import Counter
from contextlib import ExitStack, closing

import dask.array as da
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from support.cases.box_arrays import FORMS, in_hdf5, max_rank_of
from support.cases.patch_cases import random_patches, rows_by_numpy

import cqsa_arrays as cqsa
from cqsa_arrays.planner import patch_boxes
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage.grids import gather, source
from cqsa_arrays.storage.grids.boxes import boxes_of, largest_box, whole_boxes
from cqsa_arrays.verification.reading.patches import ReferencePatches

ONE = Range(0, 1)


@pytest.mark.parametrize("form", FORMS)
def test_random_patches(tmp_path, monkeypatch, form):
    rng = np.random.default_rng(list(FORMS).index(form))
    reached = Counter()
    for number in range(30):
        case = random_patches(rng, max_rank=max_rank_of(form), max_elements=20_000)
        array = (100 * rng.random(case.shape)).astype(rng.choice(["u2", ">i4", "f2", "f4", "f8"]))
        monkeypatch.setattr(source, "BOX_ELEMENTS", int(rng.choice([20, 300, 1 << 17])))
        monkeypatch.setattr(gather, "MIN_ELEMENTS", int(rng.choice([0, 1 << 30])))
        dtype = rng.choice([None, "float16", "float32"])
        expected = rows_by_numpy(array, **case.arguments).astype(dtype or array.dtype.newbyteorder("="))
        folder = tmp_path / str(number)
        folder.mkdir()
        with ExitStack() as stack:
            rows = cqsa.patches(FORMS[form](rng, folder, array, stack), **case.arguments, dtype=dtype)
            assert (rows.shape, rows.grid, rows.dtype) == (expected.shape, case.grid, expected.dtype)
            np.testing.assert_array_equal(np.asarray(rows), expected, err_msg=str(case))
            start, stop = sorted(rng.choice(len(expected) + 1, 2, replace=False).tolist())
            made = stack.enter_context(closing(rows.source()))
            for reader in (made, ReferencePatches(made, made.dtype)):
                block = np.full((1, 1, stop - start, expected.shape[1]), np.nan)
                reader.read(ONE, ONE, Range(start, stop), block)
                np.testing.assert_array_equal(block[0, 0], expected[start:stop], err_msg=str(case))
        reached["channels"] += bool(case.channels)
        reached["length 1"] += 1 in case.grid
        reached["longer than its axis"] += any(size > 2 * n for size, n in zip(case.size, case.grid, strict=True))
        reached["wraps"] += "wrap" in case.edges
        reached["four axes"] += len(case.shape) >= 4
    assert min(reached.values()) >= 2, reached


@pytest.mark.parametrize("form", FORMS)
def test_random_padded_boxes(tmp_path, monkeypatch, form):
    rng = np.random.default_rng(list(FORMS).index(form))
    for number in range(10):
        case = random_patches(rng, max_rank=max_rank_of(form), max_elements=20_000)
        array = (100 * rng.random(case.shape)).astype(rng.choice(["u2", ">i4", "f2", "f4", "f8"]))
        monkeypatch.setattr(source, "BOX_ELEMENTS", int(rng.choice([20, 1 << 17])))
        dtype = rng.choice(["float16", "float32"])
        box = tuple(Range(*sorted(rng.choice(length + 1, 2, replace=False).tolist())) for length in case.grid)
        all_rows = rows_by_numpy(array, **case.arguments).astype(dtype).reshape(*case.grid, -1)
        expected = all_rows[tuple(axis.slice for axis in box)]
        folder = tmp_path / str(number)
        folder.mkdir()
        with ExitStack() as stack:
            rows = cqsa.patches(FORMS[form](rng, folder, array, stack), **case.arguments, dtype=dtype)
            made = stack.enter_context(closing(rows.source()))
            padded = np.full(made.geometry.padded_shape(expected.shape[:-1]), np.nan, dtype)
            made.read_box(box, padded)
        gathered = np.empty(expected.shape, dtype).reshape(-1, expected.shape[-1])
        gather.gather_patches(padded, case.size, gathered)
        np.testing.assert_array_equal(gathered.reshape(expected.shape), expected, err_msg=str(case))


def test_ranges_of_whole_boxes_hold_each_cell_once_and_add_no_box():
    rng = np.random.default_rng(0)
    for _ in range(300):
        grid = tuple(rng.integers(1, 7, rng.integers(1, 5)).tolist())
        wanted = Range(*sorted(rng.choice(np.prod(grid) + 1, 2, replace=False).tolist()))
        max_cells = int(rng.integers(1, 50))
        parts = list(whole_boxes(wanted, grid, max_cells))
        assert all(0 < len(part) <= max_cells for part in parts)
        boxes = [box for part in parts for box in boxes_of(part, grid, max_cells)]
        assert boxes == list(boxes_of(wanted, grid, max_cells))


def test_boxes_hold_each_cell_once_and_fit_the_largest():
    rng = np.random.default_rng(0)
    for _ in range(300):
        grid = tuple(rng.integers(1, 7, rng.integers(1, 5)).tolist())
        numbers = np.arange(np.prod(grid)).reshape(grid)
        wanted = Range(*sorted(rng.choice(numbers.size + 1, 2, replace=False).tolist()))
        max_cells = int(rng.integers(1, 50))
        boxes = list(boxes_of(wanted, grid, max_cells))
        held = [numbers[tuple(axis.slice for axis in box)] for _, box in boxes]
        assert np.concatenate([box.ravel() for box in held]).tolist() == list(range(wanted.start, wanted.stop))
        assert [box.size for box in held] == [len(part) for part, _ in boxes]
        assert all((np.array(box.shape) <= largest_box(grid, max_cells)).all() for box in held)


def test_a_packed_variable_is_unpacked_and_its_axes_have_names(tmp_path):
    field = np.random.default_rng(0).integers(0, 400, (6, 4, 5)) / 4
    field[2, 1, 3] = np.nan
    path = tmp_path / "field.nc"
    packing = {"dtype": "int16", "scale_factor": 0.25, "_FillValue": -1}
    xr.DataArray(field, dims=("time", "lat", "lon"), name="t").to_netcdf(path, encoding={"t": packing})
    with netCDF4.Dataset(path) as file, xr.open_dataarray(path) as labelled:
        for array in (f"{path}:/t", cqsa.open(path)["t"], file["t"], labelled):
            np.testing.assert_array_equal(cqsa.patches(array, 1, axes="time"), field.reshape(6, -1))
            rows = cqsa.patches(array, (1, 3), axes=["lon", "lat"], edges=("reflect", "wrap"))
            np.testing.assert_array_equal(rows, rows_by_numpy(field, (1, 3), (1, 2), ("reflect", "wrap")))


def test_missing_integers_are_nan(tmp_path):
    with netCDF4.Dataset(tmp_path / "counts.nc", "w") as file:
        file.createDimension("x", 4)
        file.createVariable("n", "i2", "x", fill_value=-1, chunksizes=(2,))[:] = [5, -1, 7, 8]
    np.testing.assert_array_equal(cqsa.patches(f"{tmp_path}/counts.nc:/n", 1), [[5], [np.nan], [7], [8]])


@pytest.mark.parametrize("edges", ["reflect", "wrap"])
def test_unwritten_integers_without_a_fill_attribute_are_nan(tmp_path, edges):
    """Such a variable keeps its integer type, so only its boxes have room for NaN."""
    with netCDF4.Dataset(tmp_path / "counts.nc", "w") as file:
        file.createDimension("x", 8)
        file.createVariable("n", "i2", "x")[:7] = np.arange(7)
    counts = np.append(np.arange(7), np.nan)
    expected = np.lib.stride_tricks.sliding_window_view(np.pad(counts, 1, edges), 3)
    rows = cqsa.patches(f"{tmp_path}/counts.nc:/n", 3, edges=edges)
    np.testing.assert_array_equal(rows[:1], expected[:1])  # if it wraps, this box is joined from two reads
    np.testing.assert_array_equal(rows, expected)
    with closing(rows.source()) as patch_source:
        assert patch_source.missing_cells().count == 1
    assert np.isfinite(cqsa.log_sum_exp(rows[3:4], cqsa.patches(rows.array, 3, edges=edges, fill=0))).all()


def test_an_opened_pattern_keeps_its_shape(tmp_path):
    volume = np.arange(2 * 6 * 3.0).reshape(2, 6, 3)
    for number in range(2):
        np.save(tmp_path / f"part-{number}.npy", volume[:, 3 * number : 3 * number + 3])
    pattern = f"{tmp_path}/part-*.npy"
    assert cqsa.patches(pattern, 1).grid == (4, 3, 3)
    np.testing.assert_array_equal(cqsa.patches(cqsa.open(pattern), 3), rows_by_numpy(volume, 3))


def test_indexing_pickling_lists_and_frames(tmp_path):
    image = np.arange(20.0).reshape(4, 5)
    expected = rows_by_numpy(image, 3)
    rows = pickle.loads(pickle.dumps(cqsa.patches(in_hdf5(tmp_path / "x.h5", image), 3)))
    for key in (-1, np.s_[3:17:4], np.s_[::-1, 4], ([7, 2, 2],), np.s_[5:5]):
        np.testing.assert_array_equal(rows[key], expected[key])
    for array in (image.tolist(), pd.DataFrame(image)):
        np.testing.assert_array_equal(cqsa.patches(array, 3), expected)
    assert repr(rows) == "<Patches (20, 9): patches of 3 x 3 in a grid of 4 x 5>"


@pytest.mark.parametrize("kind", ["hdf5", "pattern", "zarr", "dask"])
def test_all_patches_of_an_array_share_its_decoded_chunks(tmp_path, kind):
    volumes = np.random.default_rng(0).random((2, 12, 20, 30), "f4")
    chunks = (4, 8, 16)
    arrays = []
    for number, volume in enumerate(volumes):
        if kind == "hdf5":
            arrays.append(in_hdf5(tmp_path / f"{number}.h5", volume, chunks=chunks, compression="gzip"))
        elif kind == "pattern":
            for index, part in enumerate(np.split(volume, 3)):
                in_hdf5(tmp_path / f"{number}-{index}.h5", part, chunks=chunks, compression="gzip")
            arrays.append(f"{tmp_path}/{number}-*.h5:/x")
        elif kind == "zarr":
            arrays.append(str(tmp_path / f"{number}.zarr"))
            zarr.create_array(arrays[-1], data=volume, chunks=chunks)
        else:
            arrays.append(da.from_array(volume, chunks))
    cases = [(0, 3), (1, 3), (0, 1), (1, 1)]
    with ExitStack() as stack:
        sources = [stack.enter_context(closing(cqsa.patches(arrays[number], size).source())) for number, size in cases]
        source.share_decoded_chunks(sources)
        for made, (number, size) in zip(sources, cases, strict=True):
            rows = np.empty(made.shape, "f4")
            made.read(ONE, ONE, Range(0, made.shape[2]), rows)
            np.testing.assert_array_equal(rows[0, 0], rows_by_numpy(volumes[number], size))
        assert sum(made.bytes_read for made in sources) == volumes.nbytes


def test_each_chunk_is_decoded_once(tmp_path):
    volume = np.random.default_rng(0).random((12, 40, 50), "f4")
    rows = cqsa.patches(in_hdf5(tmp_path / "x.h5", volume, chunks=(8, 16, 16), compression="gzip"), 3)
    with closing(rows.source()) as made:
        for _ in range(2):
            for tokens in Range(0, volume.size).split(700):
                made.read(ONE, ONE, tokens, np.empty((1, 1, len(tokens), 27), "f4"))
        assert made.bytes_read == volume.nbytes


@pytest.mark.parametrize(
    ("shape", "axes", "size", "chunks"),
    [
        ((40, 300, 300), None, 3, None),
        ((40, 300, 300), None, 3, (16, 64, 64)),
        ((2, 1_000_000), 1, 5, None),
        ((200_000, 3), None, 3, None),
        ((3, 600, 700), (1, 2), 7, None),
    ],
)
@pytest.mark.parametrize("edges", ["reflect", "wrap"])
def test_a_read_takes_no_more_memory_than_it_states(tmp_path, shape, axes, size, chunks, edges):
    array = np.random.default_rng(0).integers(0, 100, shape, "u2")
    rows = cqsa.patches(in_hdf5(tmp_path / "x.h5", array, chunks=chunks), size, axes=axes, edges=edges, dtype="f4")
    block = np.empty((1, 1, 100_000, rows.shape[1]), "f4")
    gather.load_gather_loops()
    with closing(rows.source()) as made:
        tracemalloc.start()
        try:
            made.read(ONE, ONE, Range(0, 100_000), block)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak_bytes <= made.staging_bytes(block.dtype) <= 6 << 20


@pytest.mark.parametrize("shape", [(5, 340, 1024), (3, 3, 4, 9000), (340_000, 3)])
@pytest.mark.parametrize(("stored", "fill"), [("u1", None), ("f4", None), ("f4", 1.0), ("f8", None)])
def test_a_large_padded_box_takes_no_more_memory_than_is_stated(tmp_path, shape, stored, fill):
    rows = cqsa.patches(in_hdf5(tmp_path / "x.h5", np.ones(shape, stored)), 3, dtype="f4", fill=fill)
    with closing(rows.source()) as made:
        max_cells = patch_boxes.box_cells(made.geometry, 4, len(rows), patch_boxes.MAX_BOX_BYTES)
        _, box = next(boxes_of(Range(0, len(rows)), shape, max_cells))
        padded = np.empty(made.geometry.padded_shape(tuple(map(len, box))), "f4")
        tracemalloc.start()
        try:
            made.read_box(box, padded)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak_bytes <= made.staging_bytes(padded.dtype)


@pytest.mark.parametrize(
    ("array", "arguments", "message"),
    [
        (np.ones((4, 5)), {"size": 2}, "size: .*odd"),
        (np.ones((4, 5)), {"size": 1.5}, "size"),
        (np.ones((4, 5, 3)), {"size": (3, 3)}, "size: .*each of the 3 axes.*axes="),
        (np.ones((4, 5)), {"size": 301}, "size: each patch would have 90601 elements, but the limit is 32768"),
        (np.ones((2, 180, 360)), {"size": 1, "axes": 0}, "axes: .*180 x 360 channels.*coarsen"),
        (np.ones((4, 5)), {"size": 3, "axes": 2}, "axes: .*2 dimensions"),
        (np.ones((4, 5)), {"size": 3, "axes": (1, -1)}, "axes: .*no axis twice"),
        (np.ones((4, 5)), {"size": 3, "axes": ()}, "axes: .*at least one"),
        (np.ones((4, 5)), {"size": 3, "axes": "time"}, "axes: .*no names"),
        (xr.DataArray(np.ones((4, 5)), dims=("y", "x")), {"size": 3, "axes": "time"}, "axes: .*one of y, x"),
        (np.ones((4, 5)), {"size": 3, "edges": "clip"}, "edges: .*reflect, wrap"),
        (np.ones((4, 5)), {"size": 3, "dtype": "int32"}, "dtype"),
        (np.ones((4, 0)), {"size": 3}, "array: .*no axis of length 0"),
        (np.ones((4, 5), complex), {"size": 3}, "array: .*complex"),
        (3.0, {"size": 3}, "array"),
    ],
)
def test_mistakes(array, arguments, message):
    with pytest.raises(cqsa.ArgumentError, match=message):
        cqsa.patches(array, **arguments)
