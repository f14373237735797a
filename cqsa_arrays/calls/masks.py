"""Check the mask of a call, and open the arrays that have an element for each pair: those of the mask, and a bias."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any

import numpy as np

from ..engine import Inputs
from ..scoring.expressions.tree import nodes_of
from ..scoring.masking.base import AXES, Mask, numbers
from ..scoring.masking.condition import MAX_ARRAYS, Condition, GivenArray, as_mask
from ..scoring.masking.head_masks import HeadMasks
from ..scoring.masking.intervals import Causal, Full
from ..scoring.masking.visible import resolved
from ..storage import Layout, LazyArray, MatchedArray, TokenSource, as_array, as_source, converted, is_on_gpu
from ..system.errors import ArgumentError
from ..system.gpu_scope import synchronize, to_host
from .advice import broadcast_advice, float_mask_advice, refuse_other_bias, refuse_other_mask
from .arguments import checked_flag, compute_dtype


def checked_mask(mask: Any) -> Mask:
    """Return the argument ``mask`` as a Mask. Raises ArgumentError."""
    if mask is None:
        return Full()
    if not isinstance(mask, Mask):
        refuse_other_mask(mask)
    return as_mask(mask)


def given_arrays(mask: Mask) -> list[GivenArray]:
    """Return the user's arrays in ``mask``. Raises ArgumentError for too many."""
    arrays = mask.arrays if isinstance(mask, Condition) else []
    if len(arrays) > MAX_ARRAYS:
        raise ArgumentError("mask", f"{len(arrays)} arrays", f"at most {MAX_ARRAYS}", "Combine some of them before.")
    if not all(isinstance(array, GivenArray) for array in arrays):
        raise ArgumentError("mask", "the mask of a plan, without its arrays", "a whole mask", "Pass the original one.")
    return arrays


def with_arrays(argument: Any, change: Callable[[Any], Any]) -> Mask:
    """Return the mask of an ``argument``, with ``change(array)`` for each of its arrays."""
    if not isinstance(mask := checked_mask(argument), Condition):
        return mask
    return mask.with_arrays(lambda given: replace(given, array=change(given.array)))


def resolve_mask(causal: bool, mask: Mask, inputs: Inputs) -> Mask:
    """Return the mask for these ``inputs``, in which arrays are numbers. Raises ArgumentError if it does not fit."""
    causal = checked_flag(causal, "causal", "For an offset pass mask=cqsa.causal(offset=...).")
    check_sizes(mask, inputs)
    if isinstance(mask, Condition):
        mask = resolved(mask.with_arrays(mask.arrays.index), inputs.lengths)
    if causal and type(mask) is HeadMasks:
        return mask.with_causal
    return mask & Causal() if causal else mask


def check_sizes(mask: Mask, inputs: Inputs) -> None:
    """Raise ArgumentError if ``mask``, or a part of it, was made for arrays of other shapes."""
    lengths, parts = inputs.lengths, nodes_of(mask.node, "within") if isinstance(mask, Condition) else []
    for part, query, key in [(mask, "query", "key"), *(node[1:4] for node in parts)]:
        for axis, fitting, index in zip(AXES, part.sizes, ("batch", "head", query, key), strict=True):
            if index in lengths and not fitting.start <= lengths[index] < fitting.stop:
                found = f"a mask for {numbers(fitting)} {axis}"
                expected = f"one for q {inputs.q.shape} and k {inputs.k.shape}"
                raise ArgumentError("mask", found, expected, "Make it for these arrays.")


def open_pairs(array: Any, argument: str, inputs: Inputs, *, transposed: bool = False) -> TokenSource:
    """Open an array of the "mask", or the "bias". Raises ArgumentError or StorageError."""
    if argument == "bias" and type(array) is not np.ndarray:
        refuse_other_bias(array)
    device: Any = as_array(array, argument) if is_on_gpu(array) else np.empty(())
    if device.ndim and (transposed or (device.shape[-1] > 1 and device.strides[-1] != device.itemsize)):
        synchronize(device)  # kernels cannot read it in place, so other threads copy it
        array = LazyArray(device.shape, device.dtype, lambda key: to_host(device[key]))
    if type(array) is np.ndarray and array.shape[-1:] in ((), (1,)) and not transposed:  # the shape in stored jobs
        array = np.broadcast_to(array, (*array.shape[:-1], inputs.k.shape[2]))
    if transposed:
        with closing(as_source(array, argument)) as source:
            layout = Layout(source.layout.name.translate(str.maketrans("nd", "dn")))
        array = MatchedArray(array, layout, {})
    return as_source(array, argument)


def usable_pairs(source: TokenSource, argument: str, inputs: Inputs) -> TokenSource:
    """Return ``source`` with elements that kernels read. Raises ArgumentError unless it broadcasts to all pairs."""
    pairs, dtype, compute = tuple(inputs.lengths.values()), source.dtype, np.dtype(compute_dtype(inputs.q.dtype))
    if any(length not in (1, whole) for length, whole in zip(source.shape, pairs, strict=True)):
        remedy = broadcast_advice(source, argument, inputs)
        raise ArgumentError(argument, f"an array of shape {source.shape}", f"one that broadcasts to {pairs}", remedy)
    if argument == "bias":
        usable = dtype.kind not in "iu" and dtype.isnative and np.can_cast(dtype, compute, "safe")
        return source if usable else converted(source, compute, argument)
    if dtype.kind not in "biu":
        remedy = float_mask_advice(source)
        raise ArgumentError(argument, f"{dtype} elements", "booleans, True where a key is seen", remedy)
    return converted(source, np.dtype(bool), argument)
