"""Finds the keys near each leaf of queries, one head after the other."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, cast

import numpy as np

from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ..bounds.decay import DistanceRounding, decay_of
from ..inputs.file_arrays import Store
from ..inputs.reading import SEARCH_SHARE, Head, Resources, Side, key_head_of
from ..segments.sortable_mask import SortableMask
from ..segments.token_segments import HiddenSegments
from ..sort.clouds import SortedCloud
from ..sort.restoring import Order
from ..sort.sorter import Arrangement
from .boxes import Tree
from .floors import Floors
from .head_search import HeadSearch
from .heads import HeadClouds, largest_square, sorted_head, stored_head
from .key_runs import RunCollector, Runs
from .search_settings import CPU_LEAF, Settings
from .segment_search import runs_by_segment

# These set how many keys make a leaf worth a second search; see ``NearKeySearch._costly_keys``.
COSTLY_KEYS = 512
COSTLY_KEYS_PER_RANK = 16


class Arranged(NamedTuple):
    """The ``arrangements`` of the tokens and the ``order`` with the sorted inputs; ``((), None)`` in stored order."""

    arrangements: tuple[Arrangement, ...]
    order: Order | None


@dataclass(frozen=True, kw_only=True)
class NearKeySearch:
    """Searches a tree of boxes around the keys of each head.

    ``factors`` scale the coordinates by the bandwidths. A key is dropped if its score is ``gap_of(head)`` below the
    ``rank``-th best score of the query. ``run_keys`` is the overhead of a run, as the number of keys that take as long.
    """

    queries: Side
    keys: Side
    mask: SortableMask
    score: Distance
    factors: np.ndarray
    rank: int
    gap_of: Callable[[Head], int]
    run_keys: float
    arranged: Arranged
    settings: Settings
    resources: Resources
    new_store: Callable[[], Store]  # for the tree, the weights and the classes of a head

    def runs(self, collector: RunCollector) -> tuple[Runs, ...] | None:
        """Return the runs of each query head; None if the ``collector`` has no room for them."""
        of_heads = []
        for head in self.queries.heads:
            least_runs = self.queries.tokens // self.settings.leaf  # each leaf has at least one
            if least_runs > collector.max_runs and not collector.may_spill:
                return None
            runs = collector.collect(self._runs_of_head(head, collector.max_runs))
            if runs is None:
                return None
            of_heads.append(runs)
        return tuple(of_heads)

    def _clouds(self, head: Head) -> HeadClouds:
        arranged = self.arranged
        if arranged.order is None:
            return stored_head(self.queries, self.keys, self.mask.visibility, head, self.resources)
        return sorted_head(
            arranged.order, self.queries, self.keys, arranged.arrangements, head, self.new_store(),
            sees_own=not self.mask.leaves_one_out(head), window=self.mask.window(head), segments=self.mask.segments,
        )  # fmt: skip

    def _runs_of_head(self, head: Head, max_runs: int) -> Iterator[np.ndarray]:
        clouds = self._clouds(head)
        segments = self.mask.segments
        arrangements = self.arranged.arrangements
        search = partial(self._search, head, max_runs)
        if not arrangements:
            return search(clouds, is_square=self.mask.is_square)
        is_square = len(arrangements) == 1
        if segments is None or segments.are_inverse:
            return search(clouds, is_square=is_square)
        row_borders = arrangements[0].slot_borders(head)
        key_borders = arrangements[-1].slot_borders(key_head_of(head, self.queries.points, self.keys.points))
        return runs_by_segment(clouds, segments, head[0], row_borders, key_borders, search, is_square=is_square)

    def _search(self, head: Head, max_runs: int, clouds: HeadClouds, *, is_square: bool) -> Iterator[np.ndarray]:
        """Build a tree of the keys and search it. Return the batches of its runs; see ``HeadSearch.runs``.

        A run is the first row of a leaf, the first key, and the key after the last. ``Floors`` bounds the ``rank``-th
        best score of each query from below. The search drops the keys whose scores are a ``gap`` below that floor.
        """
        _, head_number = head
        if not clouds.keys.tokens:
            return iter([np.zeros((3, 1), np.int64)])  # one empty run for all rows
        key_segments = clouds.hidden.keys if isinstance(clouds.hidden, HiddenSegments) else None
        tree = Tree(clouds.keys, self.settings.cell, self.factors, self.resources, key_segments, self.new_store())
        rounding = DistanceRounding.of(len(self.factors), self.keys.dtype)
        limit = np.inf
        if self.score.formula is not None:  # a formula is bounded only up to the largest distance that occurs
            limit = float(rounding.raised(largest_square(clouds.queries, tree, self.factors, self.resources)))
        rank = self.rank
        # If a row sees all keys but its own, one of the keys that it finds may be that hidden one.
        if clouds.layers is None and clouds.hidden is None and not clouds.sees_own:
            rank += 1
        tables = self.keys.tables
        floors = Floors(
            tree=tree,
            decay=decay_of(self.score, head_number, limit, rounding) if tables is None else tables.decay(limit),
            rank=rank,
            layers=clouds.layers,
            keys=cast(SortedCloud, clouds.keys).points if self.settings.probes else None,
            weights=clouds.keys.weights,
            resources=self.resources,
            hidden=clouds.hidden,
            query_classes=clouds.queries.classes,
            key_classes=clouds.keys.classes,
            first_key=clouds.first_key,
        )

        def own_floors(places: Range) -> np.ndarray:
            assert tables is not None
            order = clouds.key_order
            return tables.own_floors(np.arange(places.start, places.stop) if order is None else order[places.slice])

        return HeadSearch(
            queries=clouds.queries,
            floors=floors,
            gap=self.gap_of(head),
            leaf=self.settings.leaf,
            costly_keys=self._costly_keys(),
            run_keys=self.run_keys,
            borders=clouds.borders,
            is_square=is_square,
            sees_own=clouds.sees_own,
            factors=self.factors,
            resources=self.resources.scaled(SEARCH_SHARE / len(self.queries.heads) / self.queries.tokens),
            own_floors=None if tables is None else own_floors,
        ).runs(max_runs)

    def _costly_keys(self) -> float:
        """Return how many keys of a leaf take as long as a closer search.

        The number of near keys doubles with each coordinate. The result must not depend on the device, because a job
        may continue on another one.
        """
        # Hidden keys may be the nearest, and no search drops them.
        hidden_keys = self.mask.widest_window if self.settings.sorts else 0
        base_keys = max(COSTLY_KEYS, COSTLY_KEYS_PER_RANK * self.rank, hidden_keys)
        keys = base_keys * 2.0 ** min(len(self.factors), 64)
        return keys * self.settings.leaf / CPU_LEAF
