"""Copy arrays of Dask and xarray to Zarr arrays beside the output. Their values may be in no file as they are."""

from __future__ import annotations

import os
import re
import secrets
import shutil
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Any

import numpy as np

from ..calls.request import Request
from ..durable.call_record import is_unfinished
from ..storage import check_target, read_whole
from ..storage.conventions import library_of, missing_marks
from ..storage.dtypes import BFLOAT16
from ..storage.zarr.store import metadata_file
from ..system.errors import ArgumentError, as_storage_error
from ..system.platforms import host

# The name of the values of an xarray.DataArray, in a group with their labels.
VALUES = "cqsa_values"


def is_lazy(array: Any) -> bool:
    """Whether ``array`` is a Dask array, which is not computed yet."""
    return library_of(array) == "dask" and hasattr(array, "to_zarr")


def _compute_here(array: Any) -> Any:
    return array.compute(scheduler="synchronous")


class Copies:
    """Writes arrays block by block to the folder ``out + ".inputs"``. ``compute`` returns the value of a Dask array.

    An unfinished job goes on with what was written for it. Otherwise arrays are written anew: Dask gives them names,
    but what a name stands for may have changed since.
    """

    def __init__(self, compute: Callable[[Any], Any] = _compute_here) -> None:
        self._compute, self._written = compute, set[str]()

    def place_of(self, array: Any, argument: str, request: Request) -> str | None:
        """Return the path of a Zarr array with the content of ``array``; None if that is not of Dask or xarray."""
        is_labelled = library_of(array) == "xarray" and hasattr(array, "dtype")
        if not (is_labelled or is_lazy(array)):
            return None
        if not (find_spec("dask") and find_spec("zarr")):
            remedy = "Pass the name of its file, or install them: pip install dask zarr."
            raise ArgumentError(argument, type(array).__name__, "the packages dask and zarr, which copy it", remedy)
        from dask.base import tokenize

        _check_copyable(array, argument)
        is_distributed = array.chunks is not None  # other arrays are in this process, or are read by it
        array = array if is_distributed else array.chunk("auto")
        name = f"xarray-{tokenize(array)}" if is_labelled else array.name
        store = f"{request.out}.inputs/{re.sub(r'[^0-9A-Za-z-]', '-', name)}.zarr"
        goes_on = is_unfinished(request.out) and not request.options.restart
        if store not in self._written and not (goes_on and os.path.exists(store)):
            with as_storage_error(f"{argument} cannot be copied to {store}"):
                _copy(array, argument, store, request, self._compute if is_distributed else _compute_here)
        self._written.add(store)
        return store if is_lazy(array) else os.path.join(store, VALUES)


def _check_copyable(array: Any, argument: str) -> None:
    if array.dtype.kind not in "biuf" and array.dtype != BFLOAT16:
        raise ArgumentError(argument, f"dtype {array.dtype}", "real numbers", "Convert it with astype.")
    if not array.ndim or not array.size > 0:  # Dask's unknown lengths are NaN
        remedy = f"If lengths are unknown, compute them: {argument}.compute_chunk_sizes()."
        raise ArgumentError(argument, f"shape {array.shape}", "axes with known lengths of at least 1", remedy)


def _copy(array: Any, argument: str, store: str, request: Request, compute: Callable[[Any], Any]) -> None:
    """Write the Zarr store, unless an equal one exists: the output may be there already, and name that copy."""
    import zarr

    os.makedirs(os.path.dirname(store), exist_ok=True)
    unfinished = f"{store}.{secrets.token_hex(4)}"
    lazy, name = (array, "") if is_lazy(array) else (array.data, VALUES)
    try:
        lazy = lazy.rechunk(lazy.chunksize)  # Zarr needs equal blocks
        new, old = _create(array, argument, unfinished, lazy.chunksize), None
        if metadata_file(store, name):
            old = zarr.open_array(os.path.join(store, name), mode="r")
            old = old if (old.shape, old.dtype, dict(old.attrs)) == (new.shape, new.dtype, dict(new.attrs)) else None
        write = partial(_write_block, new=new, old=old, argument=argument)
        flags = np.empty((0,) * lazy.ndim, bool)
        task = f"cqsa-copy-{secrets.token_hex(16)}"
        if compute(lazy.map_blocks(write, chunks=(1,) * lazy.ndim, meta=flags, dtype=bool, name=task).any()):
            check_target(request.out, (), overwrite=request.options.overwrite, of_job=True)
            shutil.rmtree(store, ignore_errors=True)
            host.rename(unfinished, store)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def _create(array: Any, argument: str, store: str, chunks: tuple[int, ...]) -> Any:
    """Return an empty Zarr array like ``array``, with the names and labels by which inputs are matched."""
    import zarr

    attributes: dict[str, Any] = {key: np.asarray(one).tolist() for key, one in missing_marks(array, argument).items()}
    dtype = array.dtype.newbyteorder("=")
    if array.dtype == BFLOAT16:  # Zarr has no such type
        dtype, attributes["dtype"] = np.dtype(np.uint16), "bfloat16"
    like = {"shape": array.shape, "chunks": chunks, "dtype": dtype, "attributes": attributes, "zarr_format": 3}
    if is_lazy(array):
        return zarr.create_array(store, **like)
    zarr.create_group(store, zarr_format=3)
    for name in getattr(array, "indexes", {}).keys() & set(array.dims):
        labels, units = array[name].values, dict[str, Any]()
        if labels.dtype.kind == "M":
            labels, units = labels.astype("M8[us]").view("i8"), {"units": "microseconds since 1970-01-01"}
        labels_dtype: Any = labels.dtype if labels.dtype.kind in "iuf" else str
        stored = zarr.create_array(store, name=str(name), shape=labels.shape, dtype=labels_dtype, attributes=units)
        stored[:] = np.array(list(map(str, labels)), object) if labels_dtype is str else labels
    return zarr.create_array(store, name=VALUES, dimension_names=list(map(str, array.dims)), **like)


def _write_block(block: Any, *, new: Any, old: Any, argument: str, block_info: Any = None) -> np.ndarray:
    """Write a block to the Zarr array ``new``, and return whether ``old`` has other bytes there."""
    where = tuple(slice(*ends) for ends in block_info[0]["array-location"])
    values = read_whole(block, argument)  # Zarr would drop a mask
    values = new[where] = values.view(np.uint16) if values.dtype == BFLOAT16 else values.astype(new.dtype, copy=False)
    return np.full((1,) * values.ndim, old is None or old[where].tobytes() != values.tobytes())
