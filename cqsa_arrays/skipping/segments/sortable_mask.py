"""Decides whether the caller's mask can be kept if the points are sorted, and what each head then hides."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...scoring.masking.base import Mask
from ...system.caches import lazy_attribute
from ..inputs.hidden_windows import NO_WINDOW, HiddenWindow, hidden_window
from ..inputs.reading import Head
from ..inputs.visibility import Visibility
from .token_segments import Segments


@dataclass(frozen=True)
class SortableMask:
    """The intervals of the caller's mask for the query ``heads``, as far as they matter to sorting.

    Sorting keeps a mask that only selects queries and keys. If the problem ``is_square``, queries and keys share one
    order, so the mask may also hide each row's own key. If the ``kernel_hides_windows``, it may hide a window of keys.
    It also keeps ``segments``, which are those of the mask or the labels of the score.
    """

    visibility: Visibility
    heads: Sequence[Head]
    is_square: bool
    kernel_hides_windows: bool
    segments: Segments | None = None

    @property
    def is_separable(self) -> bool:
        """Whether the mask only selects queries and keys, and perhaps hides the diagonal."""
        return self.visibility.compared_ids is None and all(self._row_dependent_masks.values())

    @property
    def depends_on_rows(self) -> bool:
        """Whether the rows of some head differ in their keys."""
        return bool(self._row_dependent_masks)

    @property
    def allows_sorting(self) -> bool:
        """Whether the points can be sorted without changing which pairs are visible."""
        return self._has_sorted_intervals or self.has_windows

    @property
    def has_windows(self) -> bool:
        """Whether the points can be sorted only because the kernel hides a window for some heads."""
        return bool(self._windows)

    @property
    def widest_window(self) -> int:
        return max((window.width for window in self._windows.values()), default=0)

    def window(self, head: Head) -> HiddenWindow:
        """Return the window that the kernel hides for a ``head``."""
        return self._windows.get(self.visibility.intervals.of(*head), NO_WINDOW)

    def leaves_one_out(self, head: Head) -> bool:
        """Whether the sorted mask of a ``head`` hides each row's own key."""
        if self.has_windows:
            return False
        if self.segments is not None and self._has_segments:
            return self.segments.hides_own
        return self._row_dependent_masks.get(self.visibility.intervals.of(*head), False)

    @lazy_attribute
    def _row_dependent_masks(self) -> dict[Mask, bool]:
        """The heads' masks whose rows differ in their keys. Each maps to whether it hides only the row's own key."""
        distinct = {self.visibility.intervals.of(*head) for head in self.heads}
        return {mask: self.visibility.hides_only_own(mask) for mask in distinct if self.visibility.hidden_pairs(mask)}

    @property
    def _has_segments(self) -> bool:
        """Whether the segments are those of the mask."""
        return self.segments is not None and self.segments.score is None

    @property
    def _has_sorted_intervals(self) -> bool:
        """Whether intervals, and perhaps a comparison of segments, can describe the mask in sorted order."""
        if self._has_segments:
            return self.is_square or not self.leaves_one_out(self.heads[0])
        return self.is_separable and (self.is_square or not self.depends_on_rows)

    @lazy_attribute
    def _windows(self) -> dict[Mask, HiddenWindow]:
        """The window that each row-dependent mask hides. Empty if intervals suffice, or if windows do not."""
        if not self.kernel_hides_windows or self.segments is not None or self.visibility.compared_ids is not None:
            return {}
        if self._has_sorted_intervals:
            return {}
        windows = {}
        for mask in self._row_dependent_masks:
            window = hidden_window(self.visibility, mask)
            if window is None:
                return {}
            windows[mask] = window
        return windows
