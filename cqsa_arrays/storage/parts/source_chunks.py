"""Choose boxes of a virtual dataset that suit the way in which its sources are stored. Does no input or output."""

from __future__ import annotations

import math

from ...system.arithmetic import ceil_div
from ..base.layout import Shape4
from ..base.placement import Placement
from ..sources.chunk_cache import MIN_TOKENS
from ..sources.stored_array import StoredArray

# Tall boxes pass through a temporary file, which pays only if they are this many times as long as the usual ones.
MIN_GAIN = 4


def tall_box(array: StoredArray, usual_box: Shape4, max_elements: int) -> Shape4 | None:
    """Return the logical shape of a long and narrow box of whole chunks of one source; None if none is needed.

    A ``usual_box`` has few tokens, and all features. Each of these boxes would open its sources again, and decode their
    chunks again if these span many tokens. A tall box is therefore as large as ``max_elements`` allow.
    """
    batch, heads, chunk_tokens, chunk_width = _logical(array, unit_extents(array))
    _, _, source_tokens, source_width = _logical(array, _source_extents(array))
    chunks = max(1, max_elements // (batch * heads * chunk_tokens * chunk_width))
    columns = min(chunks, ceil_div(source_width, chunk_width))
    width = min(source_width, columns * chunk_width)
    tokens = min(source_tokens, chunks // columns * chunk_tokens, max_elements // (batch * heads * width))
    if tokens <= MIN_TOKENS or tokens < MIN_GAIN * usual_box[2]:
        return None
    return batch, heads, tokens, width


def _logical(array: StoredArray, extents: tuple[int, ...]) -> Shape4:
    """Return ``extents`` of the stored axes as a logical shape within that of ``array``."""
    batch, heads, tokens, width = map(min, array.as_stored.layout.logical_shape(extents), array.logical_shape)
    return max(1, batch), max(1, heads), max(1, tokens), max(1, width)


def _source_extents(array: StoredArray) -> tuple[int, ...]:
    """Return the smallest shape that holds the place of every source, with the axes as they are stored."""
    assert array.virtual is not None
    extents = [1] * len(array.shape)
    for placement in array.virtual.placements:
        extents = [max(extent, runs.stop - runs.start) for extent, runs in zip(extents, placement.target, strict=True)]
    return tuple(extents)


def unit_extents(array: StoredArray) -> tuple[int, ...]:
    """Return the smallest shape that holds the unit of reading of every source, with the axes as they are stored."""
    assert array.virtual is not None
    extents = [1] * len(array.shape)
    for placement in array.virtual.placements:
        part_extents = _unit_extents(placement, array.parts[placement.part])
        extents = list(map(max, extents, part_extents))
    return tuple(extents)


def _unit_extents(placement: Placement, part: StoredArray) -> list[int]:
    """Return the extents, in the whole, of what is best read from ``part`` at once: a chunk, or else all of it."""
    extents = [runs.stop - runs.start for runs in placement.target]
    if part.chunks:
        for axis, part_axis in placement.paired_axes():
            share = part.chunks[part_axis] / len(placement.origin[part_axis])
            extents[axis] = min(extents[axis], math.ceil(extents[axis] * share))
    return extents
