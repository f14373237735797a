"""Every role of an array in a call, and every kind of array that can hold the same values."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import dask.array as da
import h5py
import netCDF4
import numpy as np
import xarray as xr
import zarr

import cqsa_arrays as cqsa

TOKENS, FEATURES = 12, 3
LABELS = {"time": 100 + 2 * np.arange(TOKENS), "feature": [10, 30, 50], "unit": [1, 2, 3, 4]}
ROWS = ("time", "feature")
STEP = 1 / 64  # all values are multiples of it, so that packing loses nothing
_RNG = np.random.default_rng(0)
Q, K, V, GRAD = _RNG.integers(-100, 100, (4, TOKENS, FEATURES)) * STEP
WEIGHT = _RNG.integers(-100, 100, (4, FEATURES)) * STEP
SQUARE = _RNG.integers(-100, 100, (FEATURES, FEATURES)) * STEP
NUMBERS = _RNG.integers(-100, 100, TOKENS) * STEP
FLAGS = (np.arange(TOKENS) % 5 != 1).astype("i1")
IDS = np.array([3, 3, 3, 1, 1, 0, 0, 0, 0, 2, 2, 3])
POSITIONS = np.cumsum(_RNG.integers(1, 4, TOKENS)) * 1.0
ARE_NEAR = abs(POSITIONS[:, None] - POSITIONS) <= 4


def weights(q=Q, k=K, bias=0.0, visible=True):
    scaled = np.where(visible, np.exp(q @ k.T / np.sqrt(FEATURES) + bias), 0)
    return scaled / scaled.sum(-1, keepdims=True)


def query_gradient():
    shares = weights()
    of_shares = GRAD @ V.T
    of_scores = shares * (of_shares - (shares * of_shares).sum(-1, keepdims=True))
    return of_scores @ K / np.sqrt(FEATURES)


def mean_of_cells():
    """All scores are 0, so each of the cells of V, seen as a grid, gets the mean of those up to itself."""
    return (np.cumsum(V) / np.arange(1, V.size + 1))[:, None]


def labelled(values, dims):
    return xr.DataArray(values, {name: LABELS[name] for name in dims}, dims, "x")


def in_file(values, name):
    """Return another input of the call, with labels. A cluster can read it, and nothing is reordered to match it."""
    labelled(values, ROWS).to_netcdf(f"{name}.nc")
    return f"{name}.nc:/x"


def in_xarray(values, name):
    """Like ``in_file``, but other arrays of xarray and pandas are reordered to match it."""
    return labelled(values, ROWS)


def attention(other, **given):
    inputs = [given.pop(name) if name in given else other(x, name) for name, x in zip("qkv", (Q, K, V), strict=True)]
    return cqsa.attention, inputs, given


def as_argument(name):
    return lambda array, other: attention(other, **{name: array})


def as_ids(ids, other):
    return attention(other, mask=cqsa.segments(ids))


def as_positions(positions, other):
    table = cqsa.table(positions)
    return attention(other, mask=lambda query, key: abs(table[query] - table[key]) <= 4)


def _with_table(table, product, key):
    return product + table[key]


def as_table(numbers, other):
    return attention(other, score=partial(_with_table, cqsa.table(numbers)))


def as_weight(weight, other):
    return cqsa.linear, [other(Q, "x0"), weight], {}


def as_residual(residual, other):
    np.save("weight.npy", SQUARE)
    return cqsa.linear, [other(Q, "x0"), "weight.npy"], {"residual": residual}


def as_cells(cells, other):
    np.save("zeros.npy", np.zeros((V.size, 1)))
    return cqsa.attention, ["zeros.npy", "zeros.npy", cqsa.patches(cells, 1)], {"causal": True}


def as_grad_output(grad_output, other):
    _, inputs, _ = attention(other)
    return cqsa.attention_backward, [*inputs, grad_output], {}


class Role(NamedTuple):
    """``call`` returns an operation and its arguments, whose first result is ``expected``.

    It takes an array of the ``values``, and the function that makes the other inputs.
    """

    values: np.ndarray
    dims: tuple[str, ...]
    call: Callable[[Any, Callable], tuple[Callable, list, dict]]
    expected: np.ndarray
    has_layout: bool = False


ROLES = {
    "q": Role(Q, ROWS, as_argument("q"), weights() @ V, has_layout=True),
    "k": Role(K, ROWS, as_argument("k"), weights() @ V, has_layout=True),
    "v": Role(V, ROWS, as_argument("v"), weights() @ V, has_layout=True),
    "mask": Role(FLAGS, ("time",), as_argument("mask"), weights(visible=FLAGS == 1) @ V),
    "bias": Role(NUMBERS, ("time",), as_argument("bias"), weights(bias=NUMBERS) @ V),
    "ids": Role(IDS, ("time",), as_ids, weights(visible=IDS[:, None] == IDS) @ V),
    "positions": Role(
        POSITIONS, ("time",), as_positions, weights(visible=abs(POSITIONS[:, None] - POSITIONS) <= 4) @ V
    ),
    "table": Role(NUMBERS, ("time",), as_table, weights(bias=NUMBERS) @ V),
    "weight": Role(WEIGHT, ("unit", "feature"), as_weight, Q @ WEIGHT.T),
    "residual": Role(V, ROWS, as_residual, Q @ SQUARE.T + V, has_layout=True),
    "patches": Role(V, ROWS, as_cells, mean_of_cells()),
    "grad_output": Role(GRAD, ROWS, as_grad_output, query_gradient(), has_layout=True),
}


class Stored(NamedTuple):
    """The ``array`` that a kind is made from, and the ``encoding`` that its file gets."""

    array: xr.DataArray
    encoding: dict

    def to_netcdf(self, path="x.nc", rows=slice(None)):
        part = self.array.isel(time=rows, missing_dims="ignore")
        part.to_netcdf(path, encoding={"x": {"_FillValue": None} | self.encoding})
        return path


def as_stored(role, form):
    """Return the values of a role in one of the ``FORMS``."""
    array = labelled(role.values, role.dims)
    if form == "reordered":
        name = "time" if "time" in role.dims else "feature"
        return Stored(array.roll({name: 1}, roll_coords=True).isel({name: slice(None, None, -1)}), {})
    if form == "labelled":
        return Stored(array, {})
    array = xr.DataArray(role.values, name="x", dims=role.dims)
    if form == "packed":
        return Stored(array, {"dtype": "i2", "scale_factor": STEP, "_FillValue": -9999})
    if form == "layout":
        # By default, the first of three axes would have the heads.
        return Stored(xr.DataArray(role.values[:, None], name="x", attrs={"layout": "nhd"}), {})
    return Stored(array, {})


def in_memory_map(stored, files):
    np.save("x.npy", stored.array.values)
    return np.load("x.npy", mmap_mode="r")


def in_netcdf4(stored, files):
    return files.enter_context(netCDF4.Dataset(stored.to_netcdf()))["x"]


def in_zarr(stored, files):
    stored.array.to_dataset().to_zarr("x.zarr", encoding={"x": stored.encoding}, consolidated=False)
    return zarr.open_group("x.zarr", mode="r")["x"]


def in_lazy_xarray(stored, files):
    return files.enter_context(xr.open_dataarray(stored.to_netcdf()))


def in_pattern(stored, files):
    for number, rows in enumerate((slice(5), slice(5, None))):
        stored.to_netcdf(f"x-{number}.nc", rows)
    return "x-*.nc:/x"


def as_result(stored, files):
    name = f"{stored.to_netcdf()}:/x"
    return cqsa.map_rows(np.copy, name, out="result.h5")


class Kind(NamedTuple):
    """``make`` returns an array of this kind, which can have these ``forms``. ``other`` makes the inputs beside it."""

    make: Callable
    forms: tuple[str, ...]
    other: Callable = in_file


PLAIN = ("plain",)
WITH_LABELS = ("plain", "labelled", "reordered")
FORMS = (*WITH_LABELS, "packed", "layout")
KINDS = {
    "NumPy": Kind(lambda stored, files: stored.array.values, PLAIN),
    "memory map": Kind(in_memory_map, PLAIN),
    "h5py": Kind(lambda stored, files: files.enter_context(h5py.File(stored.to_netcdf()))["x"], FORMS),
    "netCDF4": Kind(in_netcdf4, (*WITH_LABELS, "packed")),
    "Zarr": Kind(in_zarr, FORMS),
    "xarray": Kind(lambda stored, files: stored.array, WITH_LABELS, in_xarray),
    "lazy xarray": Kind(in_lazy_xarray, (*WITH_LABELS, "packed"), in_xarray),
    "pandas": Kind(lambda stored, files: stored.array.to_pandas(), WITH_LABELS, in_xarray),
    "Dask": Kind(lambda stored, files: da.from_array(in_netcdf4(stored, files), 5, lock=True), ("plain", "packed")),
    "name": Kind(lambda stored, files: f"{stored.to_netcdf()}:/x", FORMS),
    "opened name": Kind(lambda stored, files: cqsa.open(f"{stored.to_netcdf()}:/x"), FORMS),
    "pattern": Kind(in_pattern, (*WITH_LABELS, "packed")),
    "result": Kind(as_result, WITH_LABELS),
}


def exists(role_name, kind_name, form):
    """Whether an array of this kind and form can hold the values of the role at all."""
    role = ROLES[role_name]
    if form == "packed" and role.values.dtype.kind != "f":  # packing gives floats
        return False
    if form == "layout" and not role.has_layout:
        return False
    if form == "reordered" and role_name in ("q", "patches"):  # the result follows their order
        return False
    if kind_name == "pattern" and "time" not in role.dims:
        return False
    return kind_name != "result" or role.dims == ROWS  # a result has no other labels than those of its rows
