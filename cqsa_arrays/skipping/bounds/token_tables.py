"""Scores with a table of the queries or of the keys, such as a radius for each point.

The tokens whose entries share a bin form a *class*. Classes are numbered by how far their scores reach, and an upper
bound for a class also holds for all lower ones. So the highest class of a group of tokens, its *widest*, stands for
the whole group.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from ...scoring.expressions.enclosure import Enclosure
from ...scoring.expressions.formula import SQUARE
from ...scoring.expressions.long_tables import host_bytes
from ...scoring.expressions.tree import Array, Node, Table, nodes_of
from ...scoring.ranges import Range
from ...scoring.scores.score import Score
from ...system.caches import lazy_attribute
from ..errors import NoSkipping
from .bins import NO_BINS, Bins, bins_of, edges_of
from .decay import PIECES_AT_ONCE, DistanceRounding, score_bounds
from .table_decay import Classes, TableDecay
from .table_pieces import MAX_PIECES, Pieces, pieces_of

AXES = ("query", "key")
# A formula's only table has one bin for this many tokens, within these limits. A class must fit a byte.
TOKENS_PER_BIN = 4096
MIN_BINS, MAX_BINS = 48, 192
# With two tables, each pair of bins needs bounds. There is one pair for this many tokens, within these limits.
TOKENS_PER_PAIR = 1024
MIN_BINS_OF_TWO, MAX_BINS_OF_TWO = 16, 40
# A small budget may leave as few as this.
FEWEST_BINS = 8
# Classes are numbered by the distance at which their scores have fallen by this much, which is a usual gap.
USUAL_GAP = 45
# The bounds of a pair of bins are loose if they differ by more than this.
MAX_TIGHT_RANGE = 10


class _Bounds(NamedTuple):
    """The classes by axis, and ``pieces`` for each pair of classes. The class of the key varies fastest."""

    classes: dict[str, Classes]
    pieces: Pieces


def token_tables_of(node: Node) -> dict[str, Table]:
    """Return the tables of a formula by their index. Raises NoSkipping if the tokens count in any other way."""
    tables: dict[str, Table] = {}
    for _, index, table in nodes_of(node, "table"):
        if index in AXES and tables.setdefault(index, table) != table:
            remedy = "Compute them from one table, or pass labels as a mask of segments"
            if index == "key":
                remedy += ", or a term of the key alone as the bias"
            raise NoSkipping(f"a score function with several tables of the {index} has no bound", remedy)
    if _uses_an_index(node):
        raise NoSkipping("a score function of the query's or the key's index has no bound", "Hide pairs by a mask")
    return tables


def _uses_an_index(node: Node) -> bool:
    """Whether the query or the key occurs other than as the index of a table."""
    match node:
        case ("table", "query" | "key", _):
            return False
        case (_, *arguments):
            return any(map(_uses_an_index, arguments))
    return node in AXES


def with_tokens(score: Score, queries: Array, keys: Array) -> Score:
    """Return the score of the ``queries`` and ``keys`` with these indices, which are then counted from 0."""
    tables = token_tables_of(score.node)
    if not tables:
        return score
    new_tables = {}
    if "query" in tables:
        new_tables["query"] = tables["query"].permuted(queries)
    if "key" in tables:
        is_shared = keys is queries and tables["key"] == tables.get("query")
        new_tables["key"] = new_tables["query"] if is_shared else tables["key"].permuted(keys)
    return with_entries(score, {axis: ("table", axis, table) for axis, table in new_tables.items()})


def with_entries(score: Score, entries: Mapping[str, Node]) -> Score:
    """Return the score with these ``entries`` in place of those of its tables of the "query" and of the "key"."""

    def rebuilt(node: Node) -> Node:
        match node:
            case ("table", "query" | "key" as index, _):
                return entries[index]
            case (operation, *arguments):
                return operation, *map(rebuilt, arguments)
        return node

    return replace(score, formula=rebuilt(score.node))


@dataclass(frozen=True)
class TokenTables:
    """The ``tables`` of the ``score``, by their index. Nothing is computed until it is needed.

    ``top_k`` only ranks scores, so they do not tell at which distances the bounds must be tight. ``neighbour_square``
    then estimates the squared distance of the k-th neighbour, and the bounds are tight around it.

    If it ``keeps_classes``, they take a byte for each entry. Otherwise each is found again whenever it is needed.
    Each table has ``fewer_bins`` than usual if that is not 0. The bounds are then smaller, and leave more pairs.
    """

    score: Score
    tables: dict[str, Table]
    rounding: DistanceRounding
    neighbour_square: Callable[[], float] | None = None
    keeps_classes: bool = True
    fewer_bins: int = 0

    @classmethod
    def of(
        cls, score: Score, rounding: DistanceRounding, neighbour_square: Callable[[], float] | None = None
    ) -> TokenTables | None:
        """Return None if the score has no tables of the tokens. Raises NoSkipping."""
        tables = token_tables_of(score.node)
        return cls(score, tables, rounding, neighbour_square) if tables else None

    @property
    def entries(self) -> int:
        """The number of tokens that have a class."""
        return sum(map(len, self.tables.values()))

    @lazy_attribute
    def size_bytes(self) -> int:
        """A bound on the memory of any classes that it keeps, and of four arrays of bounds."""
        # Of the bins that are kept for special values, most are empty.
        pairs = math.prod(len(edges_of(table.numbers, self._bin_count)) - 2 for table in self.tables.values())
        return self.entries * self.keeps_classes + 4 * 8 * MAX_PIECES * pairs

    def within(self, size_bytes: int) -> TokenTables:
        """Return the tables with so few bins that they take at most ``size_bytes``, or else with the fewest."""
        tables = self
        while tables.size_bytes > size_bytes and tables._bin_count > FEWEST_BINS:
            tables = replace(tables, fewer_bins=max(tables._bin_count * 7 // 8, FEWEST_BINS))
        return tables

    @lazy_attribute
    def table_bytes(self) -> int:
        """The memory of the tables themselves, in one order."""
        return host_bytes(self.score.node, self.rounding.dtype)

    def classes(self, axis: str) -> Classes | None:
        """Return the classes of the "query" or "key" ``axis``; None if it has no table."""
        return self._bounds.classes[axis] if axis in self.tables else None

    def decay(self, limit: float) -> TableDecay:
        """Return the bounds between typical tokens, whose squared distances are at most ``limit``."""
        return TableDecay.of(self._bounds.pieces, self._bounds.classes["query"], self._bounds.classes["key"], limit)

    @np.errstate(all="ignore")
    def own_floors(self, tokens: np.ndarray) -> np.ndarray:
        """Return a lower bound on the score of each of the ``tokens`` with itself; -inf if its class has tight bounds.

        A formula may test two entries for equality, as with labels. The bounds of bins cannot decide that test, so they
        are loose.
        """
        floors = np.full(len(tokens), -np.inf)
        if len(self.tables) < 2:
            return floors
        classes, pieces = self._bounds
        is_loose = (pieces.ceilings[0] > pieces.floors[0] + MAX_TIGHT_RANGE).reshape(len(classes["query"].reaches), -1)
        loose = np.flatnonzero(is_loose[classes["query"].of_tokens[tokens], classes["key"].of_tokens[tokens]])
        for some in Range(0, len(loose)).split(PIECES_AT_ONCE):
            chosen = loose[some.slice]
            variables = {SQUARE: Enclosure(np.zeros(1), np.zeros(1)), "head": self._head}
            for axis, table in self.tables.items():
                entries = table.at(tokens[chosen])
                variables[axis] = Enclosure(entries, entries, np.isnan(entries))
            floors[chosen], _ = score_bounds(self.score.node, variables, self.rounding.dtype)
        return floors

    @property
    def _head(self) -> Enclosure:
        head = np.float64(self.score.first_head)
        return Enclosure(head, head)

    @property
    def _bin_count(self) -> int:
        if self.fewer_bins:
            return self.fewer_bins
        if len(self.tables) == 1:
            return min(max(self.entries // TOKENS_PER_BIN, MIN_BINS), MAX_BINS)
        return min(max(math.isqrt(self.entries // TOKENS_PER_PAIR), MIN_BINS_OF_TWO), MAX_BINS_OF_TWO)

    def _bins(self, axis: str) -> Bins:
        if axis not in self.tables:
            return NO_BINS
        return bins_of(self.tables[axis].numbers, self._bin_count, keeps_places=self.keeps_classes)

    @lazy_attribute
    def _bounds(self) -> _Bounds:
        of_queries, of_keys = map(self._bins, AXES)
        pairs = np.arange(len(of_queries.counts) * len(of_keys.counts)).reshape(len(of_queries.counts), -1)
        query_bins, key_bins = np.indices(pairs.shape).reshape(2, -1)
        variables = {
            "query": Enclosure(*(field[query_bins] for field in of_queries.entries)),
            "key": Enclosure(*(field[key_bins] for field in of_keys.entries)),
            "head": self._head,
        }
        focus = None if self.neighbour_square is None else self.neighbour_square()
        pieces = pieces_of(self.score.node, variables, pairs.size, self.rounding, focus)

        # Find the reaches of each side against a typical token of the other side. An entry whose score never falls,
        # such as 0 or NaN, is not typical, however common it is.
        thresholds = _usual_thresholds(pieces, focus)
        falls = np.isfinite(_reaches(pieces, thresholds))[pairs]
        typical_query = _middle(of_queries.counts, falls.any(axis=1))
        typical_key = _middle(of_keys.counts, falls.any(axis=0))
        threshold = max(thresholds[pairs[typical_query, typical_key]], -np.finfo(np.float64).max)
        beside_key = _of_pairs(pieces, pairs[:, typical_key])
        queries, query_order = _as_classes(of_queries, typical_query, beside_key, threshold)

        # A key is also special if it has no bound beside some ordinary query, as with the mean of two radii of 0.
        has_no_bound = (pieces.ceilings == np.inf).all(axis=0)[pairs[query_order[: queries.ordinary_count]]]
        beside_query = _of_pairs(pieces, pairs[typical_query])
        beside_query.ceilings[:, has_no_bound.any(axis=0)] = np.inf
        keys, key_order = _as_classes(of_keys, typical_key, beside_query, threshold)
        return _Bounds({"query": queries, "key": keys}, _of_pairs(pieces, pairs[query_order][:, key_order].ravel()))


def _of_pairs(pieces: Pieces, pairs: np.ndarray) -> Pieces:
    return Pieces(pieces.edges, pieces.floors.take(pairs, axis=1), pieces.ceilings.take(pairs, axis=1))


def _middle(counts: np.ndarray, is_counted: np.ndarray) -> int:
    """Return the bin of the median entry of the counted bins."""
    totals = (counts * is_counted).cumsum()
    return int(totals.searchsorted(totals[-1] / 2))


def _usual_thresholds(pieces: Pieces, neighbour_square: float | None) -> np.ndarray:
    """Return for each pair of bins the score below which keys usually do not matter."""
    if neighbour_square is not None:
        return pieces.floors[pieces.starts.searchsorted(neighbour_square, "right") - 1]
    # If the floors are far below the ceilings, only some pairs of the bins have high scores, such as equal labels.
    loose_peaks = np.where(pieces.ceilings[0] < np.inf, pieces.ceilings[0] - USUAL_GAP, -np.inf)
    return np.maximum(pieces.floors.max(axis=0), loose_peaks) - USUAL_GAP


def _reaches(pieces: Pieces, thresholds: np.ndarray | float) -> np.ndarray:
    """Return for each pair of bins the distance at which its score has fallen below its threshold, or else inf."""
    # Only the first such piece counts, because the score may rise again where the formula overflows.
    is_past_peak = np.arange(len(pieces.floors))[:, None] >= pieces.floors.argmax(axis=0)
    is_low = is_past_peak & (pieces.ceilings < thresholds)
    return np.where(is_low.any(axis=0), np.sqrt(pieces.starts[is_low.argmax(axis=0)]), np.inf)


def _as_classes(bins: Bins, typical_bin: int, pieces: Pieces, threshold: float) -> tuple[Classes, np.ndarray]:
    """Return the classes of ``bins``, whose bounds are the ``pieces``, and the bin of each class.

    The reach of a class is the distance at which its scores fall below the ``threshold``.
    """
    peaks = pieces.floors.max(axis=0)
    reaches = _reaches(pieces, threshold)
    order = np.lexsort((peaks, reaches))
    class_of_bin = order.argsort().astype(np.uint8)
    of_tokens = bins.of_tokens.renumbered(class_of_bin)
    return Classes(of_tokens, bins.counts[order], int(class_of_bin[typical_bin]), reaches[order]), order
