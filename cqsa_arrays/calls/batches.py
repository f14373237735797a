"""Arrays with several axes of batch entries: they are computed as one axis, without copying them."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from ..scoring.block_statistics import BlockStatistics
from ..storage import as_array, like, share_elements
from ..system.errors import ArgumentError
from ..system.gpu_scope import scope_of
from .job import Request


def merged_batches(request: Request) -> tuple[Request, Callable[[Any], Any]]:
    """Return ``request`` with one axis of batch entries, and a function that gives its result the axes of ``q``.

    An output file keeps the single axis. Raises ArgumentError if arrays have other batch axes than ``q``, or must be
    copied.
    """
    axes = _batch_axes(request.q)
    if len(axes) < 2 or request.layout is not None:
        return request, lambda result: result
    names = {"q", "k", *(name for name in ("out", "mask", "bias") if _batch_axes(getattr(request, name)))}
    names |= {"v"} if request.has_values else set()
    merged = {name: _merged(getattr(request, name), name, axes) for name in sorted(names)}

    def restored(result: Any) -> Any:
        if isinstance(result, BlockStatistics):
            return BlockStatistics(*(one.reshape((*axes, *one.shape[1:])) for one in (result.acc, result.m, result.l)))
        if request.out is not None:
            return request.out if "out" in merged else result
        return like(result.reshape((*axes, *result.shape[1:])), request.q)

    return replace(request, **merged), restored


def _batch_axes(array: Any) -> tuple[int, ...]:
    """Return the lengths of the axes before (heads, tokens, dim); none for anything but an array in memory."""
    return tuple(array.shape)[:-3] if hasattr(array, "reshape") else ()


def _merged(array: Any, name: str, axes: tuple[int, ...]) -> Any:
    """Return ``array`` as a NumPy or CuPy array over the same memory, with a single axis of batch entries."""
    own = _batch_axes(array)
    if own != axes and not (name in ("mask", "bias") and math.prod(own) == 1):
        remedy = "All arrays need the same axes before (heads, tokens, dim)."
        raise ArgumentError(name, f"batch axes {own}", f"{axes}, as q has", remedy)
    found = as_array(array, name)
    with scope_of(found):
        merged = found.reshape((math.prod(own), *found.shape[-3:]))
    if merged.size and not share_elements(found, merged):
        expected = "batch axes that are next to each other in memory"
        raise ArgumentError(name, "batch axes that can only be merged in a copy", expected, "Copy it, or transpose it.")
    return merged
