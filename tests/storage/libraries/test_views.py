"""Whatever has a shape, a dtype and slices is read as these say, or refused by an error of the library."""

import itertools
import os

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.testing import check_input

X = np.random.default_rng(0).standard_normal((60, 3), "float32")
TABLE = np.zeros(60, [("id", "int64"), ("time", "float32"), ("place", "float32", (3,))])
TABLE["id"] = np.arange(60) // 20
TABLE["time"] = X[:, 0]
TABLE["place"] = X


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("in.h5", "w") as file:
        file.update(x=X, table=TABLE, seen=X[:, 0] > 0, widths=np.ones(3, "f4"))
        file.create_dataset("chunked", data=X, chunks=(7, 3))
        yield file


def test_views_pass_the_checks_of_formats(file):
    def save(array):
        return file.create_dataset(str(len(file)), data=array.astype("float64")).astype(array.dtype)

    check_input(save, dtypes=["float32"])


@pytest.mark.parametrize(
    ("view", "values"),
    [
        (lambda file: file["x"].astype("float64"), X.astype("float64")),
        (lambda file: file["table"].fields("time"), X[:, 0]),
        (lambda file: file["table"].fields("place"), X),
    ],
)
def test_views_are_inputs_of_every_operation(file, view, values):
    calls = [
        lambda x: cqsa.attention(x, x, x),
        lambda x: cqsa.top_k(x, x, 2, score=cqsa.gaussian(1)),
        lambda x: cqsa.attention_backward(x, x, x, x),
        lambda x: cqsa.linear_attention(x, x, x),
        lambda x: cqsa.map_rows(np.tanh, x),
    ]
    for call in calls:
        assert cqsa.compare(call(view(file)), call(values)).passed
    assert cqsa.verify(calls[0](values), *[view(file)] * 3).passed
    assert cqsa.compare(view(file), values, tolerance=0).passed


def test_views_are_masks_biases_and_small_arguments(file):
    def call(seen, bias, ids, widths):
        return cqsa.attention(X, X, X, mask=cqsa.segments(ids) & seen, bias=bias, score=cqsa.gaussian(widths))

    table = file["table"]
    views = file["seen"].astype("u1"), table.fields("time"), table.fields("id"), file["widths"].astype("f8")
    assert cqsa.compare(call(*views), call(X[:, 0] > 0, X[:, 0], TABLE["id"], 1)).passed


def test_a_view_has_the_layout_and_chunks_of_its_data_set(file):
    file["heads"] = X.reshape(30, 2, 3)
    file["heads"].attrs["layout"] = "nhd"
    view = file["heads"].astype("float64")
    np.testing.assert_allclose(cqsa.attention(view, view, view), cqsa.attention(*[file["heads"]] * 3), atol=1e-5)
    assert "in chunks of 7 x 3" in str(cqsa.plan(*[file["chunked"].astype("float64")] * 3))


@pytest.mark.parametrize(("name", "value"), [("scale_factor", 0.5), ("_FillValue", 1), ("dtype", "bfloat16")])
def test_a_view_does_not_hide_the_attributes_of_its_data_set(file, name, value):
    file["packed"] = np.ones((60, 3), "uint16")
    file["packed"].attrs[name] = value
    with pytest.raises(cqsa.ArgumentError, match=name.replace("dtype", "bfloat16")):
        cqsa.attention(file["packed"].astype("float32"), X, X)


def test_the_file_of_a_view_is_not_overwritten(file):
    with pytest.raises(cqsa.ArgumentError, match=r"in\.h5 is an input, and inputs are never overwritten"):
        cqsa.attention(file["x"].astype("float64"), X, X, out="in.h5", options=cqsa.Options(overwrite=True))


def test_a_change_behind_a_view_is_noticed(file):
    times = itertools.count(1)

    def touching(rows):
        os.utime("in.h5", (1, next(times)))
        return rows

    file.close()
    with h5py.File("in.h5") as opened, pytest.raises(cqsa.StorageError, match="written to during the call"):
        cqsa.map_rows(touching, opened["x"].astype("float64"))


def test_a_view_of_a_closed_file_is_refused(file):
    view = file["x"].astype("float64")
    file.close()
    for call in (
        lambda: cqsa.attention(view, X, X),
        lambda: cqsa.attention(X, X, X, mask=view),
        lambda: cqsa.attention(X, X, X, scale=view),
        lambda: cqsa.lengths(view),
        lambda: cqsa.verify(view, X, X, X),
        lambda: cqsa.compare((X, view), (X, X)),
    ):
        with pytest.raises(cqsa.ArgumentError, match="its file is closed"):
            call()


def test_columns_of_pytables(tmp_path):
    tables = pytest.importorskip("tables")
    with tables.open_file(tmp_path / "table.h5", "w") as file:
        columns = file.create_table("/", "table", TABLE).cols
        array = file.create_array("/", "x", X)
        out = cqsa.attention(columns.place, array, columns.time)
    assert cqsa.compare(out, cqsa.attention(X, X, X[:, 0])).passed
    with pytest.raises(cqsa.ArgumentError, match="its file is closed"):
        cqsa.attention(array, X, X)


def test_a_slice_of_tensorstore():
    store = pytest.importorskip("tensorstore").array(X)[5:]
    assert cqsa.compare(cqsa.attention(store, X, X), cqsa.attention(X[5:], X, X)).passed


class Sliced:
    """An array whose shape is a list, and whose slices come from ``read``."""

    dtype = "float32"

    def __init__(self, read):
        self.shape = list(X.shape)
        self._read = read

    def __getitem__(self, key):
        return self._read(key)


def test_a_shape_may_be_a_list():
    assert cqsa.compare(cqsa.attention(Sliced(X.__getitem__), X, X), cqsa.attention(X, X, X)).passed


@pytest.mark.parametrize(
    "read", [list(X).__getitem__, {}.__getitem__, lambda key: X[key] + 1j, lambda key: key.missing]
)
@pytest.mark.parametrize("out", [None, np.empty_like(X)])
def test_slices_that_fail_are_an_error_of_the_library(read, out):
    with pytest.raises(cqsa.StorageError, match="q: its slice"):
        cqsa.attention(Sliced(read), X, X, out=out)
