"""A call warns once of a Dask array whose slices each compute its whole source, and of no other."""

import subprocess
import sys

import dask.array as da
import numpy as np
import pytest
import xarray as xr
from support.cases.dense import assert_close
from support.command_line import environment

import cqsa_arrays as cqsa
from cqsa_arrays.storage.libraries import recomputation

X = np.random.default_rng(0).normal(3, 1, (60_000, 16))
CHUNK_ROWS = 5000  # a slice would join smaller chunks
WINDOW = cqsa.window(8, 0)


@pytest.fixture(autouse=True)
def verdicts(tmp_path, monkeypatch):
    """The result of each examination of a graph. A quiet call proves nothing unless it has made one."""
    monkeypatch.chdir(tmp_path)
    results = []
    is_recomputed = recomputation._is_recomputed

    def recorded(array, axis):
        results.append(is_recomputed(array, axis))
        return results[-1]

    monkeypatch.setattr(recomputation, "_is_recomputed", recorded)
    return results


def lazy(array=X, chunks=(CHUNK_ROWS, -1)):
    return da.from_array(array, chunks=chunks).map_blocks(np.copy)


def centred(x, axis=0):
    return x - x.mean(axis, keepdims=True)


def centred_in_xarray():
    x = xr.DataArray(lazy(), dims=("time", "feature"))
    return x - x.mean("time")


def joined_files():
    for number, rows in enumerate(np.split(X, len(X) // CHUNK_ROWS)):
        xr.Dataset({"x": (("time", "feature"), rows)}).to_netcdf(f"{number:02}.nc")
    return xr.open_mfdataset("*.nc", combine="nested", concat_dim="time").x


def divided_file():
    np.save("x.npy", X)
    return da.from_array(cqsa.open("x.npy"), chunks=-1, name=False).rechunk((CHUNK_ROWS, -1))


def smoothed(boundary, chunk_rows=CHUNK_ROWS):
    x = lazy(chunks=(chunk_rows, -1)) + 1
    return x.map_overlap(lambda block: block + np.roll(block, 1, 0), depth={0: 2}, boundary=boundary)


def attend(x, **keywords):
    return cqsa.attention(x, x, x, mask=WINDOW, **keywords)


RECOMPUTED = {
    "centred": lambda: centred(lazy()),
    "chunks of columns": lambda: centred(lazy(chunks=(CHUNK_ROWS, 8))),
    "scaled": lambda: lazy() / abs(lazy()).max(),
    "selected rows": lambda: centred(lazy()[da.from_array(X[:, 0] > 1, CHUNK_ROWS)].compute_chunk_sizes()),
    "mean of an unknown number of rows": lambda: lazy() - lazy()[lazy()[:, 0] > 1].mean(0),
    "DataArray": centred_in_xarray,
    "Variable": lambda: centred_in_xarray().variable,
}
COMPUTED_ONCE = {
    "plain": lazy,
    "computed reduction": lambda: lazy() - lazy().mean(0).compute(),
    "persisted reduction": lambda: lazy() - lazy().mean(0).persist(),
    "persisted": lambda: centred(lazy()).persist(),
    "reduction of each row": lambda: centred(lazy(chunks=(10_000, 2)), axis=1),
    "open_mfdataset": joined_files,
    "map_overlap": lambda: smoothed("reflect"),
    "periodic map_overlap": lambda: smoothed("periodic", chunk_rows=12_000),
    "product": lambda: lazy(chunks=(CHUNK_ROWS, 8)) @ lazy(X[:16], chunks=8),
    "merged chunks": lambda: lazy(chunks=(700, -1)).rechunk((CHUNK_ROWS, -1)),
    "divided chunk of a file": divided_file,
    "divided chunk in memory": lambda: da.from_array(X, chunks=-1).rechunk((CHUNK_ROWS, -1)),
}


@pytest.mark.parametrize("name", RECOMPUTED)
def test_a_lazy_reduction_gives_one_warning_and_the_same_result(name, caplog):
    x = RECOMPUTED[name]()
    out = attend(x)
    [warning] = caplog.messages
    assert "Dask computes much of its source again for each slice" in warning
    assert "x - x.mean(0).compute()" in warning
    assert_close(np.asarray(out), attend(np.asarray(x)))


@pytest.mark.parametrize("name", COMPUTED_ONCE)
def test_other_graphs_give_none(name, caplog, verdicts):
    attend(COMPUTED_ONCE[name]())
    assert verdicts == [False]
    assert caplog.messages == []


CALLS = {
    "three arrays": lambda x: cqsa.attention(x, 2 * x, 3 * x, mask=WINDOW),
    "several passes": lambda x: cqsa.attention_backward(X, x, x, x, mask=WINDOW),
    "heads": lambda x: attend(x[None]),
    "patches": lambda x: attend(cqsa.patches(x, 1, axes=0), memory="20MiB"),
    "layer": cqsa.rms_norm,
    "kernel matrix": lambda x: cqsa.kernel_matrix(x, X[:4], score=cqsa.gaussian(2)) @ np.ones(4),
}


@pytest.mark.parametrize("name", CALLS)
def test_each_call_warns_once(name, caplog):
    x = centred(lazy())
    for calls in (1, 2):
        CALLS[name](x)
        assert len(caplog.messages) == calls


def test_a_few_slices_give_none(caplog, verdicts):
    cqsa.rms_norm(centred(lazy(chunks=(20_000, -1))))
    assert verdicts == []
    assert caplog.messages == []


def test_the_common_neighbour_of_a_few_chunks_is_not_taken_for_a_reduction():
    assert not recomputation._is_recomputed(smoothed("reflect", chunk_rows=20_000), 0)


def test_a_data_array_may_be_loaded_during_the_call():
    x = xr.DataArray(lazy(), dims=("time", "feature"))

    def load_and_negate(rows):
        if len(rows) > 100:  # not in the trial before the call opens its inputs
            x.load()
        return -rows

    out = cqsa.map_rows(load_and_negate, x, memory="12MiB", out=np.empty_like(X))
    np.testing.assert_array_equal(out, -X)


def test_the_examination_computes_nothing():
    blocks = []
    x = lazy().map_blocks(lambda block: blocks.append(block) or block, meta=X[:0])
    assert recomputation._is_recomputed(centred(x), 0)
    assert blocks == []


def test_an_error_of_the_examination_does_not_end_the_call(monkeypatch, caplog, verdicts):
    monkeypatch.setattr(recomputation, "dask_shared_elements", lambda *_: 1 / 0)
    assert_close(attend(centred(lazy())), attend(centred(X)))
    assert verdicts == [False]
    assert caplog.messages == []


EXPRESSION_ARRAY = """
import dask.array as da
from cqsa_arrays.system.library_internals import dask_shared_elements

x = da.ones((600, 8), chunks=(50, 8))
print(hasattr(x, "expr"), dask_shared_elements(x - x.mean(0), 0, (0, 11)))
"""


@pytest.mark.slow
def test_arrays_of_expressions_are_skipped():
    pytest.importorskip("dask", minversion="2025.1")  # earlier versions need the package dask-expr for them
    variables = environment(DASK_ARRAY__QUERY_PLANNING="True")  # Dask reads it when it is imported
    printed = subprocess.check_output([sys.executable, "-c", EXPRESSION_ARRAY], env=variables, text=True)
    is_expression, elements = printed.split()
    if is_expression != "True":
        pytest.skip("this version of Dask has no arrays of expressions")
    assert float(elements) == 0
