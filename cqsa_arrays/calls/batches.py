"""Arrays with several axes of batch entries: they are computed as one axis, without copying them."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from ..planner.groups import WHOLE
from ..storage import LazyArray, as_array, is_on_gpu, like, share_elements
from ..system.errors import ArgumentError
from ..system.gpu_scope import scope_of, to_host
from .masks import with_arrays
from .out_arrays import given_arrays
from .request import Request


def merged_batches(request: Request) -> tuple[Request, Callable[[Any], Any]]:
    """Return ``request`` with one axis of batch entries, and a function that gives its result the axes of ``q``.

    An output file keeps the single axis. Raises ArgumentError if arrays have other batch axes than ``q``, or must be
    copied.
    """
    axes = _batch_axes(request.row_array)
    if len(axes) < 2 or request.layout is not None:
        return request, lambda results: results
    given, outs, merged = request.arrays, given_arrays(request.out), {}
    for one in sorted(request.reduction.all_inputs, key=lambda one: one.name):
        if one.along != WHOLE and request.q is None and one != request.reduction.inputs[0]:  # such as a residual
            array = given.get(one.name)
            is_joined = "bnd" in one.layouts and _batch_axes(array, 2)
            merged[one.name] = _merged(array, one.name, axes, 2) if is_joined else _broadcast(array, one.name, axes)
        elif one.along != WHOLE and (one.made_by is None or hasattr(given.get(one.name), "reshape")):
            merged[one.name] = _merged(given.get(one.name), one.name, axes, 2 if one.scalars else 3)
    mask = with_arrays(request.mask, lambda array: _broadcast(array, "mask", axes))
    out = tuple(_merged(one, "out", axes, 2 if one.ndim == len(axes) + 2 else 3) for one in outs) or request.out

    def restored(results: dict[str, Any]) -> dict[str, Any]:
        if request.out is not None:
            return results | dict(zip(results, outs, strict=False))
        shaped = {name: array.reshape((*axes, *array.shape[1:])) for name, array in results.items()}
        if not request.reduction.keeps_library:
            return shaped
        return {name: like(array, request.row_array) for name, array in shaped.items()}

    bias = _broadcast(request.bias, "bias", axes)
    return replace(request.with_arrays(merged), mask=mask, bias=bias, out=out), restored


def _batch_axes(array: Any, inner: int = 3) -> tuple[int, ...]:
    """Return the lengths of the axes before (heads, tokens, dim); none for anything but an array in memory."""
    return tuple(array.shape)[:-inner] if hasattr(array, "reshape") and isinstance(array.shape, tuple) else ()


def _merged(array: Any, name: str, axes: tuple[int, ...], inner: int = 3) -> Any:
    """Return ``array`` as a NumPy or CuPy array over the same memory, with a single axis of batch entries."""
    own = _batch_axes(array, inner)
    if own != axes:
        remedy = "All arrays need the same axes before (heads, tokens, dim)."
        raise ArgumentError(name, f"batch axes {own}", f"{axes}, as q has", remedy)
    found = as_array(array, name)
    with scope_of(found):
        merged = found.reshape((math.prod(own), *found.shape[-inner:]))
    if merged.size and not share_elements(found, merged):
        expected = "batch axes that are next to each other in memory"
        raise ArgumentError(name, "batch axes that can only be merged in a copy", expected, "Copy it, or transpose it.")
    return merged


def _broadcast(array: Any, name: str, axes: tuple[int, ...]) -> Any:
    """Return a mask, bias or residual with a single axis of batch entries, to which its own are broadcast."""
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
