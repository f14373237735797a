"""Refuse a key whose vector, bias or table is NaN. Its score would rank first for every query that sees it.

Only rows whose best score is NaN are examined, so other calls read nothing again. A query with NaN, or a formula that
gives NaN for some pair, may also cause such a row. These are not refused, but such a query gets the indices -1.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import count
from typing import Any, NamedTuple

import numpy as np

from ..planner import Problem
from ..planner.kernel import Part
from ..planner.protocols import Scored
from ..scoring.expressions.formula import evaluate
from ..scoring.expressions.tree import Node, variables_of
from ..scoring.ranges import Range
from ..storage import TokenSource
from ..storage.base.chunk_grid import ChunkGrid
from ..storage.base.scanning import SCAN_ELEMENTS
from ..storage.integrity.broadcast import broadcast_axes
from ..storage.sources.inputs import Inputs
from ..storage.sources.pair_arrays import MIN_READ_KEYS, PairArray, runs_of
from ..system.errors import ElementError
from ..system.gpu_scope import to_host
from ..system.wording import Advice, Phrase

# A run stops looking at unfinished rows once this many have had NaN for another reason.
MAX_EARLY_ROWS = 256

_HIDE_VECTORS = Phrase.of(
    "Remove such keys, or hide them, as with ",
    Advice("mask=~np.isnan(k).any(axis=-1)", "--mask and a flag for each key"),
    ". Give patches a fill.",
)
_HIDE_BIAS = Phrase.of("Hide such keys, as with ", Advice("mask=~np.isnan(bias)", "--mask"), ", or by a bias of -inf.")
_HIDE_ENTRIES = Phrase.of("Remove such keys, or hide them by a mask with a flag for each key.")


def checks_keys(problem: Problem, inputs: Inputs) -> bool:
    """Inputs on a GPU are exempt: a small call would have to wait for its result."""
    if not Scored.of(problem.reduction).ranks_keys:
        return False
    return all(source.innermost.device_index is None for source in inputs.named.values())


class _Pairs(NamedTuple):
    """Some rows whose best score is NaN, with that key. Each field has an element for each row."""

    batch: np.ndarray
    head: np.ndarray
    row: np.ndarray  # in the order of the run
    key: np.ndarray  # in the caller's order

    def where(self, index: Any) -> _Pairs:
        return _Pairs(*(field[index] for field in self))

    def by_head(self) -> Iterator[tuple[int, int, _Pairs]]:
        """Yield each batch entry and head with its pairs."""
        changes = np.flatnonzero(np.diff(self.batch) | np.diff(self.head)) + 1
        for start, stop in zip([0, *changes], [*changes, len(self.row)], strict=True):
            if start < stop:
                yield int(self.batch[start]), int(self.head[start]), self.where(slice(start, stop))


class NanKeys:
    """Checks the best keys of rows of ``problem``, whose ``inputs`` are in the caller's order."""

    def __init__(self, problem: Problem, inputs: Inputs) -> None:
        order = problem.order
        self._problem = problem
        self._keys = inputs.k
        self._queries = inputs.q if order is None else order.inputs.q
        self._bias = inputs.bias
        score = problem.definition.score if order is None or order.scores is None else order.scores.asked
        self._formula = score.formula
        self._first_head = score.first_head
        self._early_rows_left = MAX_EARLY_ROWS
        self._early_lock = threading.Lock()

    def check(self, best: Mapping[str, Any], batch: int = 0, head: int = 0, row: int = 0) -> None:
        """Raise ElementError for the ``best`` keys of finished rows, which begin at these indices.

        Queries with NaN lose their keys. On a GPU, the kernel has seen to that.
        """
        for pairs in self._nan_pairs(best, batch, head, row):
            has_nan_query = self._has_nan_query(pairs)
            self._refuse(pairs.where(~has_nan_query))
            if has_nan_query.any():
                blank = pairs.where(has_nan_query)
                _blank(best, blank.batch - batch, blank.head - head, blank.row - row)

    def watching(self, part: Part, state: Mapping[str, np.ndarray]) -> Part:
        """Return ``part`` so that it checks some rows of its ``state`` while a CPU computes it.

        A part may be all the work of a call, and in some covers no row is finished before the end.
        """
        reports = count(1)

        def done(rows: Range, heads: int = 1) -> None:
            part.done(rows, heads)
            # Look at doubling intervals, because each look covers the whole state.
            if next(reports).bit_count() == 1 and self._early_rows_left:
                with self._early_lock:
                    self._check_early(part, state)

        return replace(part, done=done)

    def _check_early(self, part: Part, state: Mapping[str, np.ndarray]) -> None:
        """Other threads may be writing a row, but any key that it lists is one that its query sees."""
        batch = part.group.batch.start
        head = part.group.query_heads.start
        row = part.rows.tokens.start
        queries = part.rows["q"]
        for pairs in self._nan_pairs(state, batch, head, row):
            query_heads = (pairs.head - head) * queries.shape[1] // len(part.group.query_heads)
            vectors = queries[(pairs.batch - batch) % len(queries), query_heads, pairs.row - row]
            suspects = pairs.where(np.flatnonzero(~np.isnan(vectors).any(axis=-1))[: self._early_rows_left])
            self._early_rows_left -= len(suspects.row)
            self._refuse(suspects)

    def _nan_pairs(self, best: Mapping[str, Any], batch: int, head: int, row: int) -> Iterator[_Pairs]:
        """Yield the rows whose best score is NaN, in groups whose vectors take little memory."""
        scores = to_host(best["scores"][..., 0])
        if not np.isnan(scores.max(initial=0)):
            return
        batches, head_count, row_count = scores.shape
        numbers_per_row = self._problem.head_dim + len(_Pairs._fields)
        grid = ChunkGrid((batches, head_count, row_count, numbers_per_row), None, 8, token_major=False)
        for box in grid.joined().boxes(*(Range(0, length) for length in scores.shape)):
            index = tuple(span.slice for span in box)
            is_nan = np.isnan(scores[index])
            if not is_nan.any():
                continue
            keys = to_host(best["indices"][(*index, 0)])[is_nan]
            entries, heads, rows = (places + span.start for places, span in zip(is_nan.nonzero(), box, strict=True))
            pairs = _Pairs(entries + batch, heads + head, rows + row, keys).where(keys >= 0)
            if len(pairs.row):
                yield pairs

    def _has_nan_query(self, pairs: _Pairs) -> np.ndarray:
        """Return for each pair whether the vector of its query has NaN."""
        indices = pairs.batch, self._head_of(self._queries, pairs.head), pairs.row
        box = [Range(int(index.min()), int(index.max()) + 1) for index in indices]
        has_nan = np.isnan(_read(self._queries, *box)).any(axis=-1)
        return has_nan[tuple(index - index.min() for index in indices)]

    def _refuse(self, pairs: _Pairs) -> None:
        error = self._first_error(pairs)
        if error is not None:
            raise error

    @np.errstate(all="ignore")
    def _first_error(self, pairs: _Pairs) -> ElementError | None:
        """Return the error for the first key that has NaN, where the bias and the tables of its query have none."""
        for batch, head, of_head in pairs.by_head():
            queries = self._given_indices(batch, head, of_head.row)
            is_sound = ~self._has_nan_terms("query", head, queries)
            queries = queries[is_sound]
            keys = of_head.key[is_sound]
            if not len(keys):
                continue
            for key in self._with_nan_vectors(batch, head, keys):
                return _error("k", f"key {key} has NaN or a missing value", key, _HIDE_VECTORS)
            for key in keys[self._has_nan_terms("key", head, keys)]:
                return _error("score", f"a table or another term of the score is NaN for key {key}", key, _HIDE_ENTRIES)
            for key in self._with_nan_bias(batch, head, queries, keys):
                return _error("bias", f"the bias of key {key} is NaN or missing", key, _HIDE_BIAS)
        return None

    def _given_indices(self, batch: int, head: int, rows: np.ndarray) -> np.ndarray:
        """Return the caller's indices of ascending ``rows``."""
        order = self._problem.order
        if order is None:
            return rows
        return order.queries[batch, head][int(rows[0]) : int(rows[-1]) + 1][rows - rows[0]]

    def _with_nan_vectors(self, batch: int, head: int, keys: np.ndarray) -> Iterator[int]:
        key_head = self._head_of(self._keys, head)
        for run in runs_of(np.unique(keys)):
            vectors = _read(self._keys, Range(batch, batch + 1), Range(key_head, key_head + 1), run)[0, 0]
            yield from (run.start + np.flatnonzero(np.isnan(vectors).any(axis=-1))).tolist()

    def _has_nan_terms(self, variable: str, head: int, tokens: np.ndarray) -> np.ndarray:
        """Return for each of the ``tokens`` whether a part of the formula that depends only on it is NaN."""
        has_nan = np.zeros(len(tokens), bool)
        for term in _terms_of(self._formula, variable):
            values, _ = evaluate(term, {variable: tokens, "head": self._first_head + head}, {})
            has_nan |= np.isnan(values)
        return has_nan

    def _with_nan_bias(self, batch: int, head: int, queries: np.ndarray, keys: np.ndarray) -> Iterator[int]:
        """Yield the keys whose bias is NaN. A whole row of NaN belongs to its query."""
        source = self._bias
        if source is None or not _varies_along(source, "d"):
            return
        heads = Range(head, head + 1)
        if not _varies_along(source, "n"):
            distinct = np.unique(keys)
            yield from distinct[np.isnan(PairArray(source).read(batch, heads, queries[:1], distinct)[0, 0])]
            return
        for query, key in zip(queries[:, None], keys, strict=True):
            row = PairArray(source)
            if not np.isnan(row.read(batch, heads, query, key[None])).all():
                continue
            strips = (np.arange(strip.start, strip.stop) for strip in Range(0, source.shape[3]).split(MIN_READ_KEYS))
            if not all(np.isnan(row.read(batch, heads, query, strip)).all() for strip in strips):
                yield key

    def _head_of(self, source: TokenSource, query_head: Any) -> Any:
        return query_head * source.shape[1] // self._problem.query_heads


def _blank(best: Mapping[str, np.ndarray], batches: np.ndarray, heads: np.ndarray, rows: np.ndarray) -> None:
    """Give the scores of NaN in these rows the index -1."""
    indices = best["indices"]
    for part in Range(0, len(rows)).split(max(1, SCAN_ELEMENTS // 8 // indices.shape[3])):
        index = batches[part.slice], heads[part.slice], rows[part.slice]
        indices[index] = np.where(np.isnan(best["scores"][index]), -1, indices[index])


def _read(source: TokenSource, batch: Range, heads: Range, tokens: Range) -> np.ndarray:
    vectors = np.empty((len(batch), len(heads), len(tokens), source.shape[3]))
    source.read(batch, heads, tokens, vectors)
    return vectors


def _varies_along(bias: TokenSource, axis: str) -> bool:
    """Whether a bias may differ between queries ("n") or between keys ("d")."""
    return bias.shape["bhnd".index(axis)] > 1 and axis not in broadcast_axes(bias)


def _terms_of(node: Node | None, variable: str) -> Iterator[Node]:
    """Yield the largest parts of a formula that depend on ``variable``, and otherwise only on the head."""
    if not isinstance(node, tuple):
        return
    if variables_of(node) - {"head"} == {variable}:
        yield node
        return
    for argument in node[1:]:
        yield from _terms_of(argument, variable)


def _error(argument: str, finding: str, key: int, remedy: Phrase) -> ElementError:
    sentence = f"{finding}, so it would come first for every query that sees it"
    return ElementError(argument, f"NaN in key {key}", "numbers", remedy, sentence=sentence)
