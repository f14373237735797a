"""Masks that a GPU fills into tiles: conditions and scattered blocks."""

import os
import re

import h5py
import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import assert_close, by_dtype, exact_where, host, least_bytes, normal, qkv
from support.ptx.ptx_machine import Machine

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda import mask_tiling
from cqsa_arrays.kernels.cuda.mask_tiling import MaskTiling
from cqsa_arrays.scoring.definitions import in_intervals, key_intervals, meets_condition
from cqsa_arrays.scoring.masking.condition import Condition
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.system.caches import clear_plan_caches

pytest.importorskip("cupy")
import cupy

from cqsa_arrays.kernels.cuda import recording
from cqsa_arrays.kernels.cuda.mask_filler import MaskFiller, MaskScratch

pytestmark = pytest.mark.usefixtures("gpu")
on_the_mock = pytest.mark.skipif(not mock_cuda.enabled(), reason="only the mock counts")
QUERIES, KEYS = 200, 1700
RNG = np.random.default_rng(0)
LABELS = cqsa.table(RNG.integers(-5, 5, 301))
LARGE = cqsa.table(RNG.integers(-(2**52), 2**52, 301))
BLOCKS = RNG.random((2, 7, 54)) < 0.2
PAIRS = RNG.random((QUERIES, KEYS)) < 0.1
PADDING = RNG.random(KEYS) < 0.8
I, J = np.ogrid[:QUERIES, :KEYS]  # noqa: E741
IN_BLOCKS = BLOCKS[:, I // 32, J // 32]


def filled(mask, rows, keys, size_bytes):
    """Return the pairs (2 heads, rows, keys) that the tiles of ``mask`` and their bounds show."""
    memory = cupy.empty(size_bytes, bool)
    filler = MaskFiller(MaskScratch(memory, MaskTiling(96, 80, size_bytes)), mask, 1, 2, (), (0, 0))
    visible = np.zeros((2, len(rows), len(keys)), int)
    for tiles in filler.strips(rows, [keys]):
        for tile in tiles:
            result = filler.fill(tile)
            scratch = memory.get()
            shown = result.shown.get()[0]
            if result.mask_rows:
                shown = shown[:, np.frombuffer(scratch, "i4", len(tile.rows), result.mask_rows - memory.data.ptr)]
            like = result.seen.array
            bounds = np.frombuffer(scratch, "i8", like.size, result.seen.address - memory.data.ptr)
            low, high = bounds.reshape(like.shape)[:, 0, :, :, None]
            tokens = np.arange(tile.keys.start, tile.keys.stop)
            visible[:, tile.rows.within(rows), tile.keys.within(keys)] += shown & (low <= tokens) & (tokens < high)
    return visible


RULES = {
    "negative quotients": lambda head, query, key: ((query - key) // 7 + (key - 2 * query) // (head + 2)) % 5 < 2,
    "large products": lambda query, key: (query * 1_000_003 - key * 999_983) % (2**31 + 11) < 2**30,
    "powers": lambda head, query, key: (query % 9 - key % 7) ** 3 < (key % 5 - 2) ** (head + 1),
    "choices": lambda query, key: (
        np.where(query < key, np.minimum(-query % 4, 2), np.maximum(abs(query - key) % 6, 1)) == 2
    ),
    "logic": lambda query, key: ~(query % 2 == 0) & (key % 3 != 1) | ((query > key) + (key % 2 == 0) == 2),
    "tables": lambda head, query, key: LABELS[query] + LABELS[key - query] > LABELS[key] - LABELS[head],
    "large entries": lambda query, key: (LARGE[query] - LARGE[key - query]) % 3 == 0,
}


@pytest.mark.parametrize("first", [0, 2**31 - 20, 2**40], ids=["at 0", "at 2^31", "at 2^40"])
@pytest.mark.parametrize("name", RULES)
@pytest.mark.mock_ci
def test_integers_mean_the_same_as_on_the_cpu(name, first):
    rows, keys = Range(first, first + 40), Range(first + 3, first + 100)
    mask = cqsa.visible(RULES[name])
    tokens = [np.arange(each.start, each.stop) for each in (rows, keys)]
    expected = np.stack([meets_condition(mask, 0, head, *tokens, ()) for head in range(2)])
    assert 0 < expected.mean() < 1
    np.testing.assert_array_equal(filled(mask, rows, keys, 1 << 14), expected)


@pytest.mark.parametrize("size_bytes", [1 << 16, 3000])
@pytest.mark.parametrize("name", ["blocks", "causal", "window", "rule", "transposed"])
@pytest.mark.mock_ci
def test_each_pair_is_in_one_tile_however_small_the_scratch(name, size_bytes):
    blocks = cqsa.block_sparse(BLOCKS[:, :, :7], (20, 24))
    rule = cqsa.visible(lambda query, key: LABELS[key - query] == 0)
    mask = {
        "blocks": lambda: blocks,
        "causal": lambda: blocks & cqsa.causal(offset=11),
        "window": lambda: blocks | cqsa.window(3, 4),
        "rule": lambda: blocks | rule,
        "transposed": lambda: (blocks | rule).transposed(),
    }[name]()
    rows, keys = np.arange(5, 135), np.arange(2, 133)
    expected = [
        in_intervals(key_intervals(mask, 0, head, rows), keys) & meets_condition(mask, 0, head, rows, keys, ())
        for head in range(2)
    ]
    assert isinstance(mask, Condition) == (name in ("rule", "transposed"))
    np.testing.assert_array_equal(filled(mask, Range(5, 135), Range(2, 133), size_bytes), expected)


# Each returns a mask whose arrays are made by ``put``, and its pairs.
MASKS = {
    "blocks": lambda put: (cqsa.block_sparse(BLOCKS[0], 32), IN_BLOCKS[0]),
    "causal blocks of heads": lambda put: (
        cqsa.block_sparse(BLOCKS, 32) & cqsa.causal(offset=1400),
        IN_BLOCKS & (J <= I + 1400),
    ),
    "blocks and padding": lambda put: (cqsa.block_sparse(BLOCKS[1], 32) & put(PADDING), IN_BLOCKS[1] & PADDING),
    "rule": lambda put: (cqsa.visible(lambda query, key: (query - key) % 3 == 0), (I - J) % 3 == 0),
    "arrays": lambda put: (
        (cqsa.window(30, 0) | put(PAIRS)) & put(PADDING),
        ((J >= I - 30) & (J <= I) | PAIRS) & PADDING,
    ),
}
by_mask = pytest.mark.parametrize("name", MASKS)


@pytest.fixture
def small_tiles(monkeypatch):
    """Cut the keys of the masks above into three tiles."""
    monkeypatch.setattr(mask_tiling, "_MIN_KEYS", 768)
    monkeypatch.setattr(mask_tiling, "_MAX_KEYS", 768)
    clear_plan_caches()
    yield
    clear_plan_caches()


@by_dtype
@by_mask
@pytest.mark.mock_ci(90, cases=r".*-float16|blocks and padding-.*")
@pytest.mark.mock_ci(80, cases=r"causal blocks of heads-float16")
@pytest.mark.mock_ci(75, cases=r"blocks-float16")
def test_hidden_nan_stays_hidden(small_tiles, dtype, name):
    q, k, v = qkv(1, 2, QUERIES, 32, keys=KEYS, dtype=dtype)
    mask, visible = MASKS[name](cupy.asarray)
    visible = np.broadcast_to(visible, (1, 2, QUERIES, KEYS))
    expected, _ = exact_where(q, k, v, visible, 32**-0.5)
    spoilt = [3, 800, 1601]
    k[..., spoilt[0], :] = v[..., spoilt, :] = np.nan
    out = host(cqsa.attention(*map(cupy.asarray, (q, k, v)), mask=mask))
    sees_nan = visible[..., spoilt].any(-1)
    assert 0 < sees_nan.mean() < 1 or name == "rule"
    np.testing.assert_array_equal(np.isnan(out.astype("f4")).any(-1), sees_nan)
    assert_close(np.where(sees_nan[..., None], 0, out).astype(dtype), np.where(sees_nan[..., None], 0, expected))


@by_mask
@pytest.mark.parametrize("place", ["device", "host"])
@pytest.mark.mock_ci(cases=r"device-(arrays|causal.*)|host-blocks and padding")
def test_gradients_column_sums_and_top_k(small_tiles, name, place):
    q, k, v = qkv(1, 2, QUERIES, 16, keys=KEYS)
    put = cupy.asarray if place == "device" else np.asarray
    mask, visible = MASKS[name](put)
    on_gpu = {"mask": mask, "device": "cuda"}
    on_cpu = {"mask": np.broadcast_to(visible, (1, 2, QUERIES, KEYS)), "device": "cpu"}
    gradients = cqsa.attention_backward(*map(put, (q, k, v, q)), **on_gpu)
    for computed, expected in zip(gradients, cqsa.attention_backward(q, k, v, q, **on_cpu), strict=True):
        np.testing.assert_allclose(host(computed), expected, atol=2e-5)
    sums = cqsa.column_sums(put(q), put(k), **on_gpu)
    np.testing.assert_allclose(host(sums), cqsa.column_sums(q, k, **on_cpu), atol=2e-5)
    best = cqsa.top_k(put(q), put(k), 3, **on_gpu)
    for computed, expected in zip(best, cqsa.top_k(q, k, 3, **on_cpu), strict=True):
        np.testing.assert_allclose(host(computed), expected, atol=2e-5)


@by_mask
@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
@pytest.mark.mock_ci(cases=r"cqs-(arrays|blocks)|rectangular-causal.*")
def test_a_job_streams_from_files_and_verifies(tmp_path, name, cover):
    def stored(array):
        path = tmp_path / f"{array.dtype}{array.shape}{array.flat[0]}.npy"
        np.save(path, array)
        return str(path)

    arrays = qkv(1, 2, QUERIES, 32, keys=KEYS, dtype="f2")
    mask, visible = MASKS[name](stored)
    options = cqsa.Options(chunks=3) if cover == "cqs" else cqsa.Options(cover=cover)
    call = {"mask": mask, "device": "cuda", "memory": "4MiB", "options": options}
    assert "mask tiles" in str(cqsa.plan(*map(stored, arrays), **call))
    out = cqsa.attention(*map(stored, arrays), out=tmp_path / "out.h5", **call)
    assert_close(out[...], exact_where(*arrays, visible, 32**-0.5)[0])
    assert cqsa.verify(tmp_path / "out.h5").passed


@pytest.mark.parametrize("queries", [1, QUERIES])
@pytest.mark.mock_ci(90)
def test_the_labels_of_a_batch_are_sent_once_for_all_tiles(small_tiles, monkeypatch, queries):
    q, k, v = qkv(4, 1, queries, 16, keys=KEYS, dtype="f2")
    query_ids, key_ids = (np.random.default_rng(count).integers(3, size=(4, count)) for count in (queries, KEYS))
    sent_bytes = []
    upload = recording.upload
    monkeypatch.setattr(recording, "upload", lambda to, array: (sent_bytes.append(array.nbytes), upload(to, array)))
    out = cqsa.attention(*map(cupy.asarray, (q, k, v)), mask=cqsa.segments(query_ids, key_ids))
    assert_close(host(out), exact_where(q, k, v, query_ids[:, None, :, None] == key_ids[:, None, None], 16**-0.5)[0])
    assert 8 * key_ids.size <= sum(sent_bytes) < 1.5 * 8 * key_ids.size


@pytest.mark.parametrize("name", ["blocks", "rule"])
@pytest.mark.mock_ci(90)
def test_a_job_with_lean_scratch_keeps_its_bits_if_it_resumes_with_more_memory(folder, monkeypatch, name):
    arrays = qkv(1, 1, QUERIES, 16, keys=4000)
    blocks = cqsa.block_sparse(np.random.default_rng(0).random((7, 125)) < 0.02, 32)
    options = cqsa.Options(chunks=1, durable=True, checkpoint=0.0)
    mask = blocks if name == "blocks" else MASKS[name](None)[0]
    call = {"mask": mask, "device": "cuda", "out": "out.h5", "options": options}
    least = least_bytes(*arrays, **call)

    def result(memory):
        cqsa.attention(*arrays, memory=memory, **call)
        with h5py.File("out.h5") as file:
            out = file["out"][...]
        os.remove("out.h5")
        return out

    lean = result(least)
    assert (result("1GiB") != lean).any()
    assert cqsa.plan(*arrays, memory=least, **call).identity != cqsa.plan(*arrays, memory="1GiB", **call).identity
    with monkeypatch.context() as patch:
        patch.setattr(recording, "launch", lambda *_, **__: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            result(least)
    assert os.path.exists("out.h5.job")
    np.testing.assert_array_equal(result("1GiB"), lean)


@on_the_mock
@by_mask
@pytest.mark.mock_ci
def test_a_call_neither_waits_nor_copies_from_the_gpu(name):
    arrays = [cupy.asarray(array) for array in qkv(1, 2, QUERIES, 32, keys=KEYS, dtype="f2")]
    mask, _ = MASKS[name](cupy.asarray)
    first = cqsa.attention(*arrays, mask=mask)
    mock_cuda.calls.clear()
    mock_cuda.launches.clear()
    second = cqsa.attention(*arrays, mask=mask)
    assert not [function for function in mock_cuda.calls if re.search("Synchronize|Memcpy2D", function)]
    assert sum(mock_cuda.launches.values()) <= 4  # the tile, attention, the parts of its keys, and the finished rows
    np.testing.assert_array_equal(host(first), host(second))


@pytest.mark.slow
@on_the_mock
@pytest.mark.mock_ci
def test_work_follows_the_visible_tiles(monkeypatch):
    counts = []
    run = Machine.run
    monkeypatch.setattr(Machine, "run", lambda machine: counts.append(run(machine)))
    q, k = (normal(tokens, 64, dtype="f2") for tokens in (384, 8192))

    def instructions(mask):
        for _ in range(2):  # the first call has the self-test
            counts.clear()
            cqsa.attention(q, k, k, mask=mask, device="cuda")
        return sum(counts)

    dense = instructions(None)
    blocks = np.random.default_rng(0).random((3, 64)) < 1 / 8
    assert instructions(cqsa.block_sparse(blocks, 128)) < 0.45 * dense
    assert instructions(np.ones((384, 8192), bool)) < 1.4 * dense
