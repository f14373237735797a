"""Drawn requests whose inputs have labels, packing and layouts, with the values that they mean."""

from contextlib import ExitStack
from dataclasses import dataclass, field

import dask.array as da
import h5py
import netCDF4
import numpy as np
import pandas as pd
import xarray as xr
import zarr

import cqsa_arrays as cqsa

DIMS = ("head", "time", "feature")
STEP = 1 / 64  # all values are multiples of it, so that packing loses nothing
PACKING = {"dtype": "i2", "scale_factor": STEP, "_FillValue": -9999}


def as_xarray(values, times):
    return xr.DataArray(values, {"time": times}, DIMS, "x")


def netcdf_name(values, times, name, files):
    as_xarray(values, times).to_netcdf(f"{name}.nc", encoding={"x": PACKING})
    return f"{name}.nc:/x"


def lazy_xarray(values, times, name, files):
    netcdf_name(values, times, name, files)
    return files.enter_context(xr.open_dataarray(f"{name}.nc"))


def transposed_xarray(values, times, name, files):
    return as_xarray(values, times).transpose("time", "head", "feature").chunk(time=7)


def packed_dask(values, times, name, files):
    netcdf_name(values, times, name, files)
    return da.from_array(files.enter_context(netCDF4.Dataset(f"{name}.nc"))["x"], chunks=(1, 9, -1), lock=True)


def zarr_with_layout(values, times, name, files):
    return zarr.create_array(f"{name}.zarr", data=values.swapaxes(0, 1), attributes={"layout": "nhd"})


def h5py_with_layout(values, times, name, files):
    with h5py.File(f"{name}.h5", "w") as file:
        file["x"] = values.swapaxes(0, 1)
        file["x"].attrs["layout"] = "nhd"
    return files.enter_context(h5py.File(f"{name}.h5"))["x"]


def map_of_output(values, times, name, files):
    """The file states another layout, which its map does not have."""
    cqsa.attention(values, values, values, mask=cqsa.window(0, 0), layout="nhd", out=f"{name}.npy")
    return np.load(f"{name}.npy", mmap_mode="r")


FORMS = (netcdf_name, lazy_xarray, transposed_xarray, packed_dask, zarr_with_layout, h5py_with_layout, map_of_output)
WITH_LABELS = (netcdf_name, lazy_xarray, transposed_xarray)
REORDERED_BY_LABELS = (lazy_xarray, transposed_xarray)
TOKENS_FIRST = (transposed_xarray, zarr_with_layout, h5py_with_layout)


@dataclass
class DrawnRequest:
    """``expected`` is the result in float64, in the order of the axes of q."""

    arrays: list = field(default_factory=list)
    keywords: dict = field(default_factory=dict)
    expected: np.ndarray = None
    is_reordered: bool = False  # a cluster refuses such a request
    features: set = field(default_factory=set)


def draw_request(seed, files: ExitStack):
    """Draw a request of attention, and write its files to the working directory."""
    rng = np.random.default_rng(seed)
    heads, tokens = int(rng.integers(2, 4)), int(rng.integers(20, 40))
    times = 100 + 2 * np.arange(tokens)
    q, k, v = rng.integers(-128, 128, (3, heads, tokens, 3)) * STEP
    forms = [FORMS[number] for number in rng.integers(len(FORMS), size=3)]
    if rng.random() < 0.5:
        forms = [REORDERED_BY_LABELS[number] for number in rng.integers(2, size=3)]
    if forms[2] is transposed_xarray and not set(forms[:2]) & set(WITH_LABELS):  # no names that v could follow
        forms[2] = lazy_xarray
    q_form, k_form, v_form = forms
    request = DrawnRequest(features={form.__name__ for form in forms})

    v_order, v_times = np.arange(tokens), times
    change = rng.integers(4)
    if change == 0 and {k_form, v_form} <= set(REORDERED_BY_LABELS):
        v_order = rng.permutation(tokens)
        request.is_reordered = True
        request.features.add("reordered v")
    elif change == 1 and {k_form, v_form} <= set(WITH_LABELS):
        v_times = times + 2
        request.features.add("shifted labels")
    request.arrays = [
        q_form(q, times, "q", files),
        k_form(k, times, "k", files),
        v_form(v[:, v_order], v_times[v_order], "v", files),
    ]

    may_reorder = {q_form, k_form} <= set(REORDERED_BY_LABELS)
    mask, visible = draw_mask(rng, times, request.features, may_reorder=may_reorder)
    request.keywords["mask"] = mask
    scores = q @ k.swapaxes(1, 2) / np.sqrt(3)
    if rng.random() < 0.4:
        slopes = rng.random(heads)
        request.keywords["bias"] = cqsa.alibi(pd.Series(slopes))
        scores -= slopes[:, None, None] * abs(np.subtract.outer(np.arange(tokens), np.arange(tokens)))
        request.features.add("labelled slopes")
    weights = np.where(visible, np.exp(scores), 0)
    expected = weights @ v / np.maximum(weights.sum(-1, keepdims=True), 1e-300)
    request.expected = expected.swapaxes(0, 1) if q_form in TOKENS_FIRST else expected
    return request


def draw_mask(rng, times, features, *, may_reorder):
    """Return labelled segments that are combined with other masks, and the pairs that they show."""
    tokens = len(times)
    query, key = np.ogrid[:tokens, :tokens]
    ids = rng.integers(3, size=tokens)
    if rng.random() < 0.5:
        ids.sort()
    labelled = pd.Series(ids, times) if rng.random() < 0.5 else xr.DataArray(ids, {"time": times})
    if may_reorder:
        labelled = permuted(labelled, rng)
        features.add("reordered ids")
    mask = cqsa.segments(labelled)
    visible = ids[query] == ids[key]

    width = int(rng.integers(1, 9))
    keep = rng.random(tokens) < 0.8
    np.save("keep.npy", keep)
    others = {
        "causal": (cqsa.causal(width), key <= query + width),
        "window": (cqsa.window(width, 0), (query - width <= key) & (key <= query)),
        "function": (lambda query, key: abs(query - key) <= width, abs(query - key) <= width),
        "array in a file": ("keep.npy", keep[key]),
        "array in Dask": (da.from_array(keep, chunks=11), keep[key]),
    }
    for name in rng.permutation(list(others))[: rng.integers(3)]:
        other, shown = others[name]
        is_union = rng.random() < 0.3
        mask = mask | other if is_union else mask & other
        visible = visible | shown if is_union else visible & shown
        features.add(str(name))
    return mask, visible


def permuted(labelled, rng):
    order = rng.permutation(len(labelled))
    return labelled.iloc[order] if isinstance(labelled, pd.Series) else labelled[order]
