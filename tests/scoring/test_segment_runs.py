"""``cqsa.segments`` reads its ids in blocks, and keeps only their runs."""

import tracemalloc
from contextlib import ExitStack

import h5py
import numpy as np
import pytest
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking.segment_ids import RunsOfIds
from cqsa_arrays.storage.arguments import integer_blocks
from cqsa_arrays.storage.base.tiles import key_of, split, whole

FORMS = [
    "array", "npy", "fortran", "npz", "opened npz", "h5", "gzip", "dataset", "opened", "transposed", "parts", "zarr",
    "zarr array", "netCDF4",
]  # fmt: skip


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def files():
    with ExitStack() as stack:
        yield stack


def stored(ids, form, chunk_tokens, files):
    """Return the argument for ``ids`` in this ``form``."""
    chunks = (*ids.shape[:-1], chunk_tokens)
    if form == "array":
        return ids
    if form in ("npy", "fortran"):
        np.save("ids.npy", np.asfortranarray(ids) if form == "fortran" else ids)
        return "ids.npy"
    if form.endswith("npz"):
        np.savez_compressed("ids.npz", ids=ids)
        return "ids.npz:ids" if form == "npz" else cqsa.open("ids.npz:ids")
    if form == "parts":
        for number, part in enumerate(np.array_split(ids, 3, axis=-1)):
            np.save(f"part{number}.npy", part)
        return "part*.npy"
    if form.startswith("zarr"):
        array = pytest.importorskip("zarr").open("ids.zarr", mode="w", shape=ids.shape, chunks=chunks, dtype=ids.dtype)
        array[...] = ids
        return "ids.zarr" if form == "zarr" else array
    if form == "netCDF4":
        file = files.enter_context(pytest.importorskip("netCDF4").Dataset("ids.nc", "w"))
        dimensions = [file.createDimension(f"axis{axis}", length) for axis, length in enumerate(ids.shape)]
        variable = file.createVariable("ids", ids.dtype, dimensions, chunksizes=chunks)
        variable[...] = ids
        return variable
    with h5py.File("ids.h5", "w") as file:
        if form in ("h5", "transposed"):
            file["ids"] = ids.T if form == "transposed" else ids
        else:
            file.create_dataset("ids", data=ids, chunks=chunks, compression="gzip")
    if form == "dataset":
        return files.enter_context(h5py.File("ids.h5"))["ids"]
    if form == "opened":
        return cqsa.open("ids.h5:/ids")
    return "ids.h5:/ids.T" if form == "transposed" else "ids.h5:/ids"


def random_ids(rng, shape, change_share):
    changes = rng.integers(0, 4, shape) * (rng.random(shape) < change_share)
    return changes.cumsum(axis=-1) % 7 - 2


def test_blocks_of_any_shape_give_the_runs_of_the_whole():
    rng = np.random.default_rng(0)
    for _ in range(300):
        shape = int(rng.integers(1, 5)), int(rng.integers(1, 30))
        ids = random_ids(rng, shape, rng.random() ** 2)
        tile = tuple(int(rng.integers(1, length + 1)) for length in shape)
        runs = RunsOfIds.of_blocks(shape, ((box, ids[key_of(box)]) for box in split(whole(shape), tile)))
        starts = [place for place in range(ids.size) if place % shape[1] == 0 or ids.flat[place] != ids.flat[place - 1]]
        assert runs.starts.tolist() == starts
        np.testing.assert_array_equal(runs.array()[:, 0], ids)


@pytest.mark.parametrize("shape", [(200,), (3, 200)])
@pytest.mark.parametrize("change_share", [0.05, 1], ids=["runs", "scattered"])
@pytest.mark.parametrize("form", FORMS)
def test_the_mask_does_not_depend_on_the_blocks(form, change_share, shape, files, monkeypatch):
    rng = np.random.default_rng(1)
    ids = random_ids(rng, shape, change_share).astype("int16")
    in_one_block = cqsa.segments(ids)
    monkeypatch.setattr(integer_blocks, "BLOCK_ELEMENTS", 64)

    mask = cqsa.segments(stored(ids, form, 9, files))

    assert mask.to_dict() == in_one_block.to_dict()
    x = rng.standard_normal((3, 1, 200, 2))
    rows = ids.reshape(-1, 1, 200, 1)
    assert_close(cqsa.attention(x, x, x, mask=mask, device="cpu"), dense(x, x, x, rows == rows.swapaxes(2, 3)))


@pytest.mark.parametrize("form", FORMS)
def test_long_runs_take_less_than_a_byte_for_each_token(form, files, monkeypatch):
    monkeypatch.setattr(integer_blocks, "BLOCK_ELEMENTS", 1 << 14)
    ids = np.arange(1 << 20, dtype="int32").reshape(2, -1) >> 14
    argument = stored(ids, form, 1 << 13, files)
    expected = cqsa.segments(argument)  # it also imports the readers
    tracemalloc.start()
    mask = cqsa.segments(argument)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert mask == expected == cqsa.segments(ids)
    assert peak_bytes < ids.size * (3.5 if "npz" in form else 1)  # unpacking has buffers of its own


def test_a_chunk_that_is_longer_than_a_block_is_decoded_once(files, monkeypatch):
    monkeypatch.setattr(integer_blocks, "BLOCK_ELEMENTS", 16)
    for form in ("gzip", "opened", "zarr"):
        with integer_blocks.opened_integers(stored(np.arange(250), form, 100, files), "query_ids", "") as array:
            lengths = [len(block) for _, block in integer_blocks.blocks_of(array)]
        assert lengths == [100, 100, 50]


def test_a_later_block_is_checked_like_the_first(files, monkeypatch):
    monkeypatch.setattr(integer_blocks, "BLOCK_ELEMENTS", 16)
    ids = np.zeros(100, "uint64")
    ids[90] = 2**63
    with pytest.raises(cqsa.ArgumentError, match="query_ids: found integers up to 9223372036854775808"):
        cqsa.segments(stored(ids, "npy", 100, files))
