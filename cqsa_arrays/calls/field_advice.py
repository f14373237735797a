"""Advice for values with several axes for each key, such as a field of (time, lat, lon) that is smoothed along time."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from ..scoring.recipes import has_labels
from ..storage import describe_argument
from ..storage.metadata.conventions import dataset_behind, has_valid_range, owner_of_attributes, unapplied_attributes
from ..storage.metadata.netcdf import default_fill
from ..storage.opening.disk_array import DiskArray
from ..system.errors import ArgumentError, CqsaError
from .arguments import MAX_HEAD_DIM, MAX_LINEAR_DIM
from .request import Request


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

    by_xarray = "open it with xarray, and pass v.stack(cell=v.dims[1:])."
    if request.argument("v").is_name:
        advice = f"read it, and pass cqsa.open(v)[...].{reshape}. For a command, save that with np.save."
    elif isinstance(v, DiskArray) and v.stored.has_parts:  # the caller may have passed a virtual dataset
        advice = f"open it with cqsa.open, and pass v[...].{reshape}."
    elif has_valid_range(v):
        return f"decode it into an array v with NaN outside its valid range, and pass v.{reshape}."
    elif _needs_decoding(v):
        return by_xarray
    else:
        advice = f"read it, and pass np.asanyarray(v[...]).{reshape}."
    return f"{advice} Or {by_xarray}" if describe_argument(v).dimensions else advice


def _needs_decoding(v: Any) -> bool:
    """Whether the library of ``v`` would not unpack it, or would read its missing elements as data."""
    dataset = dataset_behind(v)
    has_default_fill = dataset is not None and default_fill(dataset) is not None
    return has_default_fill or bool(unapplied_attributes(owner_of_attributes(v)))
