"""Arrays with several axes of batch entries: they are computed as one axis, without copying them."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from ..scoring.block_statistics import BlockStatistics
from ..storage import LazyArray, as_array, is_on_gpu, like, share_elements
from ..system.errors import ArgumentError
from ..system.gpu_scope import scope_of, to_host
from .masks import with_arrays
from .request import Request


def merged_batches(request: Request) -> tuple[Request, Callable[[Any], Any]]:
    """Return ``request`` with one axis of batch entries, and a function that gives its result the axes of ``q``.

    An output file keeps the single axis. Raises ArgumentError if arrays have other batch axes than ``q``, or must be
    copied.
    """
    axes = _batch_axes(request.q)
    if len(axes) < 2 or request.layout is not None:
        return request, lambda result: result
    names = {"q", "k", *(["out"] if _batch_axes(request.out) else [])}
    names |= {"v"} if request.has_values else set()
    merged = {name: _merged(getattr(request, name), name, axes) for name in sorted(names)}
    merged["mask"] = with_arrays(request.mask, lambda array: _broadcast(array, "mask", axes))
    merged["bias"] = _broadcast(request.bias, "bias", axes)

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
    if own != axes:
        remedy = "All arrays need the same axes before (heads, tokens, dim)."
        raise ArgumentError(name, f"batch axes {own}", f"{axes}, as q has", remedy)
    found = as_array(array, name)
    with scope_of(found):
        merged = found.reshape((math.prod(own), *found.shape[-3:]))
    if merged.size and not share_elements(found, merged):
        expected = "batch axes that are next to each other in memory"
        raise ArgumentError(name, "batch axes that can only be merged in a copy", expected, "Copy it, or transpose it.")
    return merged


def _broadcast(array: Any, name: str, axes: tuple[int, ...]) -> Any:
    """Return a mask or bias array with a single axis of batch entries, to which its own batch axes are broadcast."""
    if not (own := _batch_axes(array)):
        return array
    found = as_array(array, name)
    if math.prod(own) == 1 or (own == axes and (found.flags.c_contiguous or is_on_gpu(found))):
        return _merged(found, name, own)
    if len(own) > len(axes) or any(n not in (1, whole) for n, whole in zip(own[::-1], axes[::-1], strict=False)):
        raise ArgumentError(name, f"batch axes {own}", f"{axes}, as q has", "Each of them may also have length 1.")

    def read(key: tuple[slice, ...]) -> np.ndarray:
        entries = np.transpose(np.unravel_index(np.arange(key[0].start, key[0].stop), axes))[:, -len(own) :] % own
        return np.stack([to_host(found[*entry, *key[1:]]) for entry in entries.tolist()])

    return LazyArray((math.prod(axes), *found.shape[-3:]), found.dtype, read)
