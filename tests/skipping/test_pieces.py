"""Masks and biases of the keys and masks of the queries, which the first pass reads in pieces."""

import tracemalloc
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import h5py
import numpy as np
import pytest
import zarr
from support.cases.key_vector_calls import BIAS_DTYPES, MASK_DTYPES, PLACES, stored
from support.requests import attention_request

import cqsa_arrays as cqsa
from cqsa_arrays.calls.first_pass import first_pass_of
from cqsa_arrays.calls.prepare import check_pass, checked_request
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.skipping.inputs.file_arrays import Steps
from cqsa_arrays.skipping.inputs.mask_pieces import PIECE_TOKENS, Pieces
from cqsa_arrays.skipping.inputs.reading import MIN_SLICE_BYTES, Resources
from cqsa_arrays.skipping.inputs.same_points import heads_agree
from cqsa_arrays.skipping.obstacles import _with_many_nan
from cqsa_arrays.skipping.segments.token_segments import Segments
from cqsa_arrays.skipping.sort.nan_values import spoiling_keys

HEAD = 0, 0
SMALL = Resources(2, MIN_SLICE_BYTES)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextmanager
def first_pass(q, k, v, *, mask=None, bias=None):
    request = attention_request(q, k, v, mask=mask, bias=bias, score=cqsa.gaussian(0.001), device="cpu", memory="1GiB")
    with ExitStack() as stack:
        first = first_pass_of(check_pass(checked_request(request), stack))
        vars(first)["resources"] = SMALL
        yield first


def placed(array, place, name, chunk=50_000):
    """Return a vector of the keys, or a column of the queries, as a user passes it from this ``place``."""
    chunks = tuple(chunk if length > chunk else 1 for length in array.shape)
    if place == "zarr":
        zarr.create_array(f"{name}.zarr", data=array, chunks=chunks)
        return cqsa.open(f"{name}.zarr")
    if place in ("chunked", "gzip"):
        with h5py.File(f"{name}.h5", "w") as file:
            file.create_dataset("x", data=array, chunks=chunks, compression="lzf" if place == "gzip" else None)
        return cqsa.open(f"{name}.h5:/x")
    if place == "parts" and array.ndim == 1:
        for number, part in enumerate(np.array_split(array, 7)):
            np.save(f"{name}-{number}.npy", part)
        return cqsa.open(f"{name}-*.npy")
    return stored(array, "npy" if place == "parts" else place, name)


def sampled(tokens, steps, shown):
    """Return the places of a sample, from whole arrays."""
    places = tokens[steps * len(tokens) // 128]
    stops = np.append(places[1:], len(shown))
    moved = np.array([start + shown[start : stop + 1].argmax() for start, stop in zip(places, stops, strict=True)])
    return moved[shown[moved]] if shown[moved].any() else places


@pytest.mark.parametrize("seed", range(18))
def test_pieces_agree_with_whole_arrays(seed):
    rng = np.random.default_rng(seed)
    places = np.roll([*PLACES, "zarr", "parts"], seed)
    tokens = int(rng.choice([40, 40_000, 140_000, 270_003]))
    heads = 1 if "parts" in places[:2] else 2
    shape = (tokens,) if heads == 1 else (1, heads, 1, tokens)
    q = rng.random((1, heads, tokens, 2), "f4")
    v = rng.random((1, 1, tokens, 1), "f4")
    bias = rng.integers(-3, 3, shape).astype(rng.choice(BIAS_DTYPES))
    if bias.dtype.kind == "f":
        bias[rng.random(shape) < 0.3] = -np.inf
    of_keys = rng.random(shape) < rng.choice([0.0002, 0.8])
    of_queries = rng.random((tokens, 1)) < rng.choice([0.0002, 0.8])
    mask = cqsa.window(None, None) & placed(of_keys.astype(rng.choice(MASK_DTYPES)), places[0], "keys")
    mask &= placed(of_queries, places[2], "queries")
    mask &= cqsa.visible(lambda key: key % 7 != 3)
    weights = np.where(of_keys & (np.arange(tokens) % 7 != 3), bias, -np.inf).reshape(heads, tokens)
    is_visible = weights != -np.inf
    ids = rng.integers(3, size=(1, tokens), dtype=np.int32)

    with first_pass(q, q[:, :1], v, mask=mask, bias=placed(bias, places[1], "bias")) as first:
        visibility = first.visibility
        head = 0, heads - 1
        np.testing.assert_array_equal(visibility.key_weights(head), weights[-1])
        vectors = visibility.key_bias(head), visibility.visible_keys(head)
        to_any = visibility.shown_to_any(first.queries.heads)
        queries = visibility.shown_queries(head)
        for start, stop in [(0, tokens), (5, 5), *np.sort(rng.integers(tokens, size=(5, 2))).tolist()]:
            np.testing.assert_array_equal(vectors[0][start:stop], bias.reshape(heads, tokens)[-1, start:stop])
            np.testing.assert_array_equal(vectors[1][start:stop], is_visible[-1, start:stop])
            np.testing.assert_array_equal(to_any.within(Range(start, stop)), is_visible.any(axis=0)[start:stop])
            np.testing.assert_array_equal(queries.within(Range(start, stop)), of_queries[start:stop, 0])

        for segments in (None, Segments(ids, ids, 3)):
            members = np.arange(tokens) if segments is None else np.flatnonzero(ids[0] == segments.typical(0))
            key_places, query_places = replace(first._forecast.sample(head), segments=segments)._places(head)
            np.testing.assert_array_equal(key_places, sampled(members, np.arange(0, 128, 2), is_visible[-1]))
            np.testing.assert_array_equal(query_places, sampled(members, np.arange(1, 128, 4), of_queries[:, 0]))


@pytest.mark.slow
@pytest.mark.parametrize("place", ["numpy", "broadcast", "npy", "gzip", "zarr", "parts"])
def test_memory_does_not_grow_with_the_keys(place):
    tokens = 1 << 22
    x = np.broadcast_to(np.random.default_rng(0).random((tokens, 1), "f4"), (1, 2, tokens, 1))
    flags = np.resize([True, True, False], tokens)
    arrays = {"bias": np.where(flags, 0.5, -np.inf), "keys": flags.astype("u1"), "queries": flags[:, None].copy()}
    if place == "broadcast":
        arrays["keys"] = flags
        given = {name: np.broadcast_to(array, (1, 2, tokens, tokens)) for name, array in arrays.items()}
    else:
        given = {name: placed(array, place, name) for name, array in arrays.items()}

    mask = cqsa.window(None, None) & given["keys"] & given["queries"] & cqsa.visible(lambda head, key: key != head)

    with first_pass(x, x, x + 1, mask=mask, bias=given["bias"]) as first:
        segments = Segments(np.zeros((1, 1), np.int32), np.zeros((1, 1), np.int32), 2)
        vars(segments)["of_tokens"] = lambda axis, entry: Steps(np.array([0, tokens - 9, tokens]), np.arange(2))
        sample = replace(first._forecast.sample(HEAD), segments=segments)
        tracemalloc.start()
        try:
            assert first.values().scan.are_ordinary
            sample.far_share_by_scan(HEAD, 1)
            assert not len(spoiling_keys(first.keys, HEAD, first.visibility.visible_keys(HEAD), segments, SMALL))
            assert heads_agree([first.queries], first.visibility, SMALL)
            assert not _with_many_nan(first, first.keys)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak_bytes < 3 << 20  # less than a flag for each key
        assert replace(first, room_bytes=16 << 20, may_spill=True).fits
        assert not replace(first, room_bytes=16 << 20, may_spill=False).fits


def test_a_chunk_is_decoded_once_for_all_its_slices():
    tokens = 400_000
    x = np.zeros((tokens, 1), "f4")
    with first_pass(x, x, x, bias=placed(np.ones(tokens, "f4"), "gzip", "bias", chunk=90_000)) as first:
        shown = first.visibility.shown_keys(HEAD)
        bytes_before = first.visibility.bias.bytes_read
        assert all(shown.within(some).all() for some in Range(0, tokens).split(1000))
        assert first.visibility.bias.bytes_read - bytes_before == 4 * tokens


def test_threads_get_their_own_slices():
    numbers = np.arange(9 * PIECE_TOKENS + 5)
    pieces = Pieces(len(numbers), "int64", lambda some: numbers[some.slice])
    slices = Resources(4, MIN_SLICE_BYTES).map(lambda some: pieces[some.slice], Range(0, len(numbers)).split(3000))
    np.testing.assert_array_equal(np.concatenate(slices), numbers)
