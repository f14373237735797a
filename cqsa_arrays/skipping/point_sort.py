"""Sorts the points of a first pass in space, in memory or through files. Searches for near keys and trees both do."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

import numpy as np

from ..scoring.scores.score import Distance
from ..system.caches import lazy_attribute
from .accounting import HELD_SHARE, MIN_PLAN_BYTES, Room
from .bounds.decay import nan_has_no_weight
from .first_pass import RESERVED_SHARE, FirstPass
from .inputs.reading import Side, identity
from .search.key_runs import RUN_BYTES, TRANSPOSED_RUN_BYTES
from .search.near_keys import Arranged
from .search.search_settings import Settings
from .sort.memory_table import MemoryTable
from .sort.sort_inputs import MAX_TOKENS
from .sort.sorted_copies import Copier
from .sort.sorter import Arrangement, Arranger, slot_count
from .sort.spatial_order import CELL
from .sortability import Sortability
from .verdict import Verdict


def room_of(first: FirstPass) -> Room:
    """Return the memory of a pass. What the sorted inputs and the mask may not hold is left to the plan."""
    held_bytes = min(int(first.room_bytes * HELD_SHARE), first.room_bytes - MIN_PLAN_BYTES)
    if first.max_held_bytes is not None:
        held_bytes = min(held_bytes, first.max_held_bytes)
    # The plan's share is still free. Temporary arrays exceed their own only in the smallest budgets of a tree.
    peak_bytes = min(int(first.room_bytes * (1 - RESERVED_SHARE)), first.room_bytes - first.resources.size_bytes)
    return Room(
        held_bytes=held_bytes,
        peak_bytes=peak_bytes,
        resources=first.resources,
        scratch=first.scratch,
        may_spill=first.may_spill,
        run_bytes=TRANSPOSED_RUN_BYTES if first.keys_are_rows else RUN_BYTES,
        spills_all=first.spills_all,
    )


def sortability_of(first: FirstPass, room: Room) -> Sortability:
    """Return what the mask of a pass allows in this ``room``."""
    return Sortability(
        queries=first.queries,
        keys=first.keys,
        visibility=first.visibility,
        score=cast(Distance, first.attention.score),
        segment_finder=first.segment_finder,
        may_sort=first.may_sort,
        is_top_k=first.relevance.bits is None,
        room=room,
        by_segments=first.by_segments,
    )


@dataclass(frozen=True)
class PointSort:
    """The sort of the pass ``first``, if its ``settings`` ask for one. Its arrays lie where the ``table`` says.

    ``cells`` are the sizes of the smallest nodes of the queries and of the keys. At most ``max_keys_for_nan`` of the
    first keys are set apart for queries with NaN.
    """

    first: FirstPass
    sortability: Sortability
    settings: Settings
    cells: tuple[int, int] = (CELL, CELL)
    max_keys_for_nan: int = MAX_TOKENS

    @lazy_attribute
    def table(self) -> MemoryTable:
        return self.sortability.account.table(self.settings)

    def disk_bytes(self, output_bytes: Mapping[str, int], *, durable: bool) -> int:
        """See ``FirstPass.disk_bytes``."""
        outputs = self.first.sorted_outputs(output_bytes)
        return self.sortability.account.disk_bytes(self.settings, outputs, durable=durable)

    def scratch_bytes(self, output_bytes: Mapping[str, int]) -> int:
        """See ``FirstPass.scratch_bytes``."""
        outputs = self.first.sorted_outputs(output_bytes)
        return self.sortability.account.scratch_bytes(self.settings, outputs, runs_per_leaf=0)

    @property
    def least_held_bytes(self) -> int:
        """See ``FirstPass.least_held_bytes``."""
        return self.sortability.account.least_held_bytes if self.table.may_spill and self.table.disk_bytes else 0

    def bounded(self, side: Side) -> Side:
        """Return a ``side`` as a search bounds it. Within a segment of equal labels, their tables do not count."""
        return replace(side, tables=None) if self.settings.sorts and self.sortability.compares_labels else side

    def arranged(self) -> Arranged:
        """Return the inputs as a search needs them: sorted in space, or left as they are stored."""
        if not self.settings.sorts:
            return Arranged((), None)
        inputs = self.sortability.inputs
        keys = self.bounded(inputs.keys)
        if self.first.relevance.by_values and not keys.has_ordinary_values:
            keys = replace(keys, allows_nan_values=identity(keys.sources["v"]) != identity(keys.points))
        arranger = Arranger(
            queries=self.bounded(inputs.queries),
            keys=keys,
            visibility=inputs.visibility,
            is_square=inputs.is_square,
            keys_for_nan=min(self._keys_for_nan, self.max_keys_for_nan),
            factors=self.sortability.factors,
            resources=self.first.resources,
            segments=inputs.segments,
            share_order=inputs.heads_share_order,
            table=self.table,
            cells=self.cells,
            has_one_tree=self.sortability.room.has_tree,
        )
        return self.copied(arranger.arrange())

    def empty_arrangements(self) -> tuple[Arrangement, ...]:
        """Return room for the arrangements that a job has stored."""
        slots = slot_count(self.sortability.segments)
        sides = self.sortability.inputs.sides if self.settings.sorts else ()
        return tuple(Arrangement.empty(side, slots, self.table.order_store()) for side in sides)

    def copied(self, arrangements: Sequence[Arrangement]) -> Arranged:
        """Copy the inputs in the order of the ``arrangements``, if there are any."""
        if not arrangements:
            return Arranged((), None)
        orders = [arrangement.order for arrangement in arrangements]
        order = self._copier.copy(orders, self.first.outputs, [arrangement.points for arrangement in arrangements])
        mask = self.sortability.mask
        if mask.has_windows:
            queries = self.first.queries
            windows = np.array([mask.window(head) for head in queries.heads], np.int32)
            order = replace(order, hidden_windows=windows.reshape(*queries.points.shape[:2], 2))
        return Arranged(tuple(arrangements), order)

    def moved(self, verdict: Verdict) -> Arranged:
        """Return the sorted inputs of a ``verdict`` of another table, with their arrays where this one says."""
        assert verdict.order is not None
        assert verdict.findings is not None
        order = self._copier.moved(verdict.order)
        orders = (order.keys,) if self.sortability.inputs.is_square else (order.queries, order.keys)
        arrangements = tuple(
            arrangement._replace(order=moved)
            for arrangement, moved in zip(verdict.findings.arrangements, orders, strict=True)
        )
        return Arranged(arrangements, order)

    @property
    def _copier(self) -> Copier:
        return Copier(self.sortability.inputs, self.table, self.first.resources)

    @property
    def _keys_for_nan(self) -> int:
        """How many of the first keys decide the result of a query with a NaN; 0 if it must see all of them."""
        inputs = self.sortability.inputs
        has_key_outputs = any(self.first.outputs.values())
        if has_key_outputs or inputs.needs_booleans or inputs.segments is not None:
            return 0
        query_heads = inputs.queries.points.shape[1]
        if not nan_has_no_weight(self.sortability.score, query_heads):
            return 0
        # Among equal scores, top_k returns the first keys. The query's own key or window may be among them.
        return self.first.relevance.rank + max(1, self.sortability.mask.widest_window)
