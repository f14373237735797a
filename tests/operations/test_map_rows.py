"""A function of the caller over rows."""

import gc
import os
import weakref
from pathlib import Path

import numpy as np
import pytest
from support.cases.layer_cases import rows

import cqsa_arrays as cqsa

TRIALS = 3  # calls of the function before the work
X, IDS = rows(3, 500, 6), np.arange(500) % 7


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("out", [None, "out.h5", "out.npy", "out.safetensors"])
@pytest.mark.parametrize(
    ("function", "arrays"),
    [
        (np.add, (X, X[0])),
        (np.negative, (X.astype("f2"),)),
        (np.negative, (X.astype("bfloat16"),)),
        (lambda x: x.max(axis=-1), (X,)),
        (lambda x: x.argmax(axis=-1), (X,)),
        (lambda x: x[..., :2] * np.float64(np.pi), (X,)),
        (lambda x: x > 0, (X,)),
        (lambda x: x[..., 0] > 0, (X,)),
        (lambda ids: X[0, ids], (IDS,)),
        (lambda x, keep: x * ~keep[:, None], (X[0], IDS > 2)),
    ],
)
def test_shapes_and_types_are_those_of_the_function(function, arrays, out):
    got, expected = cqsa.map_rows(function, *arrays, out=out, block_rows=100), function(*arrays)
    assert (got.shape, got.dtype, got[...].tobytes()) == (expected.shape, expected.dtype, expected.tobytes())


@pytest.mark.parametrize("dtype", ["uint64", "uint8", "int16", "bool"])
def test_integers_of_the_wanted_type_are_exact(dtype):
    def function(x):
        return (-(x > 0).astype("i8")).astype(dtype)

    lanes = cqsa.Options(durable=True, lanes=2)
    for call in (
        {"dtype": dtype},
        {"out": np.empty(X.shape, dtype)},
        {"dtype": dtype, "out": "o.zarr", "options": lanes},
    ):
        got = cqsa.map_rows(function, X, **call)
        assert (got.dtype, got[...].tobytes()) == (dtype, function(X).tobytes())
    with pytest.raises(cqsa.ArgumentError, match=f"which {dtype} cannot hold"):
        cqsa.map_rows(lambda x: (x > 0) * -(2**40), X, dtype=dtype)


def test_a_job_of_booleans_that_was_begun_as_int64_continues():
    def call(dtype=None, **options):
        return cqsa.map_rows(np.signbit, X, dtype=dtype, out="o.h5", options=cqsa.Options(durable=True, **options))

    with pytest.raises(cqsa.JobStopped):
        call("int64", max_time=1e-9, chunks=3)
    assert call()[...].tobytes() == np.signbit(X).astype("int64").tobytes()


def test_each_row_comes_once_as_a_copy_and_the_function_is_not_kept():
    x, sizes = X.copy(), []

    def doubled(block):
        sizes.append(len(block))
        return np.multiply(block, 2, out=block)

    assert (cqsa.map_rows(doubled, x.swapaxes(0, 1), layout="nhd", block_rows=2) == 2 * x.swapaxes(0, 1)).all()
    assert (max(sizes), sum(sizes[TRIALS:])) == (2, 1500)
    alive = weakref.ref(doubled)
    del doubled
    gc.collect()
    assert alive() is None


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((lambda x: x[1:], X), r"shape \(2, 6\) for 3 rows"),
        ((lambda x: x[:50], X), r"shape \(50, 6\) for"),
        ((lambda x: x @ x.T, X), "depends on the other rows"),
        ((lambda x: np.zeros((len(x), len(x))), X), "but its first rows had the shape"),
        ((np.sum, X), "returns a single number"),
        ((np.fft.fft, X), "complex"),
        ((lambda x: [row.max() for row in x], X), r"numpy\.asarray\(result\)"),
        ((lambda x: (x, x), X), "column_stack"),
        ((lambda x: ~x.argmax(axis=-1).astype("u8"), X), "dtype='uint64'"),
        ((np.add, X, X[:, 1:]), "array1.*499"),
        ((np.negative, IDS + 2**60), r"array0.*2\*\*53"),
        ((X, np.abs), "Pass it first"),
        ((np.abs,), "at least one"),
    ],
)
def test_bad_functions_leave_no_file(arguments, message):
    with pytest.raises(cqsa.ArgumentError, match=message):
        cqsa.map_rows(*arguments, out="out.h5")
    assert not os.listdir()


def test_only_the_same_call_continues_or_skips_a_job():
    np.save("x.npy", X)
    sizes = []

    def scaled(factor):
        return lambda x: sizes.append(len(x)) or (x * factor * len("in no file")).clip(-99, 99)

    def run(function, **options):
        return cqsa.map_rows(function, "x.npy", out="o.h5", block_rows=9, options=cqsa.Options(durable=True, **options))

    with pytest.raises(cqsa.JobStopped):
        run(scaled(1), max_time=1e-9)
    assert not any(b"in no file" in path.read_bytes() for path in Path().rglob("*") if path.is_file())
    for call in (cqsa.resume, cqsa.run_lane):
        with pytest.raises(cqsa.ArgumentError, match="Repeat the call"):
            call("o.h5")
    for other in (scaled(2), lambda x: (x * 10).clip(-98, 98)):
        with pytest.raises(cqsa.ArgumentError, match="fingerprint"):
            run(other)
    for result in (run(scaled(1)), run(scaled(1)), cqsa.resume("o.h5")):
        assert (result[...] == X * 10).all()
    assert sum(sizes) == 1500 + 4 * TRIALS * 3
    with pytest.raises(cqsa.ArgumentError, match="exists"):
        run(scaled(2))
    with pytest.raises(cqsa.ArgumentError, match="the function is not stored"):
        cqsa.verify("o.h5")


@pytest.mark.parametrize("threads", [1, 2])
def test_the_error_state_of_the_caller_does_not_reach_the_blocks(threads):
    states = []

    def function(x):
        states.append(np.geterr()["divide"])
        return x

    with np.errstate(divide="raise"):
        cqsa.map_rows(function, X, block_rows=100, options=cqsa.Options(threads=threads))
    assert set(states[TRIALS:]) == {"warn"}


def test_a_changed_input_is_named_in_place_of_the_function():
    def call(x, **options):
        np.save("x.npy", x)
        return cqsa.map_rows(np.negative, "x.npy", out="o.h5", options=cqsa.Options(durable=True, **options))

    with pytest.raises(cqsa.JobStopped):
        call(X, max_time=1e-9, chunks=3)
    with pytest.raises(cqsa.StorageError, match=r"x\.npy is not the input"):
        call(X + 1)
    assert (call(X)[...] == -X).all()


def test_columns_with_the_same_labels_are_matched(caplog):
    import pandas as pd
    import xarray as xr

    a = pd.DataFrame(X[0], columns=list("uvwxyz"))
    moved, other = a[list("zuvwxy")][::-1], a.rename(columns=str.upper)
    assert not cqsa.map_rows(np.subtract, a, moved).any()
    assert not cqsa.map_rows(lambda _, a, b: a - b, other, a, moved).any()
    assert not cqsa.map_rows(np.subtract, *(xr.DataArray(one, dims=("time", "f")) for one in (a, moved))).any()
    assert not cqsa.map_rows(np.subtract, a, other).any()
    assert not caplog.text
    lagged = cqsa.map_rows(np.subtract, a.iloc[:, 1:], a.iloc[:, :-1])
    np.testing.assert_array_equal(lagged, np.diff(a))
    assert not caplog.text
    with pytest.raises(cqsa.ArgumentError, match=r"its labels \[v, u, w.*\.values"):
        cqsa.map_rows(np.subtract, a, a.set_axis(list("vuwxyt"), axis=1))
    for name, one in {"a.nc": a, "b.nc": moved[::-1]}.items():
        xr.DataArray(one, dims=("time", "f"), name="x").to_netcdf(name, engine="h5netcdf")
    with pytest.raises(cqsa.ArgumentError, match="Files are not reordered"):
        cqsa.map_rows(np.subtract, "a.nc:/x", "b.nc:/x")
