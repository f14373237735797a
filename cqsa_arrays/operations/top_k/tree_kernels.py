"""The two drivers of a ``KeyTree``: for the executor, whose points are sorted, and for a whole call in memory."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import cast

import numpy as np

from ...engine.whole_step import nan_keys_of
from ...planner import Problem
from ...planner.kernel import Part
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...scoring.state_layout import State
from ...skipping.inputs.hidden_windows import HiddenWindow
from ...skipping.inputs.reading import Head, Resources, key_head_of
from ...skipping.inputs.visibility import Shown
from ...skipping.search.near_masks import ShownRows
from ...skipping.sort.spatial_order import sort_points
from ...skipping.tree_pass import TreePass, hidden_window
from .tree import KeyTree, Lists, SortedPoints, load_code, new_array, run_items

# While the points of a head are chosen and sorted, each takes this much besides two copies of it.
SORTING_BYTES = 24
SLICE_BYTES = 256 << 10
# Each thread takes whole heads if there are this many for each.
HEADS_PER_THREAD = 4


def load_kernel(problem: Problem) -> None:
    """Compile or load the code of a ``TreeKernel``."""
    load_code(problem.compute_dtype, problem.head_dim, cast(Distance, problem.attention.score).kind)


class TreeKernel:
    """A ``HostKernel`` for parts of one head that come without keys. Each row meets all its keys in one call."""

    def __init__(self, problem: Problem, threads: int) -> None:
        verdict = problem.skipping
        assert verdict is not None
        assert verdict.order is not None
        assert verdict.findings is not None
        self._problem = problem
        self._order = verdict.order
        self._arrangements = verdict.findings.arrangements
        self._threads = threads
        self._trees: dict[Head, KeyTree] = {}  # only that of the latest key head

    def close(self) -> None:
        self._trees.clear()

    def _tree(self, head: Head) -> KeyTree:
        if head not in self._trees:
            self._trees.clear()
            problem = self._problem
            mask = problem.tree_rows
            assert mask is not None
            keys = SortedPoints(self._order.arrays["k"][head], self._order.keys[head])
            sizes = mask.tree._replace(tokens=self._arrangements[-1].visible_keys(head))
            score = cast(Distance, problem.attention.score)
            self._trees[head] = KeyTree(keys, sizes, problem.compute_dtype, score, self._threads, mask.cache_bytes)
        return self._trees[head]

    def accumulate(self, part: Part, state: State) -> None:
        order = self._order
        assert order.hidden_windows is not None
        rows = part.rows.tokens
        head = part.group.batch.start, part.group.query_heads.start
        key_head = part.group.batch.start, part.group.key_heads.start
        window = HiddenWindow(*order.hidden_windows[head].tolist())
        lists = Lists(state["scores"][0, 0], state["indices"][0, 0], rows.start)
        queries = SortedPoints(part.rows["q"][0, 0], order.queries[head][rows.slice])
        shown = ShownRows.of(self._arrangements[0], self._arrangements[-1], None, head, hides_own=False)
        stops = [*shown.starts[1:].tolist(), self._problem.query_tokens]
        for group, has_keys in zip(map(Range, shown.starts.tolist(), stops), shown.low < shown.high, strict=True):
            if has_keys and len(group & rows):
                self._tree(key_head).search(queries, group & rows, window, lists, part.report)


class TreeStep:
    """The ``WholeKernel`` of a ``TreePass``. It sorts copies of the points, and writes rows in the caller's order."""

    def __init__(self, first: TreePass, problem_of: Callable[[], Problem]) -> None:
        self._first = first
        self._problem_of = problem_of
        self._score = cast(Distance, first.attention.score)
        tree = first.tree
        self._head_threads = first.threads if len(first.keys.heads) >= HEADS_PER_THREAD * first.threads else 1
        self._resources = Resources(first.threads // self._head_threads, SLICE_BYTES)
        point_bytes = first.keys.point_bytes
        tokens = first.queries.tokens, first.keys.tokens
        head_bytes = sum(tokens) * (point_bytes + 4) + max(tokens) * (point_bytes + SORTING_BYTES) + tree.resident_bytes
        head_bytes += first.visibility.size_bytes + self._resources.size_bytes
        self.size_bytes = self._head_threads * head_bytes + first.threads * tree.work_bytes

    def run(self, inputs: Mapping[str, np.ndarray], outputs: Mapping[str, np.ndarray]) -> None:
        first = self._first
        query_heads: dict[Head, list[Head]] = {}
        for head in first.queries.heads:
            query_heads.setdefault(key_head_of(head, first.queries.points, first.keys.points), []).append(head)
        run_items(list(query_heads.values()), lambda heads: self._search(inputs, outputs, heads), self._head_threads)
        if np.isnan(outputs["scores"][..., 0]).any():
            nan_keys_of(self._problem_of(), inputs).check(outputs)

    def _search(self, inputs: Mapping[str, np.ndarray], outputs: Mapping[str, np.ndarray], heads: list[Head]) -> None:
        """Search for some query ``heads``, which see the same keys."""
        first = self._first
        query_cell, key_cell = first.cells
        shown_keys = _flags(first.visibility.shown_keys(heads[0]), first.keys.tokens)
        shown_queries = [first.visibility.shown_queries(head) for head in heads]
        is_square = first.mask.is_square and np.array_equal(shown_keys, _flags(shown_queries[0], first.keys.tokens))
        keys = self._sorted(self._points(inputs["k"], heads[0]), shown_keys, query_cell if is_square else key_cell)
        sizes = first.tree._replace(tokens=len(keys.indices))
        tree = KeyTree(keys, sizes, first.keys.dtype, self._score, self._resources.threads)
        for head, shown in zip(heads, shown_queries, strict=True):
            lists = Lists(outputs["scores"][head], outputs["indices"][head], None)
            flags = _flags(shown, first.queries.tokens)
            queries = keys if is_square else self._sorted(self._points(inputs["q"], head), flags, query_cell)
            if len(queries.indices) < len(flags):
                lists.scores[~flags] = -np.inf
                lists.indices[~flags] = -1
            tree.search(queries, Range(0, len(queries.indices)), hidden_window(first.mask, head), lists)
            del queries  # before the next are sorted

    def _points(self, array: np.ndarray, head: Head) -> np.ndarray:
        """Return the points for a query ``head``. The ``array`` has each of its heads only once."""
        batch, heads, _, _ = self._first.queries.points.shape
        return array[head[0] * len(array) // batch, head[1] * array.shape[1] // heads]

    def _sorted(self, points: np.ndarray, is_shown: np.ndarray, cell: int) -> SortedPoints:
        """Return the shown ``points``: the finite ones sorted in space, and then all others."""
        is_finite = np.isfinite(points)
        if is_shown.all() and is_finite.all():
            indices = np.arange(len(points), dtype=np.int32)
            copy = new_array(points.shape, points.dtype.name)
            copy[...] = points
            finite = slice(None)
        else:
            is_finite = is_finite.all(axis=1)
            groups = [np.flatnonzero(is_shown & is_finite), np.flatnonzero(is_shown & ~is_finite)]
            finite = slice(len(groups[0]))
            indices = np.concatenate(groups, dtype=np.int32)
            del groups
            copy = points.take(indices, axis=0)
        del is_finite
        if len(indices[finite]):
            sort_points(copy[finite], indices[finite], self._score.factors(points.shape[1]), cell, self._resources)
        return SortedPoints(copy, indices)


def _flags(shown: Shown, tokens: int) -> np.ndarray:
    return shown.within(Range(0, tokens))
