"""Lengths, offsets and windows of batch entries, or of a single sequence, as an input of attention on a GPU.

A decoder has a new such mask for each token. The kernels read only the bounds of its rows, so one step, and the
recording of its launches, serves all these masks. Whatever is in doubt goes to the ordinary checks.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from ...planner.whole_plan import WholeKernel
from ...scoring.masking.entry_bands import EntryBands, Limits
from ...scoring.masking.intervals import Causal, Pieces, PiecewiseMask, Window
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...system.caches import plan_cache
from ..first_pass import is_large
from ..request import Pass, Request

# The bounds of this many rows take 64 KiB, which CUDA copies from pageable memory without waiting. Longer ones are
# recorded with their mask, in page-locked memory.
MAX_ROWS = 4096
# The mask of a single sequence has at most this many pieces: up to the diagonal, up to the padding, and without keys.
MAX_PIECES = 3

type BoundedMask = EntryBands | PiecewiseMask


class TakesBounds(Protocol):
    """The kernel of attention on a GPU."""

    def without_mask(self, *, gets_diagonals: bool) -> WholeKernel:
        """Return a kernel that reads the input "bounds" instead of its mask."""


def bounded_mask(request: Request) -> BoundedMask | None:
    """Return the mask of a request, with its ``causal``; None if it has another form."""
    mask = request.mask
    if request.causal and _is_bounded(mask):
        mask = mask.with_causal if type(mask) is EntryBands else mask & Causal()
    return mask if _is_bounded(mask) else None


def _is_bounded(mask: object) -> bool:
    if type(mask) is Pieces:
        return mask.table.shape[1] <= MAX_PIECES
    return type(mask) in (EntryBands, Causal, Window)


def are_diagonals(mask: BoundedMask) -> bool:
    """Whether the bounds of one row stand for all, because each entry is a causal mask or a window."""
    return mask.has_only_diagonals if isinstance(mask, EntryBands) else type(mask) is not Pieces


class EntryBounds(NamedTuple):
    """Lists the bounds of masks for inputs of these ``lengths``: batch entries, heads, queries and keys.

    If the masks ``are_diagonals``, one row stands for all.
    """

    lengths: tuple[int, ...]
    are_diagonals: bool

    @classmethod
    def of_pass(cls, checked: Pass) -> EntryBounds | None:
        """Return None unless the step of this pass suits each ``bounded_mask`` of the same form."""
        mask = bounded_mask(checked.request)
        attention = checked.attention
        if mask is None or not checked.gpus:
            return None
        if isinstance(attention.score, Distance):  # the mask decides which empty rows are NaN
            return None
        if attention.bias is not None and is_large(checked):  # the mask decides whether pairs are skipped
            return None
        lengths = tuple(checked.inputs.lengths.values())
        batch, _, queries, _ = lengths
        if batch > 1 and not mask.by_batch:  # such a mask is no decoder's, and needs no upload if it is causal
            return None
        rows = 1 if are_diagonals(mask) else queries
        return cls(lengths, are_diagonals(mask)) if batch * rows <= MAX_ROWS else None

    def of(self, mask: BoundedMask) -> NDArray[np.int64] | None:
        """Return the array of the kernel's ``Bounds``; None if the mask has other sizes, or may hide all pairs."""
        for allowed, length in zip(mask.sizes, self.lengths, strict=True):
            if not allowed.start <= length < allowed.stop:
                return None
        batch, _, queries, keys = self.lengths
        rows = 1 if self.are_diagonals else queries
        return _bounds(mask.limits if isinstance(mask, EntryBands) else mask, batch, rows, keys)


@plan_cache(maxsize=4)  # the layers of a model share their masks, whose limits count by identity
def _bounds(limits: Limits | PiecewiseMask, batch: int, rows: int, keys: int) -> NDArray[np.int64] | None:
    if isinstance(limits, Limits):
        bounds = limits.bounds(batch, Range(0, rows))[:, :, None]
    else:
        bounds = np.ascontiguousarray(limits.bounds(Range(0, rows)))[:, None, None]
    first_keys, key_stops = bounds
    sees_keys = np.maximum(first_keys, 0) < np.minimum(key_stops, keys)
    return bounds if np.count_nonzero(sees_keys) else None
