"""``.T`` of an array in a file is an input like any other, and tall chunks are decoded once."""

import errno
import os
from collections import Counter
from contextlib import closing

import h5py
import numpy as np
import pytest
import zarr
from support.cases.part_files import FORMS, save, save_parts
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError, BudgetError, Options
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage.h5.chunked import ChunkedSource
from cqsa_arrays.storage.libraries.sliced import SlicedSource
from cqsa_arrays.storage.sources import chunk_cache
from cqsa_arrays.testing import check_input

X = np.random.default_rng(0).standard_normal((300, 8), "f4")
EXPECTED = pytest.approx(cqsa.attention(X, X, X), abs=1e-5)
WINDOW = {"mask": cqsa.window(3, 0)}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("form", FORMS)
def test_a_transposed_array_is_an_input(form):
    names = (f"x{number}" for number in range(100))
    check_input(lambda array: save(next(names), array.T, form) + ".T", dtypes=["float16"])
    x = cqsa.open(save("x", X.T, form)).T
    assert (x.shape, x.T.shape) == (X.shape, X.T.shape)
    assert np.array_equal(x[5:1:-1, [2, 0]], X[5:1:-1, [2, 0]])
    assert cqsa.attention(x, x, x, out="out.h5", options=Options(durable=True))[...] == EXPECTED
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("dtype", ["f2", "f4", ">f8"])
@pytest.mark.parametrize("shape", [(70_001, 3), (17_000, 150), (2, 17_000, 5)])
def test_long_columns_are_read_in_tiles(shape, dtype):
    x = np.random.default_rng(0).standard_normal(shape).astype(dtype)
    np.save("x.npy", np.ascontiguousarray(x.T))
    assert np.array_equal(cqsa.map_rows(lambda rows: rows, "x.npy.T"), x)


def test_contiguous_data_can_be_viewed():
    x = cqsa.open(save("x", X.T)).T
    assert np.shares_memory(np.asarray(x, copy=False), np.asarray(x, copy=False))


def test_a_square_array_and_its_transpose_are_different_inputs():
    square = X[:8]
    x = cqsa.open(save("x", square))
    assert cqsa.attention(x, x.T, x, out="out.h5")[...] == pytest.approx(cqsa.attention(square, square.T, square))
    assert cqsa.verify("out.h5").passed


def test_a_name_that_ends_in_t_is_that_array():
    with h5py.File("x.h5", "w") as file:
        file["x"], file["x.T"] = X, X[:5]
    assert cqsa.open("x.h5:/x.T").shape == (5, 8)
    assert cqsa.open("x.h5:/x.T.T").shape == (8, 5)


def test_parts_of_unequal_lengths_are_reversed_before_they_are_joined(capsys):
    pattern = save_parts(X.T, (100, 0, 8, 192), axis=1)
    with pytest.raises(ArgumentError, match=r"To join them along it, name it part-\*\.h5:/x\.T"):
        cqsa.attention(X, pattern, X)
    for x in (cqsa.open(pattern).T, f"{pattern}.T"):
        assert cqsa.attention(x, x, x) == EXPECTED
    assert run_command(capsys, "convert", f"{pattern}.T", "-o", "x.npy").code == 0
    assert np.array_equal(np.load("x.npy"), X)
    assert np.load("x.npy").flags.c_contiguous


def test_the_advice_for_matlab_works(capsys):
    with h5py.File("x.mat", "w", userblock_size=512) as file:
        for name in "qkv":
            file.create_dataset(name, data=X.T).attrs["MATLAB_class"] = np.bytes_("single")
    opened = cqsa.open("x.mat")
    uses = (lambda x: cqsa.attention(x, x, x), lambda x: cqsa.linear(X[:8], x), lambda x: cqsa.compare(x, X.T))
    for use in uses:
        for x in (opened.q, opened.q.T.T):
            with pytest.raises(
                ArgumentError, match=r"(300 x 8 are tokens x head_dim|as MATLAB shows it), name it .*x\.mat:/q\.T"
            ):
                use(x)
    assert cqsa.attention(opened.q.T, "x.mat:/k.T", cqsa.open("x.mat.T").v) == EXPECTED
    assert "x.mat:/q.T" in run_command(capsys, "convert", "x.mat", "-o", "x.h5").err
    assert run_command(capsys, "convert", "x.mat.T", "-o", "x.h5").code == 0
    assert run_command(capsys, "attend", "x.mat.T", "-o", "out.h5").code == 0
    assert run_command(capsys, "compare", "x.h5:/k", "x.mat:/k.T").code == 0
    assert cqsa.open("out.h5:/out")[...] == EXPECTED


# ---- tall chunks

LONG = np.random.default_rng(0).integers(0, 4, (2, 70_000, 5)).astype("f4")


@pytest.fixture
def decoded(monkeypatch):
    """Counts how often each chunk is decoded."""
    counts = Counter()
    for kind in (ChunkedSource, SlicedSource):

        def decode(self, box, usual=kind._decode):
            counts[box] += 1
            return usual(self, box)

        monkeypatch.setattr(kind, "_decode", decode)
    return counts


def tall(form, chunks=(1, 70_000, 2)):
    if form == "zarr":
        zarr.create_array("x.zarr", data=LONG, chunks=chunks)
        return "x.zarr"
    with h5py.File("x.h5", "w") as file:
        if form == "transposed":
            file.create_dataset("x", data=LONG.T, chunks=chunks[::-1], compression="gzip", shuffle=True)
            return "x.h5:/x.T"
        file.create_dataset("x", data=LONG, chunks=chunks, compression=form)
    return "x.h5:/x"


@pytest.mark.parametrize("form", ["gzip", "lzf", "transposed", "zarr"])
def test_chunks_that_span_all_tokens_are_decoded_once(form, decoded):
    name = tall(form)
    out = cqsa.attention(name, name, name, **WINDOW, memory="16MiB", out="out.h5")
    assert np.allclose(out, cqsa.attention(LONG, LONG, LONG, **WINDOW), atol=1e-5)
    assert list(decoded.values()) == [1] * 6
    assert sorted(os.listdir()) == ["out.h5", name.partition(":")[0]]


def test_arrays_of_h5py_and_zarr_are_decoded_once_too(decoded):
    tall("gzip")
    with h5py.File("x.h5") as file:
        for array in (file["x"], zarr.open_array(tall("zarr"))):
            decoded.clear()
            assert np.array_equal(
                cqsa.map_rows(lambda rows: rows, array, memory="24MiB", out=np.empty_like(LONG)), LONG
            )
            assert len(decoded) == 6
            assert max(decoded.values()) <= 2  # the function is first tried on a few rows


def test_tall_chunks_of_parts_stay_decoded_between_sweeps(decoded):
    pattern = save_parts(LONG[0, :7500], [1500] * 5, "columns")
    with closing(cqsa.open(pattern).source()) as source:
        out = np.empty((1, 1, 100, 5), "f4")
        for start in (*range(0, 7500, 500),) * 2:
            source.read(Range(0, 1), Range(0, 1), Range(start, start + 100), out)
            assert np.array_equal(out[0, 0], LONG[0, start : start + 100])
    assert decoded.total() == 5 * 5


def test_the_file_of_decoded_chunks_is_reused(decoded, monkeypatch):
    monkeypatch.setattr(chunk_cache, "KEPT_POSITIONS", 1)
    name = tall("gzip", (2, 30_000, 3))
    assert np.array_equal(cqsa.map_rows(lambda rows: rows, name, memory="12MiB", out="out.npy"), LONG)
    assert len(decoded) == 6


def test_a_full_disk_only_makes_it_slower(decoded, monkeypatch):
    def write(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    name = tall("gzip")
    monkeypatch.setattr("cqsa_arrays.system.platforms.host.write_at", write)
    out = cqsa.map_rows(lambda rows: rows, name, memory="12MiB")
    assert np.array_equal(out, LONG)
    assert max(decoded.values()) > 1


@pytest.mark.parametrize("form", ["gzip", "zarr"])
def test_a_budget_that_is_too_small_for_the_chunks_says_so(form):
    name = tall(form)
    for x in (name, cqsa.open([name, name])):
        with pytest.raises(BudgetError, match=r"The chunks of q take .* has chunks of 1 x 70000 x 2\. cqsa convert"):
            cqsa.plan(x, x, x, memory="2MiB", out="out.h5")
