"""Advice for values with several axes for each key, such as a field of (time, lat, lon) that is smoothed along time."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from ...storage import Argument
from ...storage.metadata.conventions import has_valid_range
from ...system.errors import ArgumentError, CqsaError
from ..arguments import MAX_HEAD_DIM, MAX_LINEAR_DIM
from ..request import Request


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

    axis_text = f"dimension {v.given.dims[token_axis]!r}" if v.has_indexes else "first axis"
    joining = _stacking_advice(v.given, token_axis) if v.has_indexes else _reshaping_advice(request, v, keys)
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


def _opened(request: Request, name: str) -> Argument:
    """Return the input ``name``, or the array that it names. It has no shape if that cannot be opened."""
    try:
        return request.argument(name).opened(None, request.options)
    except CqsaError:  # the error that is being explained comes first
        return Argument(None, name)


def _shape(array: Argument) -> tuple[int, ...]:
    """Return the shape of ``array``, or () if it has none."""
    try:
        return array.stated_shape if array.takes_numpy_indices else np.shape(array.given)
    except (ValueError, TypeError):  # its items make no array
        return ()


def _token_axis(v: Argument, k: Argument, keys: int) -> int:
    """Return the axis of a DataArray ``v`` that it shares with the tokens of ``k``. By default, it is the first."""
    if v.has_indexes:
        for name in k.dimensions or ():
            if v.given.sizes.get(name) == keys:
                return int(v.given.dims.index(name))
    return 0


def _stacking_advice(v: Any, token_axis: int) -> str:
    """Return how to join all dimensions of the DataArray ``v`` but one."""
    others = v.dims[:token_axis] + v.dims[token_axis + 1 :]
    new_name = "cell"
    while new_name in v.dims or new_name in v.coords:
        new_name += "s"
    return f"pass v.stack({new_name}={others})."


def _reshaping_advice(request: Request, v: Argument, keys: int) -> str:
    """Return how to join all axes of ``v`` but the first."""
    reshape = f"reshape({keys}, -1)"
    if not v.takes_numpy_indices:
        return f"pass np.array(v).{reshape}."
    if v.has_attribute("reshape"):
        return f"pass v.{reshape}."

    by_xarray = "open it with xarray, and pass v.stack(cell=v.dims[1:])."
    if request.argument("v").is_name:
        advice = f"read it, and pass cqsa.open(v)[...].{reshape}. For a command, save that with np.save."
    elif v.stored is not None and v.stored.has_parts:  # the caller may have passed a virtual dataset
        advice = f"open it with cqsa.open, and pass v[...].{reshape}."
    elif has_valid_range(v.given):
        return f"decode it into an array v with NaN outside its valid range, and pass v.{reshape}."
    elif v.needs_decoding:
        return by_xarray
    else:
        advice = f"read it, and pass np.asanyarray(v[...]).{reshape}."
    return f"{advice} Or {by_xarray}" if v.dimensions else advice
