"""Lengths, offsets and windows of batch entries as an input of attention on a GPU.

A decoder has a new such mask for each token. The kernels read only the bounds of its rows, so one step, and the
recording of its launches, serves all these masks. Whatever is in doubt goes to the ordinary checks.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from ...planner.whole_plan import WholeKernel
from ...scoring.masking.entry_bands import EntryBands, Limits
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...system.caches import plan_cache
from ..first_pass import is_large
from ..request import Pass, Request

# The bounds of this many rows take 64 KiB, which CUDA copies from pageable memory without waiting. Longer ones are
# recorded with their mask, in page-locked memory.
MAX_ROWS = 4096


class TakesBounds(Protocol):
    """The kernel of attention on a GPU."""

    def without_mask(self) -> WholeKernel:
        """Return a kernel that reads the input "bounds" instead of its mask."""


def entry_bands(request: Request) -> EntryBands | None:
    """Return the mask of a request, with its ``causal``; None if it has another form."""
    mask = request.mask
    if type(mask) is EntryBands and request.causal:
        mask = mask.with_causal
    return mask if type(mask) is EntryBands else None


class EntryBounds(NamedTuple):
    """Lists the bounds of masks for inputs of these ``lengths``: batch entries, heads, queries and keys.

    If the masks have only diagonals, one row stands for all.
    """

    lengths: tuple[int, ...]
    listed_rows: int

    @classmethod
    def of_pass(cls, checked: Pass) -> EntryBounds | None:
        """Return None unless the step of this pass suits all ``entry_bands`` with the same ``has_only_diagonals``."""
        mask = entry_bands(checked.request)
        attention = checked.attention
        if mask is None or not checked.gpus:
            return None
        if isinstance(attention.score, Distance):  # the mask decides which empty rows are NaN
            return None
        if attention.bias is not None and is_large(checked):  # the mask decides whether pairs are skipped
            return None
        lengths = tuple(checked.inputs.lengths.values())
        batch, _, queries, _ = lengths
        rows = 1 if mask.has_only_diagonals else queries
        return cls(lengths, rows) if batch * rows <= MAX_ROWS else None

    def of(self, mask: EntryBands) -> NDArray[np.int64] | None:
        """Return the array of the kernel's ``Bounds``; None if the mask has other sizes, or may hide all pairs."""
        for allowed, length in zip(mask.sizes, self.lengths, strict=True):
            if not allowed.start <= length < allowed.stop:
                return None
        batch, _, _, keys = self.lengths
        return _bounds(mask.limits, batch, self.listed_rows, keys)


@plan_cache(maxsize=4)  # the layers of a model share their masks, whose limits count by identity
def _bounds(limits: Limits, batch: int, rows: int, keys: int) -> NDArray[np.int64] | None:
    bounds = limits.bounds(batch, Range(0, rows))[:, :, None]
    first_keys, key_stops = bounds
    sees_keys = np.maximum(first_keys, 0) < np.minimum(key_stops, keys)
    return bounds if np.count_nonzero(sees_keys) else None
