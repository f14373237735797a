"""Check the mask of a call, and open the arrays that have an element for each pair: those of the mask, and a bias."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any

import numpy as np

from ..engine import Inputs
from ..planner.problem import visible_pairs
from ..scoring.expressions.tree import Node, nodes_of
from ..scoring.masking.base import AXES, Mask, numbers
from ..scoring.masking.beside_grid import resolved_beside_grid
from ..scoring.masking.condition import MAX_ARRAYS, Condition, GivenArray, as_mask, windows_in
from ..scoring.masking.head_masks import HeadMasks
from ..scoring.masking.intervals import Causal, Full
from ..scoring.masking.sorted_keys import has_differences
from ..scoring.masking.tables import SLICE_PIECES
from ..scoring.masking.visible import resolved
from ..storage import Argument, Layout, LazyArray, TokenSource, as_array, converted, describe_argument
from ..system.caches import clear_plan_caches, plan_cache
from ..system.errors import ArgumentError
from ..system.gpu_scope import synchronize, to_host
from .advice.refused_arguments import (
    broadcast_advice,
    float_mask_advice,
    refuse_causal_bias,
    refuse_column_of_ids,
    refuse_other_bias,
    refuse_other_mask,
)
from .arguments import checked_flag, compute_dtype
from .grids import check_plain_pairs
from .request import Request

# The search for the intervals of one head takes as long as evaluating a condition for about this many pairs.
_PAIRS_PER_SEARCH = 1 << 20
_FEW_SEARCHES = 64
# The intervals of this many rows take 10 MiB.
_FEW_ROWS = 1 << 18
# Intervals for rows with fewer keys than this would not speed up a call much.
_FEW_KEYS = 1024
_FIRST_AXIS_IS_HEADS = (
    "The first of three axes counts as heads. If it is the batch, pass q[:, None], and the other inputs likewise"
)


def checked_mask(mask: Any) -> Mask:
    """Return the argument ``mask`` as a Mask. Raises ArgumentError."""
    if mask is None:
        return Full()
    if not isinstance(mask, Mask):
        refuse_other_mask(mask)
    checked = as_mask(mask)
    # Stored jobs have an input for each use of an array. So uses share one only where they would exceed the limit.
    if isinstance(checked, Condition) and len(checked.arrays) > MAX_ARRAYS:
        return _with_shared_arrays(checked)
    return checked


def _with_shared_arrays(mask: Condition) -> Mask:
    """Return ``mask`` with one ``GivenArray`` for all uses of the same array."""
    first_uses: dict[object, Any] = {}

    def first_use(given: Any) -> Any:
        if not isinstance(given, GivenArray):  # the mask of a plan has only numbers
            return given
        identity = given.array if isinstance(given.array, str) else id(given.array)
        return first_uses.setdefault((identity, given.is_transposed), given)

    return mask.with_arrays(first_use)


def given_arrays(mask: Mask) -> list[GivenArray]:
    """Return the user's arrays in ``mask``. Raises ArgumentError for too many."""
    arrays = mask.arrays if isinstance(mask, Condition) else []
    if len(arrays) > MAX_ARRAYS:
        remedy = "Combine some of them into one array first."
        raise ArgumentError("mask", f"{len(arrays)} arrays", f"at most {MAX_ARRAYS}", remedy)
    if not all(isinstance(array, GivenArray) for array in arrays):
        found = "the mask of a plan, without its arrays"
        sentence = "it comes from a plan, which does not keep the arrays of a mask"
        raise ArgumentError("mask", found, "a whole mask", "Pass the original mask.", sentence=sentence)
    return arrays


def with_arrays(argument: Any, change: Callable[[Any], Any]) -> Mask:
    """Return the mask of an ``argument``, with ``change(array)`` for each of its arrays.

    The result has no recipe, so match the labels of ``argument`` first, if the inputs may have any.
    """
    mask = checked_mask(argument)
    if not isinstance(mask, Condition):
        return mask
    return mask.with_arrays(lambda given: replace(given, array=change(given.array)))


def resolve_mask(
    causal: bool, mask: Mask, inputs: Inputs, *, for_diagonals: bool = False, computes_differences: bool = False
) -> Mask:
    """Return the mask for these ``inputs``, with each array replaced by its number. Raises ArgumentError.

    ``for_diagonals``: it has a window in a grid, and its other parts get the forms of the diagonal kernel.
    ``computes_differences``: its windows over sorted positions stay conditions.
    """
    causal = checked_flag(causal, "causal", "For an offset, pass mask=cqsa.causal(offset=...).")
    check_sizes(mask, inputs)
    if isinstance(mask, Condition):
        resolve = resolved_beside_grid if for_diagonals else resolved
        mask = resolve(mask.with_arrays(mask.arrays.index).with_aliases(), inputs.lengths)
    if causal and isinstance(mask, HeadMasks):
        return mask.with_causal
    if causal:
        mask = mask & Causal()
    return mask if computes_differences else with_sorted_differences(mask, inputs)


def gives_differences(request: Request) -> bool:
    """Whether the mask of a request whose inputs are open may have a window over sorted positions."""
    return isinstance(request.mask, Condition) and has_differences(request.mask.node)


def with_sorted_differences(mask: Mask, inputs: Inputs) -> Mask:
    """Return a resolved ``mask`` with intervals for its windows over sorted positions. The pairs stay the same.

    This is a step of its own, because records before 0.10.0 hold the mask as it is without it.
    """
    if not isinstance(mask, Condition) or windows_in(mask) or not has_differences(mask.node):
        return mask
    if _intervals_cost_more(mask, inputs):
        return mask
    tighter = _with_intervals(mask, tuple(inputs.lengths.items()))
    # A call refuses intervals without any pair, but accepts a condition that turns out to hide all.
    return tighter if visible_pairs(tighter, *inputs.lengths.values()) else mask


@plan_cache(maxsize=1)  # each pass of a call resolves the mask more than once, and all must share one table
def _with_intervals(mask: Condition, lengths: tuple[tuple[str, int], ...]) -> Mask:
    axes = dict(lengths)
    if axes["query"] > SLICE_PIECES:  # else the caches would collect the long tables of a loop of calls
        clear_plan_caches()
    return resolved(mask, axes, with_differences=True)


def _intervals_cost_more(mask: Condition, inputs: Inputs) -> bool:
    """Whether the intervals of the differences in ``mask`` would take more time or memory than they are worth."""
    batch, heads, queries, keys = inputs.lengths.values()
    searches = Condition(mask.node).count(batch, heads)  # one for each entry and head that the tree tells apart
    if searches > _FEW_SEARCHES and queries * keys < _PAIRS_PER_SEARCH:
        return True
    # Intervals lie outside the budget, and gain little if another part of the mask leaves each row few keys already.
    if mask.count(batch, heads) * queries <= _FEW_ROWS:
        return False
    rows = batch * heads * queries
    return visible_pairs(mask, batch, heads, queries, keys) < rows * min(_FEW_KEYS, keys // 8)


def check_sizes(mask: Mask, inputs: Inputs) -> None:
    """Raise ArgumentError if ``mask``, or a part of it, was made for arrays of other shapes."""
    lengths = inputs.lengths
    # Each part is a mask, with the indices that it takes as its query and its key.
    parts = [(mask, "query", "key")]
    if isinstance(mask, Condition):
        parts += [(part, query, key) for _, part, query, key, *_ in nodes_of(mask.node, "within")]
    for part, query, key in parts:
        for axis, allowed, index in zip(AXES, part.sizes, ("batch", "head", query, key), strict=True):
            if index in lengths and not allowed.start <= lengths[index] < allowed.stop:
                refuse_column_of_ids(part, lengths["query"], lengths["key"])
                found = f"a mask for {numbers(allowed)} {axis}"
                expected = f"one for {lengths[index]}"
                sentence = f"it was made for {numbers(allowed)} {axis}, but the inputs have {lengths[index]}"
                remedy = ""
                if index == "batch" and _may_mean_batch(inputs):
                    remedy = f"{_FIRST_AXIS_IS_HEADS}."
                elif index == "batch" and inputs.batch_axes:
                    remedy = f"Give it an entry for each one of the batch axes {inputs.batch_axes}, in C order."
                raise ArgumentError("mask", found, expected, remedy, sentence=sentence)


def refuse_missing_batch(request: Request, inputs: Inputs) -> None:
    """Raise ArgumentError for a condition on the batch entry, if the axis that may have the entries counts as heads."""
    mask = request.mask
    if not isinstance(mask, Condition) or request.layout is not None:
        return
    if _may_mean_batch(inputs) and _uses_batch(mask.node):
        sentence = "it depends on batch, but the inputs have no batch axis"
        remedy = f"{_FIRST_AXIS_IS_HEADS}."
        raise ArgumentError("mask", "a condition on batch", "inputs with a batch axis", remedy, sentence=sentence)


def _may_mean_batch(inputs: Inputs) -> bool:
    """Whether q has three axes and several heads, which a user of PyTorch would take for batch entries."""
    return inputs.q.layout.name == "hnd" and inputs.q.shape[1] > 1


def _uses_batch(node: Node) -> bool:
    """Whether a user's function reads ``batch``. The masks within a tree know their sizes; see ``check_sizes``."""
    if isinstance(node, tuple):
        return node[0] != "within" and any(map(_uses_batch, node[1:]))
    return node == "batch"


def open_pairs(pairs: Argument, inputs: Inputs, *, transposed: bool = False) -> TokenSource:
    """Open an array with an element for each pair, whose role is "mask" or "bias".

    The last two axes of a ``transposed`` array are (keys, queries). A NumPy array with one element for each head is
    broadcast to all keys. Raises ArgumentError or StorageError.
    """
    if pairs.is_matched:
        return pairs.tokens()
    array, argument = pairs.given, pairs.role
    refuse_causal_bias(array, argument, inputs.lengths["query"], inputs.lengths["key"])
    if argument == "bias" and not pairs.is_numpy:
        refuse_other_bias(array)
    if pairs.is_on_gpu:
        pairs = describe_argument(_readable_gpu_array(array, argument, transposed=transposed), argument)
    if transposed:
        with closing(pairs.tokens()) as source:
            layout = Layout(source.layout.name.translate(str.maketrans("nd", "dn")))
        pairs = pairs.matched(layout)
    elif pairs.is_numpy and array.shape[-1:] in ((), (1,)) and not is_column(array):
        # One element serves all keys. Stored jobs record the shape with all keys, but errors name the user's.
        with closing(describe_argument(np.atleast_1d(array), argument).tokens()) as source:
            _check_broadcast(source, pairs, inputs)
        pairs = describe_argument(np.broadcast_to(array, (*array.shape[:-1], inputs.k.shape[2])), argument)
    return pairs.tokens()


def is_column(array: np.ndarray) -> bool:
    """Whether a mask or bias has one element for each query."""
    return array.ndim > 1 and array.shape[-2] > 1 and array.shape[-1] == 1


def _readable_gpu_array(array: Any, argument: str, *, transposed: bool) -> Any:
    """Return ``array`` if kernels can read it in place, and otherwise a lazy array that copies blocks to the host."""
    on_gpu: Any = as_array(array, argument)
    if not on_gpu.ndim:
        return array
    has_adjacent_keys = on_gpu.shape[-1] <= 1 or on_gpu.strides[-1] == on_gpu.itemsize
    if has_adjacent_keys and not transposed:
        return array
    synchronize(on_gpu)  # other threads will copy it
    return LazyArray(on_gpu.shape, on_gpu.dtype, lambda key: to_host(on_gpu[key]))


def _check_broadcast(source: TokenSource, given: Argument, inputs: Inputs) -> None:
    argument = given.role
    pairs = tuple(inputs.lengths.values())
    if any(length not in (1, full) for length, full in zip(source.shape, pairs, strict=True)):
        check_plain_pairs(source, argument, inputs)
        remedy = broadcast_advice(source, given, inputs)
        given_shape = source.layout.physical_shape(source.shape)
        if source.shape[0] in (1, pairs[0]):  # else its own batch axis is at fault, and is not merged
            pairs = inputs.expected_shape(source, pairs)
        found = f"an array of shape {given_shape}"
        sentence = f"its shape {given_shape} does not broadcast to {pairs}, which is (batch, heads, queries, keys)"
        raise ArgumentError(argument, found, f"one that broadcasts to {pairs}", remedy, sentence=sentence)


def usable_pairs(source: TokenSource, given: Argument, inputs: Inputs) -> TokenSource:
    """Return the ``source`` of a ``given`` array with elements that kernels read.

    Raises ArgumentError unless it broadcasts to all pairs.
    """
    _check_broadcast(source, given, inputs)
    argument = given.role
    dtype = source.dtype
    if argument == "bias":
        compute = np.dtype(compute_dtype(inputs.q.dtype))
        usable = dtype.kind not in "iu" and dtype.isnative and np.can_cast(dtype, compute, "safe")
        return source if usable else converted(source, compute, argument)
    if dtype.kind not in "biu" and not source.holds_integers:
        remedy = float_mask_advice(source)
        raise ArgumentError(argument, f"{dtype} elements", "booleans that are True where a key is seen", remedy)
    return converted(source, np.dtype(bool), argument)
