"""Arrays in files and patches yield their rows, so pandas takes them for arrays."""

import dask.array as da
import h5py
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.storage_files import normal

import cqsa_arrays as cqsa

X = normal((6, 2))


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.zarr"])
def test_a_result_is_a_column_of_pandas(out):
    result = cqsa.log_sum_exp(X, X, out=out)
    table = pd.DataFrame({"id": range(len(X))})
    table["density"] = result
    np.testing.assert_array_equal(table["density"].to_numpy(), result[...], strict=True)
    np.testing.assert_array_equal(pd.Series(result).to_numpy(), result[...], strict=True)


def in_file(array=X):
    with h5py.File("x.h5", "w") as file:
        file["x"] = array
    return cqsa.open("x.h5:/x")


MATRICES = {"file": in_file, "patches": lambda: cqsa.patches(X, 3)}


@pytest.mark.parametrize("make", MATRICES.values(), ids=MATRICES)
def test_libraries_find_the_rows_of_a_matrix(make):
    matrix = make()
    rows = matrix[...]
    np.testing.assert_array_equal(list(matrix), rows, strict=True)
    np.testing.assert_array_equal(pd.DataFrame(matrix).to_numpy(), rows, strict=True)
    np.testing.assert_array_equal(xr.DataArray(matrix).values, rows, strict=True)
    np.testing.assert_array_equal(da.from_array(matrix, 2).compute(), rows, strict=True)


@pytest.mark.parametrize("make", MATRICES.values(), ids=MATRICES)
def test_a_row_is_read_only_when_it_is_asked_for(make, monkeypatch):
    matrix = make()
    keys = []
    monkeypatch.setattr(type(matrix), "__getitem__", lambda _, key: keys.append(key))
    rows = iter(matrix)
    next(rows)
    next(rows)
    assert keys == [0, 1]


def test_an_array_without_rows_yields_none():
    assert list(in_file(X[:0])) == []


def test_a_cell_of_objects_can_hold_the_array_itself():
    array = in_file()
    table = pd.DataFrame({"result": [None, None]})
    table.at[0, "result"] = array
    assert table.at[0, "result"] is array
