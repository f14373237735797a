"""Merge the leading batch axes of arrays into one, without copying, and restore them in the results."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from ..planner.groups import WHOLE
from ..storage import Argument, LazyArray, as_array, describe_argument, is_on_gpu, like, share_elements
from ..storage.metadata.tensors import refuse_unreadable
from ..storage.sources.inputs import NamedShapes
from ..storage.writing.targets import DiskTarget
from ..system.errors import ArgumentError
from ..system.gpu_scope import is_cupy, scope_of, synchronize, to_host
from .advice.refused_arguments import refuse_causal_bias
from .masks import checked_mask, with_arrays
from .masks import given_arrays as given_mask_arrays
from .outputs.out_arrays import array_of, given_arrays
from .request import Request


def merged_batches(request: Request) -> tuple[Request, Callable[[Any], Any]]:
    """Return ``request`` with a single batch axis, and a function that gives its results the batch axes of ``q``.

    An output file keeps the single axis. Raises ArgumentError if an array has other batch axes than ``q``, or if
    merging them would need a copy.
    """
    rows = request.row_argument
    axes = _batch_axes(rows)
    if len(axes) < 2 or request.layout is not None:  # a layout has at most one batch axis
        return request, lambda results: results
    targets = given_arrays(request.out)  # empty if ``out`` is a path or None
    inputs = _merged_inputs(request, axes)
    mask = with_arrays(request.mask, lambda array: _broadcast(describe_argument(array, "mask"), axes))
    out = request.out
    if targets:
        out = tuple(_merged_target(target, axes) for target in targets)
    bias = _broadcast(request.argument("bias"), axes)
    _check_pair_axes(request, axes)

    def restore(results: dict[str, Any]) -> dict[str, Any]:
        # The run saw only CuPy's views, and did not wait. Their owner may reuse the memory on its own stream.
        if is_cupy(inputs[rows.role]) and _has_foreign_gpu_array(request):
            synchronize(inputs[rows.role])
        if request.out is not None:  # the caller's own arrays have their axes; the arrays of a file stay as they are
            return results | dict(zip(results, map(array_of, targets), strict=False))
        shaped = {name: array.reshape((*axes, *array.shape[1:])) for name, array in results.items()}
        if not request.reduction.keeps_library:  # such as statistics, which stay NumPy or CuPy arrays
            return shaped
        models = {name: request.argument(request.reduction.labelled_like(name)[0]) for name in shaped}
        return {name: like(array, models[name].given) for name, array in shaped.items()}

    merged = request.with_arrays(inputs | {"bias": bias})
    shapes = _given_shapes(request, inputs)
    return replace(merged, mask=mask, out=out, batch_axes=axes, given_shapes=shapes), restore


def _given_shapes(request: Request, merged: dict[str, Any]) -> NamedShapes:
    """Return the caller's shapes of the inputs that ``merged`` replaces."""
    shapes = []
    for name, array in merged.items():
        given = request.argument(name).given
        if array is not given:
            shapes.append((name, tuple(given.shape)))
    return tuple(shapes)


def _has_foreign_gpu_array(request: Request) -> bool:
    """Whether a library other than CuPy owns an input, a mask array or an array of ``out`` on a GPU."""
    mask_arrays = [part.array for part in given_mask_arrays(checked_mask(request.mask))]
    arrays = *request.arrays.values(), *mask_arrays, *given_arrays(request.out)
    return any(not is_cupy(array) and is_on_gpu(array) for array in arrays)


def _check_pair_axes(request: Request, axes: tuple[int, ...]) -> None:
    """Raise ArgumentError if a mask or bias with batch axes does not broadcast. Later checks see it merged."""
    parts = given_mask_arrays(checked_mask(request.mask))
    masks = [describe_argument(part.array, "mask") for part in parts if not part.is_transposed]
    for argument in (request.argument("bias"), *masks):
        if _batch_axes(argument):
            array = argument.given
            pairs = (*request.argument("q").shape[-3:-1], request.argument("k").shape[-2])
            if any(length not in (1, full) for length, full in zip(array.shape[-3:], pairs, strict=True)):
                expected = f"one that broadcasts to {(*axes, *pairs)}"
                remedy = "The last axes are heads, queries and keys, and each may have length 1."
                found = f"an array of shape {tuple(array.shape)}"
                sentence = f"its shape {tuple(array.shape)} does not broadcast to {(*axes, *pairs)}"
                raise ArgumentError(argument.role, found, expected, remedy, sentence=sentence)


def _merged_inputs(request: Request, axes: tuple[int, ...]) -> dict[str, Any]:
    """Return by name the inputs that have batch axes, each with a single one."""
    reduction = request.reduction
    merged = {}
    for spec in sorted(reduction.all_inputs, key=lambda spec: spec.name):
        if spec.along == WHOLE:
            continue
        name = spec.name
        array = request.argument(name)
        if array.is_matched:
            continue
        if "q" not in request.arguments and spec != reduction.inputs[0]:  # such as the residual of a layer
            has_joined_heads = "bnd" in spec.layouts and _batch_axes(array, inner_rank=2)
            if has_joined_heads:
                merged[name] = _merged(array, axes, inner_rank=2)
            else:
                merged[name] = _broadcast(array, axes)
        elif spec.made_by is None or array.has_attribute("reshape"):
            merged[name] = _merged(array, axes, inner_rank=2 if spec.scalars else 3)
    return merged


def _merged_target(target: Any, axes: tuple[int, ...]) -> Any:
    """Return an array of ``out`` with a single batch axis."""
    if isinstance(target, DiskTarget):
        return target.merged(axes)
    inner_rank = 2 if target.ndim == len(axes) + 2 else 3
    return _merged(describe_argument(target, "out"), axes, inner_rank)


def _batch_axes(argument: Argument, inner_rank: int = 3) -> tuple[int, ...]:
    """Return the shape before the last ``inner_rank`` axes, by default (heads, tokens, dim).

    Only arrays in memory have such axes; for anything else the result is empty.
    """
    array = argument.given
    if argument.is_matched:
        return ()
    if not argument.is_plain:
        argument.check_open()  # an array of a closed file may raise even in ``hasattr``
    try:
        shape = array.shape if argument.has_attribute("reshape") else None
    except (AttributeError, RuntimeError):  # such as a nested tensor, which is refused when it is opened
        return ()
    if not isinstance(shape, tuple) or len(shape) <= inner_rank:
        return ()
    if len(shape) > inner_rank + 1:  # the axes will be compared, and a traced tensor has no numbers there
        refuse_unreadable(array, argument.role)
    return tuple(shape)[:-inner_rank]


def _axes_text(axes: tuple[int, ...]) -> str:
    return f"it has the batch axes {axes}" if axes else "it has no batch axes"


def _cannot_be_merged(argument: Argument) -> bool:
    """Whether it is the name of a file, or an array without ``reshape``, such as a dataset."""
    return argument.is_name or (argument.has_attribute("shape") and not argument.has_attribute("reshape"))


def _merged(array: Argument, axes: tuple[int, ...], inner_rank: int = 3) -> Any:
    """Return ``array`` as a NumPy or CuPy array over the same memory, with its batch ``axes`` merged into one."""
    name = array.role
    array_axes = _batch_axes(array, inner_rank)
    if array_axes != axes:
        remedy = "All arrays need the same axes before (heads, tokens, dim)."
        if 1 in (*array_axes, *axes) or len(array_axes) < len(axes):
            remedy += " To repeat an axis of length 1 or a missing one, pass np.broadcast_to(array, shape).copy()."
        sentence = f"{_axes_text(array_axes)}, but q has the batch axes {axes}"
        if _cannot_be_merged(array):
            sentence = f"q has the batch axes {axes}, but this kind of array can have only one"
            remedy = "Pass it as a NumPy array with these axes, or merge the batch axes of all arrays into one."
        raise ArgumentError(name, f"batch axes {array_axes}", f"{axes}, as q has", remedy, sentence=sentence)
    plain = as_array(array.given, name)
    with scope_of(plain):
        merged = plain.reshape((math.prod(array_axes), *plain.shape[-inner_rank:]))
    if merged.size and not share_elements(plain, merged):
        expected = "batch axes that are next to each other in memory"
        found = "batch axes that can only be merged in a copy"
        sentence = "its batch axes are not next to each other in memory, so they cannot be merged without a copy"
        raise ArgumentError(name, found, expected, "Pass a contiguous copy.", sentence=sentence)
    return merged


def _broadcast(argument: Argument, axes: tuple[int, ...]) -> Any:
    """Return a mask, bias or residual with its batch axes broadcast to ``axes``, and merged into one.

    The result is a view if a reshape is enough. Otherwise it is a lazy array that gathers each block when it is read.
    """
    array, name = argument.given, argument.role
    array_axes = _batch_axes(argument)
    if not array_axes:  # None, or anything else without batch axes
        return array
    refuse_causal_bias(array, name, *array.shape[-2:])  # its class is lost in the next step
    plain = as_array(array, name)
    # One entry for all, or one for each: reshape. For an array on a GPU, ``_merged`` raises if that needs a copy.
    if math.prod(array_axes) == 1 or (array_axes == axes and (plain.flags.c_contiguous or is_on_gpu(plain))):
        return _merged(describe_argument(plain, name), array_axes)
    aligned_lengths = zip(reversed(array_axes), reversed(axes), strict=False)
    if len(array_axes) > len(axes) or any(length not in (1, full) for length, full in aligned_lengths):
        remedy = "Each must have the same length as in q, or length 1."
        sentence = f"its batch axes {array_axes} do not broadcast to those of q, {axes}"
        raise ArgumentError(name, f"batch axes {array_axes}", f"{axes}, as q has", remedy, sentence=sentence)

    def read(key: tuple[slice, ...]) -> np.ndarray:
        batch, *inner = key
        # One row for each batch entry, with its index on each of the ``axes``.
        indices = np.transpose(np.unravel_index(np.arange(batch.start, batch.stop), axes))
        # Drop the axes that the array lacks. On an axis of length 1, the remainder is always 0.
        indices = indices[:, -len(array_axes) :] % array_axes
        return np.stack([to_host(plain[*index, *inner]) for index in indices.tolist()])

    return LazyArray((math.prod(axes), *plain.shape[-3:]), plain.dtype, read)
