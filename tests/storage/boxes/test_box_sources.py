"""Boxes have the right elements, and cost one pass over their array, however it is stored."""

import gzip
import math
import shutil
import tracemalloc
from collections import Counter
from contextlib import ExitStack, closing
from types import SimpleNamespace

import h5py
import numpy as np
import pytest
import xarray as xr
from support.cases.box_arrays import FORMS, Lazy, in_hdf5, max_rank_of, random_box, random_chunks, random_shape
from support.cases.patch_cases import nonlocal_means
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.base import tiles
from cqsa_arrays.storage.base.rawfile import RawFile
from cqsa_arrays.storage.base.tiles import key_of, shape_of
from cqsa_arrays.storage.boxes import copied, sliced
from cqsa_arrays.storage.boxes.records import recorded_layout, recorded_shape
from cqsa_arrays.storage.integrity.content import full_hash, sampled_hash, spread_hash
from cqsa_arrays.storage.parts import boxes as parts
from cqsa_arrays.storage.reading import strided_boxes as strided
from cqsa_arrays.storage.sources import chunk_cache
from cqsa_arrays.system.errors import StorageError


def shrink(monkeypatch, rng):
    """Give small arrays many tiles, bands and pages."""
    size_bytes = int(rng.choice([16, 200, 3000]))
    monkeypatch.setitem(tiles.tile_shape.__kwdefaults__, "max_bytes", size_bytes)
    monkeypatch.setattr(tiles, "WIDE_TILE_BYTES", 2 * size_bytes)
    for module in (tiles, copied, parts, sliced):
        monkeypatch.setattr(module, "MIN_TILE_BYTES", max(96, size_bytes) if module is parts else size_bytes)
    monkeypatch.setattr(copied, "MIN_RUN_ELEMENTS", int(rng.choice([1, 30, 1000])))
    monkeypatch.setattr(strided, "STAGE_BYTES", int(rng.choice([64, 1 << 18])))
    monkeypatch.setattr(strided, "MAX_GAP_BYTES", int(rng.choice([0, 1 << 15])))


def cells_of(array):
    return closing(cqsa.patches(array, 1).open_cells())


def denoise(array, **keywords):
    rows = cqsa.patches(array, 3)
    near = cqsa.grid_window(rows.grid, 1)
    return cqsa.attention(rows, rows, cqsa.patches(array, 1), score=cqsa.gaussian(2), mask=near, **keywords)


@pytest.mark.parametrize("form", FORMS)
def test_random_boxes_and_hashes(tmp_path, monkeypatch, form):
    """The hashes are those of the same array as tokens, which the records of 0.7.0 have."""
    rng = np.random.default_rng(list(FORMS).index(form))
    for number in range(10):
        shape = random_shape(rng, 1 + number % max_rank_of(form), 1500)
        array = rng.integers(0, 1000, shape).astype(rng.choice(["u2", "f4", "f8"]))
        shrink(monkeypatch, rng)
        folder = tmp_path / str(number)
        folder.mkdir()
        with ExitStack() as stack, cells_of(FORMS[form](rng, folder, array, stack)) as cells:
            for source in (cells, cells.with_map(), cells, cells):
                box = random_box(rng, shape)
                np.testing.assert_array_equal(source.read(box), array[key_of(box)], strict=True)
            tokens = describe_argument(array.reshape(recorded_shape(shape)), "array").tokens(recorded_layout(shape))
            for hash_of in (sampled_hash, spread_hash, full_hash):
                assert hash_of(cells) == hash_of(cells.innermost) == hash_of(tokens), (shape, hash_of)


@pytest.mark.parametrize("shape", [(3, 40, 5, 4), (2, 2, 40, 3, 2), (2, 17_000), (5000,)])
def test_hashes_of_arrays_that_are_not_sampled_whole(tmp_path, shape):
    rng = np.random.default_rng(0)
    array = rng.random(shape, "f4")
    tokens = describe_argument(array.reshape(recorded_shape(shape)), "array").tokens(recorded_layout(shape))
    with cells_of(in_hdf5(tmp_path / "x.h5", array, chunks=(*shape[:-1], shape[-1] // 2))) as cells:
        for hash_of in (sampled_hash, spread_hash, full_hash):
            assert hash_of(cells.innermost) == hash_of(tokens)


def test_the_copy_reads_each_chunk_once(monkeypatch):
    rng = np.random.default_rng(0)
    reached = Counter()
    for _ in range(150):
        shape = random_shape(rng, rng.integers(1, 6), 2000)
        array = rng.random(shape, "f4")
        lazy = Lazy(array, random_chunks(rng, shape))
        shrink(monkeypatch, rng)
        with cells_of(lazy) as cells:
            for box in [*(random_box(rng, shape) for _ in range(3)), tiles.whole(shape)]:
                np.testing.assert_array_equal(cells.read(box), array[key_of(box)])
            division = copied.Division.of(shape, cells.tile, 4)
        assert (lazy.reads == 1).all()
        assert all(axis.start % step == 0 for key in lazy.keys for axis, step in zip(key, lazy.chunks, strict=True))
        reached["several bands"] += division.band != shape
        reached["sorted pages"] += division.tile != division.band != division.page
        reached["five axes"] += len(shape) == 5
    assert min(reached.values()) >= 10, reached


@pytest.mark.parametrize("room", ["two bands", "none", "full disk"])
def test_the_copy_without_room_for_the_array(monkeypatch, room):
    array = np.random.default_rng(0).random((8, 128, 128))
    lazy = Lazy(array, (1, 128, 64))
    monkeypatch.setattr(tiles, "WIDE_TILE_BYTES", 1)
    writes = []
    write_from = RawFile.write_from

    def write(file, elements, position):
        writes.append(position + elements.nbytes)
        if room == "full disk" and len(writes) > 4:
            raise StorageError("No space left on device")
        write_from(file, elements, position)

    monkeypatch.setattr(RawFile, "write_from", write)
    free_bytes = {"two bands": 4 * array[0].nbytes, "none": 1000, "full disk": 1 << 30}[room]
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=free_bytes))
    with cells_of(lazy) as cells:
        for plane in (0, 1, 0, 2, 3, 2, 0):
            box = tiles.moved(tiles.whole((1, 128, 128)), (-plane, 0, 0))
            np.testing.assert_array_equal(cells.read(box), array[key_of(box)])
    assert max(writes, default=0) <= free_bytes / 2
    assert lazy.reads[:4, 0, 0].tolist() == {"two bands": [2, 1, 1, 1], "none": [3, 1, 2, 1]}.get(room, [3, 2, 2, 1])


def smallest_budget(path, shape, chunks):
    with h5py.File(path, "w") as file:  # nothing is written: a plan reads no elements
        file.create_dataset("x", shape, "f4", chunks=chunks, compression="gzip")
    rows = cqsa.patches(f"{path}:/x", 1)
    near = cqsa.grid_window(shape, 0)
    with pytest.raises(cqsa.BudgetError, match="has chunks of") as refusal:
        cqsa.plan(rows, rows, rows, mask=near, memory="1MiB", out=path.with_name("out.h5"), device="cpu")
    return refusal.value.needed_bytes


@pytest.mark.slow
def test_the_smallest_budget_does_not_depend_on_the_axis_that_chunks_divide(tmp_path):
    shape = (128, 128, 128, 128)
    budgets = [
        smallest_budget(tmp_path / f"{axis}.h5", shape, (*shape[:axis], 1, *shape[axis + 1 :])) for axis in range(4)
    ]
    assert max(budgets) <= 1.05 * min(budgets)
    assert max(budgets) <= 10 * 128**3 * 4


@pytest.mark.parametrize("axis", range(4))
def test_reads_and_hashes_take_the_memory_that_is_stated(tmp_path, axis):
    array = np.random.default_rng(0).integers(0, 9, (44, 44, 44, 44)).astype("f4")  # 14 MiB
    chunks = (*array.shape[:axis], 1, *array.shape[axis + 1 :])
    box = tiles.whole((3, 3, 44, 44))
    with cells_of(in_hdf5(tmp_path / "x.h5", array, chunks=chunks, compression=1)) as cells:
        stated_bytes = cells.staging_bytes(math.prod(shape_of(box)))
        tracemalloc.start()
        try:
            elements = cells.read(box)
            sampled_hash(cells.innermost)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    np.testing.assert_array_equal(elements, array[key_of(box)])
    assert peak_bytes - elements.nbytes <= stated_bytes <= 3 << 20


@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize(("out", "durable"), [(None, False), ("out.h5", False), ("out.h5", True)])
def test_a_call_reads_a_lazy_array_in_one_slice(tmp_path, order, out, durable):
    array = np.random.default_rng(0).random((9, 8, 7, 2))
    lazy = Lazy(np.asarray(array, order=order))
    result = denoise(lazy, out=out and tmp_path / out, options=cqsa.Options(durable=durable, check_inputs="full"))
    np.testing.assert_allclose(result, nonlocal_means(array, 3, 1, 2))
    assert [lazy.reads[key].shape for key in lazy.keys] == [(2, 2, 2, 2), array.shape]


def test_a_lazy_mask_is_read_once():
    array = np.random.default_rng(0).random((6, 7, 8))
    lazy = Lazy(array > 0.3)
    rows = cqsa.patches(array, 3)
    results = [
        cqsa.log_sum_exp(rows, rows, mask=cqsa.grid_window(rows.grid, 1) & cqsa.patches(shown, 1))
        for shown in (lazy, array > 0.3)
    ]
    np.testing.assert_array_equal(*results)
    assert (lazy.reads[2:] == 1).all()


@pytest.mark.parametrize("fastest_first", [(2, 1, 0), (0, 1, 2), (1, 0, 2)])
def test_a_lazy_array_over_the_budget_is_sliced_in_its_own_order(fastest_first):
    stored = np.random.default_rng(0).random((128, 128, 128))  # 16 MiB
    array = stored.transpose(np.argsort(fastest_first[::-1]))
    lazy = Lazy(array)
    with cells_of(lazy) as cells:
        tracemalloc.start()
        try:
            cells.copy.fill(cells.original, 12 << 20, lambda: None)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        np.testing.assert_array_equal(cells.read(tiles.whole(array.shape)), array)
    assert peak_bytes <= 12 << 20
    slab = tuple(32 if axis == fastest_first[-1] else 128 for axis in range(3))
    assert [array[key].shape for key in lazy.keys[1:]] == [slab] * 4


def test_a_compressed_nifti_is_unpacked_once(tmp_path, monkeypatch):
    nibabel = pytest.importorskip("nibabel")
    scan = np.random.default_rng(0).normal(size=(12, 11, 6, 3)).astype("f4")
    nibabel.save(nibabel.Nifti1Image(scan, np.eye(4)), tmp_path / "scan.nii.gz")
    proxy = nibabel.load(tmp_path / "scan.nii.gz").dataobj
    opened = []
    init = gzip.GzipFile.__init__
    monkeypatch.setattr(gzip.GzipFile, "__init__", lambda *given, **named: opened.append(init(*given, **named)))
    np.testing.assert_array_equal(denoise(proxy), denoise(scan))
    assert len(opened) == 2  # once for a corner


def peak_of_lazy_call(folder):
    import nibabel

    denoise(np.ones((9, 9, 9)), out=folder / "warm-up.h5", options=cqsa.Options(overwrite=True))
    proxy = nibabel.load(folder / "scan.nii").dataobj
    return added_by(denoise, proxy, memory="60MiB", out=folder / "out.h5", device="cpu")


@pytest.mark.slow
def test_large_slices_and_the_run_each_fit_the_budget(tmp_path):
    nibabel = pytest.importorskip("nibabel")
    scan = np.random.default_rng(0).normal(size=(96, 96, 480))  # 34 MiB, from scaled integers
    nibabel.save(nibabel.Nifti1Image(scan, np.eye(4), dtype="int16"), tmp_path / "scan.nii")
    cache_kernels()
    denoise(np.ones((9, 9, 9)))
    assert in_fresh_process(peak_of_lazy_call, tmp_path, steady_heap=False) <= 60 << 20


def test_a_variable_that_xarray_has_opened_is_read_once(tmp_path):
    field = xr.DataArray(np.random.default_rng(0).random((6, 9, 8, 5)), name="t")
    field.to_netcdf(tmp_path / "field.nc")
    with xr.open_dataarray(tmp_path / "field.nc") as opened, closing(cqsa.patches(opened, 3).source()) as source:
        for _ in range(2):
            source.read_rows(tiles.whole((field.size,))[0], np.empty(source.shape[2:]))
        assert source.bytes_read == field.nbytes


@pytest.mark.parametrize("kind", ["numpy", "lazy", "h5py"])
@pytest.mark.parametrize("shape", [(4, 8), (8, 4), (3, 6), (24,)])
def test_an_array_that_has_changed_its_shape_is_refused(tmp_path, kind, shape):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        array = {
            "numpy": np.ones((4, 6)),
            "lazy": Lazy(np.ones((4, 6))),
            "h5py": file.create_dataset("x", data=np.ones((4, 6)), maxshape=(None, None)),
        }[kind]
        rows = cqsa.patches(array, 3)
        if kind == "numpy":
            array.resize(shape, refcheck=False)
        elif kind == "lazy":
            array.__init__(np.ones(shape))
        else:
            array.resize((*shape, 1)[:2])
        for use in (np.asarray, lambda rows: cqsa.log_sum_exp(rows, rows)):
            with pytest.raises(
                cqsa.ArgumentError,
                match=r"its shape has changed from 4 x 6 to.*since its patches were made.*Call cqsa.patches again",
            ):
                use(rows)


def test_threads_decode_the_chunks_of_a_grid_with_a_small_budget(tmp_path, monkeypatch):
    array = np.random.default_rng(0).random((16, 16, 64), "f4")
    name = in_hdf5(tmp_path / "x.h5", array, chunks=(16, 16, 16), compression=1)
    threads = []
    workers = chunk_cache.reusable_workers
    monkeypatch.setattr(
        chunk_cache, "reusable_workers", lambda count, job: threads.append(count) or workers(count, job)
    )
    result = denoise(name, memory="128MiB", device="cpu", options=cqsa.Options(threads=2))
    np.testing.assert_allclose(result, denoise(array, device="cpu"), atol=1e-5)
    assert set(threads) == {2}


def test_threads_that_decode_give_way_if_the_budget_is_tight(tmp_path, monkeypatch):
    shape = (128, 128, 512)
    needed_bytes = smallest_budget(tmp_path / "x.h5", shape, (128, 128, 128))
    monkeypatch.setattr(arguments, "DECODING_SHARE", 10)  # as if the window took nearly all of the budget
    rows = cqsa.patches(f"{tmp_path}/x.h5:/x", 1)
    near = cqsa.grid_window(shape, 0)
    plan = cqsa.plan(rows, rows, rows, mask=near, memory=needed_bytes, out=tmp_path / "out.h5", device="cpu")
    assert plan.memory_bytes <= needed_bytes
