"""The keys that each row of a launch sees, in the forms that the kernels take: two diagonals, or an array of bounds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ...scoring.masking.band import Band, Line
from ...scoring.masking.base import FAR, IntervalMask, Mask
from ...scoring.masking.condition import intervals_of
from ...scoring.masking.entry_bands import EntryBands
from ...scoring.masking.entry_layers import EntryLayers
from ...scoring.masking.head_masks import HeadMasks
from ...scoring.ranges import Range
from ...system.caches import plan_cache
from ..base import KeyBlock, live_layers

# Bounds with at most this many rows, summed over all masks, are cached: every layer of a model uses the same bounds.
_MAX_CACHED_ROWS = 1 << 18
# Slots for bounds: one for each launch in flight, and one for the next.
BOUND_SLOTS = 5


@dataclass(frozen=True, slots=True)
class Diagonals:
    """The row of token r sees the keys ``r + low <= j <= r + high``."""

    low: int
    high: int


@dataclass(frozen=True, slots=True)
class Bounds:
    """``array`` (2, batch, heads, rows) has ``low`` and ``high``: a row sees the keys ``low <= j < high``.

    A batch or head axis of length 1 is broadcast. With ``are_diagonals``, all rows share one pair of bounds, which
    count from each row's token. ``address`` is that of the copy on the device, once there is one.
    """

    array: NDArray[np.int64]
    are_diagonals: bool = False
    address: int = 0


def live_bounds(mask: Mask, rows: Range, blocks: Sequence[KeyBlock]) -> list[Diagonals | Bounds]:
    """Return the keys that ``rows`` see in each of the ``live_layers`` of ``mask``."""
    mask = intervals_of(mask)
    live = live_layers(mask, rows, blocks)
    if not isinstance(mask, HeadMasks):
        return [
            diagonals_of(layer) or Bounds(np.ascontiguousarray(layer.bounds(rows))[:, None, None]) for layer in live
        ]
    is_small = math.prod(mask.shape) * len(rows) <= _MAX_CACHED_ROWS
    bounds_of = _cached_head_bounds if is_small else _head_bounds
    return [bounds_of(mask, number, rows) for number, layer in enumerate(mask.layers) if layer in live]


def _head_bounds(mask: HeadMasks, number: int, rows: Range) -> Bounds:
    """Return layer ``number`` of each mask. Rows see nothing in a layer that their mask lacks."""
    are_diagonals = has_only_diagonals(mask)
    if isinstance(mask, EntryBands):
        return Bounds(mask.bounds(Range(0, 1) if are_diagonals else rows)[:, :, None], are_diagonals)
    if isinstance(mask, EntryLayers):
        return Bounds(mask.bounds(number, rows)[:, :, None])
    array = np.empty((2, *mask.shape, 1 if are_diagonals else len(rows)), np.int64)
    bounds_by_mask: dict[Mask, NDArray[np.int64]] = {}  # many batch entries have the same mask
    for batch, head in np.ndindex(array.shape[1:3]):
        head_mask = mask.masks[batch][head]
        bounds = array[:, batch, head]
        if head_mask in bounds_by_mask:
            bounds[:] = bounds_by_mask[head_mask]
        elif number >= len(head_mask.layers):
            bounds[:] = [[FAR], [-FAR]]
        else:
            bounds[:] = head_mask.layers[number].bounds(Range(0, 1) if are_diagonals else rows)
        bounds_by_mask[head_mask] = bounds
    return Bounds(array, are_diagonals)


_cached_head_bounds = plan_cache(maxsize=2)(_head_bounds)


def has_only_diagonals(mask: Mask) -> bool:
    """Whether ``mask`` has a causal mask or a window for each batch entry or head."""
    if isinstance(mask, EntryBands):
        return mask.has_only_diagonals
    return isinstance(mask, HeadMasks) and not isinstance(mask, EntryLayers) and _are_all_diagonals(mask)


@plan_cache(maxsize=4)  # the planner calls this for each candidate plan
def _are_all_diagonals(mask: HeadMasks) -> bool:
    return all(diagonals_of(layer) for row in mask.masks for head_mask in row for layer in head_mask.layers)


def layer_count(mask: Mask) -> int:
    """Return ``len(mask.layers)``. Making the one layer of ``EntryBands`` takes longer than a small call."""
    return 1 if isinstance(mask, EntryBands) else len(mask.layers)


def bounded_layers(mask: Mask) -> int:
    """Return how many layers need an array of bounds. If the mask differs by batch entry or head, all count."""
    if mask.by_batch or mask.by_head:
        return layer_count(mask)
    return sum(diagonals_of(layer) is None for layer in mask.layers)


def slot_shape(mask: Mask, heads: int, heads_per_entry: int, rows: int) -> tuple[int, int]:
    """Return the shape of a slot for ``Bounds``: the number of masks in a launch, and the integers for each mask.

    The launch has ``rows`` rows in each of ``heads`` heads: whole batch entries, or a part of one.
    """
    masks = mask.count(max(1, heads // heads_per_entry), min(heads, heads_per_entry))
    are_diagonals = masks > 1 and has_only_diagonals(intervals_of(mask))
    return masks, 2 if are_diagonals else 2 * rows


def diagonals_of(layer: IntervalMask) -> Diagonals | None:
    """Return a layer of a mask as two diagonals, or None if it needs bounds per row."""
    if not isinstance(layer, Band):
        return None
    low, high = _diagonal(layer.low), _diagonal(layer.high)
    return None if low is None or high is None else Diagonals(low, min(high - 1, FAR))


def _diagonal(line: Line) -> int | None:
    """Return the offset of a bound that moves with the rows or lies beyond all keys; None for any other bound."""
    return line.at if line.slope or abs(line.at) >= FAR else None
