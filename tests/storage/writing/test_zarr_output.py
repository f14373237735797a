"""Zarr outputs, as zarr, xarray, tensorstore and the commands read them; and what they may replace."""

from __future__ import annotations

import errno
import os
import shutil
import tracemalloc
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
import xarray
import zarr
from support.command_line import run_without_trial
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays.storage import Layout, Output, OutputFile
from cqsa_arrays.storage.writing import zarr_output

pytestmark = pytest.mark.filterwarnings("error")
X = np.random.default_rng(0).standard_normal((3, 101, 8)).astype("f4")
OVERWRITE = cqsa.Options(overwrite=True)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", os.fstat)


def files():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


@pytest.mark.parametrize(
    ("layout", "shape", "dtype", "chunk_bytes", "chunks"),
    [
        ("nd", (101, 8), "float16", 600, (34, 8)),
        ("hnd", (3, 701, 16), "float64", 200_000, (2, 701, 16)),
        ("bhnd", (2, 3, 101, 8), "float32", 2000, (1, 1, 51, 8)),
        ("bnhd", (2, 101, 3, 8), "float32", 4000, (1, 34, 3, 8)),
        ("bnhd", (3, 11, 2, 8), "float32", 1500, (2, 11, 2, 8)),
        ("nhd", (4, 5, 8), "float32", 100, (1, 3, 8)),
    ],
)
def test_other_libraries_read_the_same_numbers_as_in_hdf5(layout, shape, dtype, chunk_bytes, chunks, monkeypatch):
    monkeypatch.setattr(zarr_output, "MAX_CHUNK_BYTES", chunk_bytes)
    x = np.random.default_rng(1).standard_normal(shape).astype("f4")
    expected, out = (cqsa.attention(x, x, x, layout=layout, dtype=dtype, out=name) for name in ("a.h5", "a.zarr"))
    assert sorted(os.listdir()) == ["a.h5", "a.zarr"]
    assert (out.layout, out.stored.chunks) == (expected.layout, chunks)
    data = xarray.open_zarr("a.zarr")
    assert data.chunks["token"][0] == chunks[layout.index("n")]  # raises if out and lse disagree
    assert data.attrs.keys() >= {"creator", "inputs", "plan", "scale"}
    for name in ("out", "lse"):
        values = cqsa.open("a.h5")[name][...]
        for array in (data[name], zarr.open_array(f"a.zarr/{name}"), cqsa.open("a.zarr")[name]):
            np.testing.assert_array_equal(np.asarray(array), values, strict=True)
    tensorstore = pytest.importorskip("tensorstore")
    opened = tensorstore.open({"driver": "zarr3", "kvstore": {"driver": "file", "path": "a.zarr/out"}}).result()
    np.testing.assert_array_equal(opened.read().result(), expected[...], strict=True)


def test_dimensions_keep_their_names():
    q = xarray.DataArray(X, dims=("time", "station", "feature"))
    cqsa.attention(q, q, q, layout="nhd", out="out.zarr", options=cqsa.Options(durable=True))
    data = xarray.open_zarr("out.zarr")
    assert (data.out.dims, data.lse.dims) == (q.dims, ("station", "time"))


@pytest.mark.parametrize("out", ["out.zarr", "out.zarr/"])
def test_commands_work_on_it(out, capsys):
    for line, code, text in [
        ("make in.h5 --tokens 200 --heads 2 --layout bnhd", 0, ""),
        ("attend in.h5 -o out.h5", 0, ""),
        (f"attend in.h5 -o {out} --prepare", 0, "1 lane"),
        (f"status {out}", 0, "0.00% done"),
        (f"verify {out}", 2, "unfinished"),
        (f"resume {out}", 0, "and /lse"),
        (f"attend in.h5 -o {out}", 0, "already finished"),
        (f"attend in.h5 -o {out} --causal", 2, "--overwrite"),
        (f"status {out}", 0, "finished"),
        (f"resume {out}", 0, "finished"),
        (f"info {out}", 0, "creator = cqsa_arrays"),
        (f"verify {out}", 0, ""),
        (f"compare {out}:/lse out.h5:/lse", 0, ""),
        (f"compare {out} --against cpu", 0, ""),
    ]:
        done = run_without_trial(capsys, *line.split())
        assert (done.code, text in done.out + done.err) == (code, True), (line, done)
    assert sorted(os.listdir()) == ["in.h5", "out.h5", "out.zarr"]
    os.remove("out.zarr/out/c.0.0.0.0")
    assert np.isnan(cqsa.open(out)["out"][...]).all()
    assert not cqsa.verify(out).passed


def test_calls_refuse_a_zarr_output_that_cannot_be_finished_or_read_before_any_work(monkeypatch):
    x = X.astype(ml_dtypes.bfloat16)
    with pytest.raises(
        cqsa.ArgumentError,
        match=r"out\.zarr cannot hold bfloat16, because zarr and xarray could not read it.*dtype=.float32",
    ):
        cqsa.plan(x, x, x, out="out.zarr")
    with monkeypatch.context() as patch:
        usage = shutil.disk_usage(".")._replace(free=2 * X.nbytes)
        patch.setattr(shutil, "disk_usage", lambda path: usage)
        for durable in (False, True):
            with pytest.raises(cqsa.StorageError, match="twice its size"):
                cqsa.attention(X, X, X, out="out.zarr", options=cqsa.Options(durable=durable))
        patch.setattr(zarr_output, "find_spec", lambda name: None)
        with pytest.raises(cqsa.ArgumentError, match="pip install zarr"):
            cqsa.attention(X, X, X, out="out.zarr")
    assert not os.listdir()
    assert cqsa.attention(x, x, x, out="out.zarr", dtype="float32").shape == X.shape


@needs_posix("symbolic links for ordinary users")
def test_overwrite_replaces_an_output_behind_a_link_and_the_remains_of_a_killed_call():
    cqsa.attention(X, X, X, out="out.zarr")
    os.symlink("out.zarr", "link.zarr")
    Path("out.zarr.part").touch()
    os.makedirs("out.zarr.part.new-0123abcd/store/out")
    cqsa.attention(X[0], X[0], X[0], out="link.zarr/", options=OVERWRITE)
    assert sorted(os.listdir()) == ["link.zarr", "out.zarr"]
    assert sorted(os.listdir("out.zarr/out")) == ["c.0.0", "zarr.json"]


@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("durable", [False, True])
def test_a_store_takes_the_place_of_an_empty_folder(durable, overwrite):
    """Workflow managers create the folder of an output before they run its command."""
    options = cqsa.Options(durable=durable, overwrite=overwrite)
    os.mkdir("out.zarr")
    np.testing.assert_allclose(
        cqsa.attention(X, X, X, out="out.zarr", options=options), cqsa.attention(X, X, X), atol=1e-5
    )
    os.mkdir("passes.zarr")
    cqsa.attention_backward(X, X, X, X, out="passes.zarr", options=options)
    assert set(xarray.open_zarr("passes.zarr")) >= {"dq", "dk", "dv"}
    assert sorted(os.listdir()) == ["out.zarr", "passes.zarr"]


@pytest.mark.parametrize("durable", [False, True])
@needs_posix("symbolic links for ordinary users")
def test_overwrite_removes_nothing_else(durable):
    earlier = cqsa.attention(X, X, X, out="out.zarr")
    os.symlink("out.zarr", "link")
    os.makedirs("folder.zarr/out")
    Path("file.zarr").write_text("notes")
    zarr.create_array("data.zarr", name="q", data=X)
    zarr.create_array("array.zarr", data=X)
    before = files()
    for q, out, reason in [
        (X, "folder.zarr", "is not a Zarr group"),
        (X, "file.zarr", "cannot be read as a Zarr store"),
        (X, "data.zarr", r"holds more than an output \(it also has q\)"),
        (X, "array.zarr", "holds more than an output"),
        (earlier, "out.zarr", "holds an input"),
        ("link/out", "out.zarr", "holds an input"),
        (zarr.open_group("out.zarr")["out"], "out.zarr", "holds an input"),
    ]:
        with pytest.raises(cqsa.ArgumentError, match=reason):
            cqsa.attention(q, X, X, out=out, options=cqsa.Options(overwrite=True, durable=durable))
    assert files() == before


def test_a_full_disk_keeps_the_old_store_and_the_new_result(monkeypatch):
    def full(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    old = cqsa.attention(X, X, X, out="out.zarr")[...]
    monkeypatch.setattr(zarr_output, "_copy_chunk", full)
    with pytest.raises(cqsa.StorageError, match=r"No space left.*The result is out\.zarr\.part, an \.npy file"):
        cqsa.attention(X, X, -X, out="out.zarr", options=OVERWRITE)
    assert sorted(os.listdir()) == ["out.zarr", "out.zarr.part"]
    np.testing.assert_array_equal(np.load("out.zarr.part"), -old)
    np.testing.assert_array_equal(zarr.open_array("out.zarr/out")[...], old)


def test_the_copy_holds_no_chunk_in_memory():
    outputs = [Output("out", (1, 1, 1 << 16, 64), X.dtype, Layout("nd"))]
    with OutputFile.create("out.zarr", outputs, attributes={}) as file:
        tracemalloc.start()
        try:
            file.finish()
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert os.path.getsize("out.zarr/out/c.1.0") == 8 << 20
    assert peak_bytes < 128 << 10
