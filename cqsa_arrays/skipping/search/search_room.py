"""Shares the memory of a search between its tree and its runs, and decides which of them lie in files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ..inputs.file_arrays import Store
from ..sort.residency import Sorting
from .boxes import Tree
from .key_runs import RunCollector, Runs, held_runs, run_count
from .search_settings import MAX_LEAVES, Settings
from .strips import strip_rows

# Memory of a run of keys: two pieces of a table at most, and the arrays from which they are made.
RUN_BYTES = 224
# While the tree exists, a run is only three numbers, which are copied once.
FOUND_RUN_BYTES = 48
# A plan that transposes the mask also holds the transposed table, and the arrays from which that is made.
TRANSPOSED_RUN_BYTES = 3 * RUN_BYTES
# If sorted inputs are on disk, the mask gets only one of this many parts of its room. The rest goes to the plan: the
# smaller its blocks, the more often it reads the file.
ROOM_PARTS_WITH_DISK = 3


@dataclass(frozen=True)
class SearchRoom:
    """The room of a search with these ``settings`` beside its ``sorting``. A run of its mask takes ``run_bytes``."""

    sorting: Sorting
    settings: Settings
    run_bytes: int

    @property
    def may_spill(self) -> bool:
        return self.sorting.may_spill and self.settings.sorts

    @property
    def mask_bytes(self) -> int:
        """The bytes that any sorted inputs leave to the mask."""
        sorted_bytes = self.sorting.held_bytes if self.settings.sorts else 0
        return self.sorting.room_bytes - sorted_bytes

    @property
    def max_runs(self) -> int:
        """How many runs fit the budget: beside the tree, and later as a mask."""
        bytes_beside_tree = self.sorting.peak_room_bytes - self._search_bytes
        mask_bytes = self.mask_bytes
        if self.settings.sorts and self.sorting.disk_bytes:
            mask_bytes //= ROOM_PARTS_WITH_DISK
        return min(bytes_beside_tree // FOUND_RUN_BYTES, mask_bytes // self.run_bytes)

    @property
    def tree_bytes(self) -> int:
        keys = self.sorting.keys
        has_weights = self.sorting.visibility.has_weights
        return Tree.size_bytes(keys.tokens, self.settings.cell, keys.point_bytes, has_weights=has_weights)

    @property
    def _search_bytes(self) -> int:
        """The memory that a search holds apart from its runs, if its tree is in memory."""
        sorting = self.sorting
        if self.settings.sorts and sorting.spills_points:
            return self.tree_bytes + sorting.held_bytes + sorting.spare_bytes // 2  # that half is for pages of the keys
        size_bytes = self.tree_bytes + sorting.visibility.size_bytes
        if self.settings.sorts:
            kind_bytes = sorting.queries.tokens + sorting.keys.tokens  # one for each token
            size_bytes += sorting.held_bytes + kind_bytes
        return size_bytes

    @property
    def _pages_tree(self) -> bool:
        return self.may_spill and self._search_bytes > self.sorting.peak_room_bytes

    def tree_store(self) -> Store:
        """Return the store for the tree of one head."""
        return self.sorting.file_store() if self._pages_tree else Store()

    def strip_rows(self, runs: Sequence[Runs]) -> int:
        """Return the rows of the strips in which these ``runs`` are computed; 0 if they become one mask."""
        has_spilled = self.sorting.disk_bytes > 0 or held_runs(runs) < run_count(runs)
        has_many_leaves = self.sorting.queries.tokens >= MAX_LEAVES * self.settings.leaf
        if not self.may_spill or not (has_spilled or has_many_leaves):
            return 0
        return strip_rows(self.mask_bytes, self.sorting.key_bytes)

    def collector(self) -> RunCollector:
        return RunCollector(self.max_runs, may_spill=self.may_spill, scratch=self.sorting.scratch)
