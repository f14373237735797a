"""Long masks and biases of the keys are read in pieces, with the values and hashes of the whole."""

from contextlib import closing
from hashlib import sha256

import dask.array
import h5py
import numpy as np
import pytest
from support.cases.input_formats import INPUTS

import cqsa_arrays as cqsa
from cqsa_arrays.calls.advice.missing_values import is_finite
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import converted, describe_argument
from cqsa_arrays.storage.integrity.content import full_hash, sampled_hash, spread_hash
from cqsa_arrays.storage.libraries import key_vectors
from cqsa_arrays.storage.libraries.key_vectors import VectorChunks, along_keys, has_key_pieces

KEYS = 20_000  # a sample has whole vectors only from 2^14 elements on


def in_virtual_dataset(array):
    layout = h5py.VirtualLayout(array.shape, array.dtype)
    for number, keys in enumerate(Range(0, KEYS).split(7000)):
        with h5py.File(f"part{number}.h5", "w") as file:
            layout[..., keys.slice] = h5py.VirtualSource(file.create_dataset("x", data=array[..., keys.slice]))
    with h5py.File("virtual.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    return "virtual.h5:/x"


def in_compressed_archive(array):
    np.savez_compressed("archive.npz", x=array)
    return "archive.npz:x"


FORMATS = {name: save for name, (save, _) in INPUTS.items()} | {
    "dask": lambda array: dask.array.from_array(array, 3000) + 0,
    "virtual": in_virtual_dataset,
    "npz": in_compressed_archive,
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def opened(given, argument="bias"):
    return closing(describe_argument(given, argument).opened(None, cqsa.Options()).tokens())


def read_keys(source, keys):
    batch, heads, _, _ = source.shape
    block = np.empty((batch, heads, len(keys), 1), source.dtype)
    source.read(Range(0, batch), Range(0, heads), keys, block)
    return block.swapaxes(2, 3)


def digests(source):
    return sampled_hash(source), spread_hash(source), full_hash(source)


@pytest.mark.parametrize("shape", [(KEYS,), (2, 3, 1, KEYS)])
@pytest.mark.parametrize("name", FORMATS)
def test_pieces_have_the_values_and_hashes_of_the_whole(monkeypatch, name, shape):
    rng = np.random.default_rng(0)
    array = rng.standard_normal(shape)
    logical = array.reshape((1, 1, 1, *shape)[-4:])
    with opened(FORMATS[name](array)) as source:
        assert not has_key_pieces(source)
        of_whole = digests(source)
        monkeypatch.setattr(key_vectors, "PIECE_KEYS", 1000)
        monkeypatch.setattr(type(source.innermost), "read", None)
        assert digests(source) == of_whole
        of_heads = b"".join(sha256(head.tobytes()).digest() for head in logical.reshape(-1, KEYS))
        assert full_hash(source) == sha256(of_heads).hexdigest()
        rounded = along_keys(converted(source, np.dtype("f4"), "bias"))
        for _ in range(5):
            keys = Range(*sorted(rng.choice(KEYS + 1, 2, replace=False).tolist()))
            np.testing.assert_array_equal(read_keys(rounded, keys), logical[..., keys.slice].astype("f4"))


def test_a_sample_of_many_heads_keeps_its_hashes(monkeypatch):
    array = np.random.default_rng(0).integers(0, 2, (3, 40, 1, KEYS), "u1")
    with opened(array, "mask") as source:
        of_whole = digests(source)
        monkeypatch.setattr(key_vectors, "PIECE_KEYS", 1000)
        assert digests(source) == of_whole
        assert all(of_whole)


@pytest.mark.parametrize(
    ("shape", "chunk", "kept_chunks"),
    [((1, 1), (1, 1), 2), ((1, 8), (1, 1), 16), ((1, 8), (1, 8), 2), ((1, 8), (1, 3), 6), ((2, 4), (2, 2), 4)],
)
def test_short_blocks_decode_each_chunk_once(monkeypatch, shape, chunk, kept_chunks):
    monkeypatch.setattr(key_vectors, "PIECE_KEYS", 1000)
    array = np.random.default_rng(0).random((*shape, 1, KEYS), "f4")
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=array, chunks=(*chunk, 1, 3000), compression="gzip")
    heads = shape[0] * shape[1]
    with opened("x.h5:/x") as source:
        vectors = along_keys(source, heads)
        for keys in Range(0, KEYS).split(700):
            with_margin = Range(max(0, keys.start - 100), keys.stop)
            np.testing.assert_array_equal(read_keys(vectors, with_margin), array[..., with_margin.slice])
        assert source.bytes_read == array.nbytes
        assert VectorChunks.of(source).kept_pieces(heads) == kept_chunks
        assert VectorChunks.of(source).kept_bytes(heads) >= kept_chunks * chunk[0] * chunk[1] * 3000 * 4


@pytest.mark.parametrize("chunk_heads", [1, 4])
@pytest.mark.parametrize("key_heads", [1, 8])
def test_a_call_computes_each_chunk_once(monkeypatch, chunk_heads, key_heads):
    computed = []
    monkeypatch.setattr(key_vectors, "PIECE_KEYS", 1000)
    monkeypatch.setattr("cqsa_arrays.planner.key_vectors.MAX_WHOLE_KEYS", 1000)
    rng = np.random.default_rng(0)
    q, k, bias = (rng.random(shape, "f4") for shape in ((1, 8, 2, 4), (1, key_heads, KEYS, 4), (1, 8, 1, KEYS)))
    chunks = dask.array.from_array(bias, (1, chunk_heads, 1, 5000))
    lazy = chunks.map_blocks(lambda chunk: computed.append(chunk.shape) or chunk, meta=bias[:0])
    assert cqsa.plan(q, k, k, bias=lazy, device="cpu").problem.pages_key_vectors == (chunk_heads == 1)
    computed.clear()
    out = cqsa.attention(q, k, k, bias=lazy, device="cpu")
    np.testing.assert_allclose(out, cqsa.attention(q, k, k, bias=bias, device="cpu"), rtol=1e-5)
    assert len(computed) == chunks.npartitions + 2 * 4  # the four corners are compared first


@pytest.mark.parametrize("group_heads", [1, 2, 3, 5, 10, 15])
def test_groups_may_cut_through_chunks(monkeypatch, group_heads):
    monkeypatch.setattr(key_vectors, "PIECE_KEYS", 1000)
    array = np.random.default_rng(0).random((3, 5, 1, KEYS), "f4")
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=array, chunks=(2, 4, 1, 3000), compression="gzip")
    with opened("x.h5:/x") as source:
        keys = Range(2500, 7000)
        np.testing.assert_array_equal(read_keys(along_keys(source, group_heads), keys), array[..., keys.slice])
        piece = VectorChunks.of(source).piece(group_heads)
        assert piece.entries * piece.heads <= group_heads


def test_pieces_are_decoded_and_clipped_like_the_whole(monkeypatch):
    stored = np.arange(KEYS, dtype="i2")
    with h5py.File("x.h5", "w") as file:
        file["x"] = stored
        file["x"].attrs.update({"scale_factor": 1e35, "_FillValue": np.int16(KEYS - 1)})
    with opened("x.h5:/x") as source:
        rounded = converted(source, np.dtype("f4"), "bias")
        whole = np.empty(source.shape, "f4")
        rounded.read(Range(0, 1), Range(0, 1), Range(0, 1), whole)
        monkeypatch.setattr(key_vectors, "PIECE_KEYS", 1000)
        monkeypatch.setattr(type(source.innermost), "read", None)
        np.testing.assert_array_equal(read_keys(along_keys(rounded), Range(0, KEYS)), whole)
        assert not is_finite(rounded)
    assert whole[0, 0, 0, -2] == np.finfo("f4").max
    assert np.isnan(whole[0, 0, 0, -1])
