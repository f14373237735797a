"""Advice for values with several axes for each key, such as a field of (time, lat, lon) that is smoothed along time."""

from __future__ import annotations

import math
import os
from typing import Any

import numpy as np

from ..scoring.recipes import has_labels
from ..storage import describe_argument
from ..storage.metadata.conventions import (
    dataset_behind,
    has_valid_range,
    owner_of_attributes,
    unapplied_attributes,
)
from ..storage.metadata.netcdf import default_fill
from ..storage.opening.disk_array import DiskArray
from ..system.disks import absolute_path
from ..system.errors import ArgumentError, CqsaError
from .arguments import MAX_HEAD_DIM, MAX_LINEAR_DIM
from .request import Request

# For a variable with a valid range, unless our own reader can read it.
_BY_HAND = "decode it into an array v with NaN outside its valid range, and pass v.{reshape}."


def refuse_field(request: Request, error: ArgumentError) -> None:
    """Raise ``error`` with more advice if it refuses the number of axes of v, and joining them would help."""
    if error.argument != "v" or not error.found.endswith(" dimensions"):
        return
    k_shape = _shape(_opened(request, "k"))
    if len(k_shape) not in (1, 2):
        return
    advice = field_advice(request, keys=k_shape[0])
    if advice:
        raise error.with_remedy(f"{error.remedy} {advice}") from None


def field_advice(request: Request, keys: int) -> str:
    """Return how to make a matrix of v, if it has more axes and one row for each of the ``keys``; else "".

    Call this only if k has neither heads nor batch axes.
    """
    v = _opened(request, "v")
    shape = _shape(v)
    if len(shape) < 3:
        return ""
    token_axis = _token_axis(v, _opened(request, "k"), keys)
    if shape[token_axis] != keys:
        return ""

    axis_text = f"dimension {v.dims[token_axis]!r}" if has_labels(v) else "first axis"
    joining = _stacking_advice(v, token_axis) if has_labels(v) else _reshaping_advice(request, v, keys)
    advice = f"If its {axis_text} has the tokens, join its other axes: {joining}"
    if "grad_output" in request.arguments:
        advice += " Join the same axes of grad_output."
    columns = math.prod(shape[:token_axis] + shape[token_axis + 1 :])
    if columns > MAX_HEAD_DIM:
        advice += (
            f" That gives {columns} columns, so make a call for each slice of at most {MAX_HEAD_DIM}, or"
            f" {MAX_LINEAR_DIM} in linear attention."
        )
    return advice


def _opened(request: Request, name: str) -> Any:
    """Return the input ``name``, or the array that it names. None if that cannot be opened."""
    try:
        return request.argument(name).opened(None, request.options).given
    except CqsaError:  # the error that is being explained comes first
        return None


def _shape(array: Any) -> tuple[int, ...]:
    """Return the shape of ``array``, or () if it has none."""
    if not isinstance(array, (list, tuple, range)):
        return tuple(getattr(array, "shape", None) or ())  # h5py has None for an array without a dataspace
    try:
        return np.shape(array)
    except (ValueError, TypeError):  # its items make no array
        return ()


def _token_axis(v: Any, k: Any, keys: int) -> int:
    """Return the axis of a DataArray ``v`` that it shares with the tokens of ``k``. By default, it is the first."""
    if has_labels(v):
        for name in describe_argument(k).dimensions or ():
            if v.sizes.get(name) == keys:
                return int(v.dims.index(name))
    return 0


def _stacking_advice(v: Any, token_axis: int) -> str:
    """Return how to join all dimensions of the DataArray ``v`` but one."""
    others = v.dims[:token_axis] + v.dims[token_axis + 1 :]
    new_name = "cell"
    while new_name in v.dims or new_name in v.coords:
        new_name += "s"
    return f"pass v.stack({new_name}={others})."


def _reshaping_advice(request: Request, v: Any, keys: int) -> str:
    """Return how to join all axes of ``v`` but the first."""
    reshape = f"reshape({keys}, -1)"
    if isinstance(v, (list, tuple)):
        return f"pass np.array(v).{reshape}."
    if hasattr(v, "reshape"):
        return f"pass v.{reshape}."

    advice = _reading_advice(request, v, reshape)
    if _is_limited(v):
        return advice or _BY_HAND.format(reshape=reshape)
    by_xarray = "open it with xarray, and pass v.stack(cell=v.dims[1:])."
    if not advice and not _has_default_fill(v):
        return by_xarray
    advice = advice or f"open it with netCDF4, and pass v[...].{reshape}."
    if not describe_argument(v).dimensions:
        return advice
    return f"{advice} Or, if all of it was written, {by_xarray}"  # else its default fill values would be refused


def _reading_advice(request: Request, v: Any, reshape: str) -> str:
    """Return how to read the decoded values of ``v`` and ``reshape`` them; "" if that takes another library."""
    if request.argument("v").is_name:
        return f"read it, and pass cqsa.open(v)[...].{reshape}. For a command, save that with np.save."
    if isinstance(v, DiskArray) and v.stored.has_parts:  # the caller may have passed a name, or a virtual dataset
        return f"open it with cqsa.open, and pass v[...].{reshape}."
    if _has_default_fill(v):
        location = _location_on_disk(dataset_behind(v))
        return f"read it, and pass cqsa.open({location!r})[...].{reshape}." if location else ""
    # Its own library would not unpack it, or may leave missing values unmarked.
    if unapplied_attributes(owner_of_attributes(v)) or has_valid_range(v):
        return ""
    return f"read it, and pass np.asanyarray(v[...]).{reshape}."


def _has_default_fill(v: Any) -> bool:
    """Whether h5py would read the unwritten elements of the netCDF variable ``v`` as data."""
    dataset = dataset_behind(v)
    return dataset is not None and default_fill(dataset) is not None


def _location_on_disk(dataset: Any) -> str:
    """Return the name by which ``cqsa.open`` finds an h5py dataset; "" if it has none, as in a file object."""
    from ..storage.h5.file_path import path_of
    from ..storage.h5.stored import location_of

    path = absolute_path(dataset.file.filename)
    is_found = os.path.isfile(path) and path == path_of(dataset.file)
    return location_of(dataset) if is_found else ""


def _is_limited(v: Any) -> bool:
    """Whether ``v``, or a part of it, has a valid range."""
    if not isinstance(v, DiskArray):
        return has_valid_range(v)
    encodings = [stored.encoding for stored in v.stored.files]
    return any(encoding is not None and encoding.limits for encoding in encodings)
