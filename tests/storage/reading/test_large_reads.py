"""Many short sequences are read together, and in the chunks that their library knows, if the budget has room."""

import logging
import tracemalloc
from collections import Counter
from contextlib import ExitStack, closing

import dask.array
import h5py
import netCDF4
import numpy as np
import pytest
import scipy.sparse
import xarray
import zarr
from support.cases.dense import assert_close, dense
from support.cases.storage_files import normal, read

import cqsa_arrays as cqsa
from cqsa_arrays.calls.inputs import large_reads
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import Layout, describe_argument, full_hash, sampled_hash
from cqsa_arrays.storage.base.chunk_grid import JOINED_BYTES, ChunkGrid
from cqsa_arrays.storage.h5.chunked import Hdf5Input
from cqsa_arrays.storage.libraries.sliced import SlicedInput
from cqsa_arrays.storage.metadata.encoding import Encoding
from cqsa_arrays.storage.parts.sources import PlacedSource
from cqsa_arrays.storage.sources.converted import converted

SHORT = np.round(normal((300, 4, 16, 32)) * 8) / 8  # 1,200 sequences of 2 KiB, which int16 holds exactly
DIMS = ("entry", "head", "token", "feature")
ONE_THREAD = cqsa.Options(threads=1)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def count_calls(monkeypatch, counts, owner, name):
    original = getattr(owner, name)

    def counted(*arguments, **keywords):
        counts[name] += 1
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, name, counted)


@pytest.fixture
def calls(monkeypatch):
    """Counts the slices of libraries, the reads through HDF5, and the boxes that are gathered or decoded."""
    counts = Counter()
    count_calls(monkeypatch, counts, SlicedInput, "_checked_slice")
    count_calls(monkeypatch, counts, Hdf5Input, "_read_slab")
    count_calls(monkeypatch, counts, PlacedSource, "_gather")
    count_calls(monkeypatch, counts, Encoding, "decode")
    return counts


def netcdf(x, **encoding):
    xarray.Dataset({"x": (DIMS, x)}).to_netcdf("x.nc", engine="netcdf4", encoding={"x": encoding})
    return "x.nc"


def variable(x, stack, **encoding):
    return stack.enter_context(netCDF4.Dataset(netcdf(x, **encoding)))["x"]


def hdf5(x, path="x.h5", attributes=(), **settings):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=x, **settings).attrs.update(attributes)
    return path


def lazy_zarr(x, chunks, dims=DIMS):
    xarray.Dataset({"x": (dims, x)}).to_zarr("x.zarr", consolidated=False, encoding={"x": {"chunks": chunks}})
    return xarray.open_zarr("x.zarr", consolidated=False, chunks=None)["x"]


def pytables(x, stack, chunks=(8, 4, 2, 32), mode="r"):
    tables = pytest.importorskip("tables")
    with tables.open_file("x.h5", "w") as file:
        file.create_carray("/", "x", obj=x, chunkshape=chunks, filters=tables.Filters(1))
    return stack.enter_context(tables.open_file("x.h5", mode)).root.x


def in_parts(x, stack):
    for number, part in enumerate(np.split(x, [10], axis=2)):
        hdf5(part, f"part{number}.h5", chunks=(1, 1, 6, 32), compression="lzf")
    return "part*.h5:/x"


def virtual(x, stack):
    layout = h5py.VirtualLayout(x.shape, x.dtype)
    for head in range(x.shape[1]):
        layout[:, head] = h5py.VirtualSource(hdf5(x[:, head], f"head{head}.h5"), "x", x[:, head].shape)
    with h5py.File("x.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    return "x.h5:/x"


def packed(x, stack):
    return netcdf(x, dtype="i2", scale_factor=np.float32(0.125), _FillValue=-999) + ":/x"


def unsigned(x, stack):
    attributes = {"_Unsigned": "true", "scale_factor": np.float32(0.125), "add_offset": np.float32(-16)}
    return hdf5((x * 8 + 128).astype("u1").view("i1"), attributes=attributes) + ":/x"


SOURCES = {
    "netCDF4": variable,
    "netCDF4 in records": lambda x, stack: variable(x, stack, chunksizes=(1, 4, 16, 32)),
    "xarray": lambda x, stack: stack.enter_context(xarray.open_dataset(netcdf(x)))["x"],
    "xarray selection": lambda x, stack: lazy_zarr(np.stack([x, x]), (2, 50, 4, 16, 32), ("run", *DIMS))[1],
    "xarray transposed": lambda x, stack: lazy_zarr(x.T, (32, 16, 4, 50), DIMS[::-1]).transpose(),
    "dask": lambda x, stack: dask.array.from_array(x, chunks=(1, 4, 16, 32)) + 0,
    "PyTables": pytables,
    "h5py for writing": lambda x, stack: stack.enter_context(h5py.File(hdf5(x), "r+"))["x"],
    "lzf": lambda x, stack: hdf5(x, chunks=(1, 1, 16, 32), compression="lzf") + ":/x",
    "parts": in_parts,
    "virtual": virtual,
    "packed": packed,
    "unsigned": unsigned,
}
# The smallest budgets of version 0.10.0 for ``attend``.
SMALLEST_BYTES = {
    "netCDF4": 4_010_640,
    "netCDF4 in records": 1_990_288,
    "xarray": 4_010_640,
    "xarray selection": 4_010_640,
    "xarray transposed": 2_956_944,
    "dask": 1_990_288,
    "PyTables": 4_010_640,
    "h5py for writing": 4_007_568,
    "lzf": 4_474_512,
    "parts": 3_420_048,
    "virtual": 3_006_096,
    "packed": 861_328,
    "unsigned": 863_888,
}


def attend(x, memory, **keywords):
    keywords.setdefault("out", np.empty_like(SHORT))
    keywords.setdefault("options", ONE_THREAD)
    return cqsa.attention(x, x, x, causal=True, device="cpu", memory=memory, **keywords)


def opened(array):
    return closing(describe_argument(cqsa.open(array) if isinstance(array, str) else array, "q").tokens())


def smallest_bytes(x, **keywords):
    with pytest.raises(cqsa.BudgetError) as caught:
        attend(x, 1, **keywords)
    return caught.value.needed_bytes


@pytest.mark.parametrize("kind", SOURCES)
def test_a_call_reads_many_short_sequences_at_a_time(kind, stack, calls):
    x = SOURCES[kind](SHORT, stack)
    assert np.allclose(attend(x, "32MiB"), attend(SHORT, None), atol=1e-5)
    sample_reads = 2 * 64 if kind.startswith(("netCDF4", "h5py")) else 0
    assert 0 < max(calls.values()) <= sample_reads + 100


@pytest.mark.slow
@pytest.mark.parametrize("kind", SOURCES)
def test_the_smallest_budget_of_0_10_0_is_enough(kind, stack):
    x = SOURCES[kind](SHORT, stack)
    assert smallest_bytes(x) <= SMALLEST_BYTES[kind]
    assert np.allclose(attend(x, SMALLEST_BYTES[kind]), attend(SHORT, None), atol=1e-5)


@pytest.mark.parametrize("kind", SOURCES)
def test_large_reads_stay_within_the_memory_that_plans_count(kind, stack):
    with opened(SOURCES[kind](SHORT, stack)) as source:
        source.use_large_reads(has_room=True)
        out = read(source)
        tracemalloc.start()
        try:
            source.read(*(Range(0, length) for length in SHORT.shape[:3]), out)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert np.array_equal(out, SHORT)
        assert peak_bytes <= source.staging_bytes(out.dtype) + source.held_bytes + (64 << 10)  # and Python's objects


@pytest.mark.parametrize("kind", ["netCDF4", "xarray selection", "PyTables", "h5py for writing", "lzf"])
def test_hashes_are_those_of_the_elements_and_take_few_reads(kind, stack, calls):
    in_memory = describe_argument(SHORT, "q").tokens()
    with opened(SOURCES[kind](SHORT, stack)) as source:
        source.use_large_reads(has_room=True)
        assert full_hash(source) == full_hash(in_memory)
        assert 0 < max(calls.values()) <= 20
        assert sampled_hash(source) == sampled_hash(in_memory)


def test_an_array_that_is_q_k_and_v_is_sampled_once_for_an_output(stack, calls):
    attend(SOURCES["xarray"](SHORT, stack), "32MiB", out="out.h5")
    assert 64 <= calls["_checked_slice"] < 2 * 64


def test_samples_of_chunks_without_filters_read_nothing_between_them():
    with opened(hdf5(SHORT, chunks=(100, 2, 4, 8)) + ":/x") as source:
        assert sampled_hash(source) == sampled_hash(describe_argument(SHORT, "q").tokens())
        assert source.bytes_read <= 64 * SHORT[0, 0].nbytes


def test_narrowing_reads_many_sequences_at_a_time(stack, calls):
    with opened(SOURCES["netCDF4"](SHORT.astype("f8"), stack)) as source:
        narrow = converted(source, np.dtype("f4"), "bias")
        narrow.use_large_reads(has_room=True)
        assert np.array_equal(read(narrow), SHORT)
    assert calls["_checked_slice"] <= 12


@pytest.mark.slow
@pytest.mark.parametrize("has_room_at_first", [False, True])
def test_a_job_resumes_with_large_reads_only_if_its_blocks_leave_room(
    has_room_at_first, stack, calls, monkeypatch, caplog
):
    x = SOURCES["xarray"](SHORT, stack)
    durable = {"out": "out.h5", "options": cqsa.Options(threads=1, durable=True)}
    memory = smallest_bytes(x, **durable) + 3 * JOINED_BYTES
    with monkeypatch.context() as patch:
        if not has_room_at_first:  # as in 0.10.0
            patch.setattr(large_reads, "_suits_unfinished_job", lambda *arguments: False)
        with pytest.raises(cqsa.JobStopped):
            attend(x, memory, out="out.h5", options=cqsa.Options(threads=1, durable=True, max_time=1e-6))
    calls.clear()
    with caplog.at_level(logging.WARNING, "cqsa_arrays"):
        result = attend(x, memory, **durable)
    assert not caplog.records
    assert np.allclose(result[...], attend(SHORT, None), atol=1e-5)
    assert (calls["_checked_slice"] < 1200) == has_room_at_first


def test_joined_boxes_have_whole_chunks_and_each_token_once():
    rng = np.random.default_rng(0)
    joined_count = 0
    for _ in range(300):
        shape = tuple(int(rng.integers(1, most)) for most in (60, 9, 3000, 40))
        chunk = tuple(int(rng.integers(1, length + 2)) for length in shape) if rng.random() < 0.6 else None
        plain = ChunkGrid(shape, chunk, 4, token_major=rng.random() < 0.3)
        grid = plain.joined(int(rng.integers(50)) if rng.random() < 0.3 else None)
        joined_count += grid.box != plain.box
        assert 4 * np.prod(grid.box) <= grid.box_bytes <= max(plain.box_bytes, JOINED_BYTES)
        assert all(box % cell == 0 or box == end for box, cell, end in zip(grid.box, grid.cell, shape, strict=True))
        block = [Range(*sorted(map(int, rng.choice(length + 1, 2, replace=False)))) for length in shape[:3]]
        counts = np.zeros(tuple(map(len, block)), int)
        for _, target in grid.targets(*block, counts):
            target += 1
        assert (counts == 1).all()
    assert joined_count > 100


# ---- Chunks that only a large budget uses


@pytest.fixture
def decodes(monkeypatch):
    """Counts how often each chunk of Zarr is decoded."""
    counts = Counter()
    get = zarr.storage.LocalStore.get

    async def counted_get(store, key, *arguments, **keywords):
        counts[key] += "c/" in key
        return await get(store, key, *arguments, **keywords)

    monkeypatch.setattr(zarr.storage.LocalStore, "get", counted_get)
    return counts


LONG = normal((8, 6000, 16))
WINDOW = {"mask": cqsa.window(8, 0), "device": "cpu", "options": ONE_THREAD}
LAZY_FORMS = {
    "selection": lambda: lazy_zarr(LONG[None], (1, 8, 500, 16))[0],
    "transposition": lambda: lazy_zarr(LONG.T, (2, 500, 8), DIMS[:0:-1]).transpose(),
    "both": lambda: lazy_zarr(LONG.T[None], (1, 16, 500, 8), ("run", *DIMS[:0:-1]))[0].transpose(),
}


@pytest.mark.parametrize("form", LAZY_FORMS)
def test_chunks_of_xarray_are_decoded_once_after_a_selection_or_transposition(form, decodes):
    x = LAZY_FORMS[form]()
    decodes.clear()
    result = cqsa.attention(x, x, x, memory="16MiB", **WINDOW)
    assert np.allclose(result, cqsa.attention(LONG, LONG, LONG, **WINDOW), atol=1e-5)
    assert 0 < max(decodes.values()) <= 2


def test_selected_chunks_that_span_all_tokens_are_decoded_once(decodes):
    values = normal((1, 80_000, 16))
    x = lazy_zarr(values, (1, 80_000, 1), DIMS[1:])[0]
    decodes.clear()
    result = cqsa.attention(x, x, x, memory="16MiB", out=np.empty_like(values[0]), **WINDOW)
    assert np.allclose(result, cqsa.attention(values, values, values, **WINDOW)[0], atol=1e-5)
    assert max(decodes.values()) == 1


def test_chunks_of_pytables_are_read_once(stack, monkeypatch):
    x = pytables(LONG, stack, chunks=(8, 500, 16))
    counts = np.zeros(12, int)
    get = type(x).__getitem__

    def counted(array, key):
        counts[key[1].start // 500 : (key[1].stop - 1) // 500 + 1] += 1
        return get(array, key)

    monkeypatch.setattr(type(x), "__getitem__", counted)
    result = cqsa.attention(x, x, x, memory="16MiB", **WINDOW)
    assert np.allclose(result, cqsa.attention(LONG, LONG, LONG, **WINDOW), atol=1e-5)
    assert counts[1:].max() <= 2  # the first element is also read to trace the array


def test_no_budget_gives_the_room_of_the_blocks_to_large_reads():
    x = lazy_zarr(normal((1, 8192, 16)), (1, 8192, 16), DIMS[1:])[0]
    call = {"out": "out.npy", "device": "cpu", "options": ONE_THREAD}
    plans = [cqsa.plan(x, x, x, memory=memory, **call) for memory in range(5 << 20, 10 << 20, 1 << 16)]
    assert {"in chunks of" in plan.problem.q.description for plan in plans} == {False, True}
    seconds = np.array([plan.chosen.estimated_s for plan in plans])
    assert (seconds <= 2 * np.minimum.accumulate(seconds)).all()


def test_compare_decodes_the_chunks_of_a_selection_once(decodes):
    values = normal((1, 300_000, 8))
    x = lazy_zarr(values, (1, 300_000, 1), DIMS[1:])[0]
    decodes.clear()
    assert cqsa.compare(x, values[0]).passed
    assert max(decodes.values()) <= 2  # its first element also tells the type


@pytest.mark.parametrize(("mode", "is_tall"), [("r", True), ("a", False)])
def test_samples_of_a_writable_array_of_pytables_never_come_from_the_cache(mode, is_tall, stack):
    with opened(pytables(np.zeros((80_000, 16), "f4"), stack, (80_000, 1), mode)) as source:
        source.use_large_reads(has_room=True)
        assert source.is_tall == is_tall


def test_arrays_of_pytables_with_vectors_or_matrices_have_chunks_of_all_axes():
    tables = pytest.importorskip("tables")
    rng = np.random.default_rng(0)
    reached = set()
    with tables.open_file("x.h5", "w") as file:
        for case in range(24):
            x = normal(tuple(rng.integers(2, 9, rng.integers(2, 5)).tolist()), seed=case)
            rank = int(rng.integers(1, x.ndim))
            chunks = tuple(int(rng.integers(1, length + 1)) for length in x.shape[:rank])
            atom = tables.Float32Atom(shape=x.shape[rank:])
            file.create_carray("/", f"x{case}", atom, x.shape[:rank], chunkshape=chunks)[...] = x
            array = file.root[f"x{case}"]
            with opened(array) as source:
                source.use_large_reads(has_room=True)
                assert source.chunks == (*chunks, *x.shape[rank:])
            assert_close(cqsa.attention(array, array, array, device="cpu"), dense(x, x, x))
            assert cqsa.compare(array, x, tolerance=0).passed
            assert np.array_equal(cqsa.patches(array, 1, axes=0), x.reshape(len(x), -1))
            reached.add((rank, x.ndim))
    assert len(reached) == 6


@pytest.mark.parametrize("engine", ["netcdf4", "zarr"])
def test_lazy_selections_and_transpositions_have_the_values_of_xarray(engine, stack):
    rng = np.random.default_rng(0)
    values = normal((5, 4, 9, 6))
    values[rng.random(values.shape) < 0.1] = np.nan
    if engine == "zarr":
        whole = lazy_zarr(values, (2, 3, 4, 5))
    else:
        path = netcdf(values, chunksizes=(2, 3, 4, 5), dtype="i2", scale_factor=np.float32(0.01), _FillValue=-999)
        whole = stack.enter_context(xarray.open_dataset(path, cache=False))["x"]
    keys = [slice(None), slice(1, None), slice(None, None, -1), slice(0, 4, 2), slice(2, 3), [3, 0, 1], [1, 1], 2]
    for _ in range(40):
        x = whole.isel({name: keys[rng.integers(len(keys) - (name in DIMS[2:]))] for name in DIMS})
        x = x.transpose(*rng.permutation(x.dims))
        if rng.random() < 0.2:
            x = x[::-1]
        with opened(x) as source:
            for has_room in (False, True):
                source.use_large_reads(has_room=has_room)
                assert np.array_equal(read(source).reshape(x.shape), x.copy(deep=False).values, equal_nan=True)


# ---- Sparse matrices


@pytest.mark.parametrize("dtype", ["f4", "i2"])
def test_a_matrix_of_compressed_columns_is_converted_once_and_never_sliced(dtype, monkeypatch):
    dense = np.round(normal((3000, 8)) * 0.6).astype(dtype)
    x = scipy.sparse.csc_matrix(dense)
    used = Counter()
    count_calls(monkeypatch, used, type(x), "tocsr")
    count_calls(monkeypatch, used, type(x), "__getitem__")
    assert np.allclose(cqsa.attention(x, x, x, **WINDOW), cqsa.attention(dense, dense, dense, **WINDOW), atol=1e-5)
    assert used == {"tocsr": 1}


def test_compare_converts_compressed_columns_once(monkeypatch):
    dense = np.round(normal((100_000, 32)) * 0.3)
    x = scipy.sparse.csc_matrix(dense)
    used = Counter()
    count_calls(monkeypatch, used, type(x), "tocsr")
    assert cqsa.compare(x, dense).passed
    assert used["tocsr"] <= 2


def test_compressed_columns_that_are_the_tokens_are_not_converted():
    dense = np.round(normal((30, 20)))
    x = scipy.sparse.csc_matrix(dense)
    with closing(describe_argument(x, "bias").tokens(Layout("dn"))) as source:
        assert np.array_equal(read(source)[0, 0], dense.T)
        assert source._array is x
