"""Segments as an id for each query and each key: a pair is visible if its two ids are equal.

In a grid, a segment has an interval of keys in each of its lines. Ids describe it in far less memory than layers do,
and a kernel tests them in constant time.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from typing import NamedTuple, cast

import numpy as np

from ..expressions.tree import Node, PackedTable, Table, variables_of
from ..ranges import Range
from .base import Mask
from .intervals import PiecewiseMask
from .patterns import Integers
from .table_parts import distinct
from .tables import END

# Kernels compare ids as 32-bit integers.
MAX_ID = 2**31 - 1
# The ids of queries that see no key, and of keys that no query sees.
_NO_KEYS = -1
_NO_QUERIES = -2


class Ids(NamedTuple):
    """A token has the id ``table.at(first + batch * batch_step + head * head_step + token)``."""

    table: Table
    first: int = 0
    batch_step: int = 0
    head_step: int = 0

    @classmethod
    def of_array(cls, ids: Integers) -> Ids:
        """Return the ids of an array (batch, heads, tokens), whose axes of length 1 are broadcast."""
        batch, heads, tokens = ids.shape
        batch_step = heads * tokens if batch > 1 else 0
        head_step = tokens if heads > 1 else 0
        return cls(PackedTable(ids.ravel()), batch_step=batch_step, head_step=head_step)

    def array(self, lengths: Mapping[str, int], token: str) -> Integers:
        """Return the ids of all tokens of a call, "query" or "key", as ``of_array`` takes them."""
        batch = np.arange(lengths["batch"] if self.batch_step else 1)[:, None, None]
        heads = np.arange(lengths["head"] if self.head_step else 1)[:, None]
        starts = self.first + batch * self.batch_step + heads * self.head_step
        ids: Integers = self.table.at(starts + np.arange(lengths[token])).astype(np.int64)
        return ids

    def of_entries(self, batch: Range, tokens: Range) -> Integers:
        """Return the ids of some ``tokens`` in the first head of some entries: (entries, tokens)."""
        starts = self.first + np.arange(batch.start, batch.stop)[:, None] * self.batch_step
        ids: Integers = self.table.at(starts + np.arange(tokens.start, tokens.stop)).astype(np.int64)
        return ids

    def packed(self) -> Ids:
        """Return the same ids with a table that is fast to store."""
        return self if isinstance(self.table, PackedTable) else self._replace(table=PackedTable(self.table.numbers))

    def tree(self, token: str) -> Node:
        """Return the formula of the id of the "query" or the "key"."""
        index: Node = ("add", token, float(self.first)) if self.first else token
        for variable, step in (("batch", self.batch_step), ("head", self.head_step)):
            if step:
                index = "add", index, ("multiply", variable, float(step))
        return "table", index, self.table


class Segments(NamedTuple):
    """The ids of the ``queries`` and of the ``keys``."""

    queries: Ids
    keys: Ids

    @classmethod
    def of_arrays(cls, query_ids: Integers, key_ids: Integers) -> Segments:
        """Return the segments of any 64-bit ids; see ``Ids.of_array``."""
        if min(query_ids.min(), key_ids.min()) < -MAX_ID or max(query_ids.max(), key_ids.max()) > MAX_ID:
            all_ids = np.union1d(query_ids, key_ids)
            query_ids = all_ids.searchsorted(query_ids)
            key_ids = all_ids.searchsorted(key_ids)
        return cls(Ids.of_array(query_ids), Ids.of_array(key_ids))

    @property
    def tree(self) -> Node:
        """The condition that the ids of a pair are equal."""
        return "equal", self.queries.packed().tree("query"), self.keys.packed().tree("key")


def segments_of_tree(node: Node) -> Segments | None:
    """Return the segments of a condition that compares a table of the queries with one of the keys; else None."""
    match node:
        case ("equal", one, other):
            for of_query, of_key in ((one, other), (other, one)):
                queries = _ids_of_tree(of_query, "query")
                keys = _ids_of_tree(of_key, "key")
                if queries and keys:
                    return Segments(queries, keys)
    return None


def entry_segments_of(node: Node) -> Segments | None:
    """Return ``segments_of_tree`` if the ids differ between batch entries, but not between heads; else None."""
    segments = segments_of_tree(node)
    if segments is None or "head" in variables_of(node) or not any(ids.batch_step for ids in segments):
        return None
    return segments


def _ids_of_tree(node: Node, token: str) -> Ids | None:
    """Return the ids that ``node`` reads from a table for the "query" or the "key"; None for any other formula."""
    match node:
        case ("table", index, table) if max(map(abs, table.extremes)) <= MAX_ID:
            terms = _linear_terms(index)
            if terms is not None and terms[token] == 1 and terms.keys() <= {token, "", "batch", "head"}:
                return Ids(table, terms[""], terms["batch"], terms["head"])
    return None


def _linear_terms(node: Node) -> Counter[str] | None:
    """Return the factor of each variable in a linear formula, with its constant under ""; None for other formulas.

    >>> _linear_terms(("add", ("multiply", "batch", 9.0), 2.0))
    Counter({'batch': 9, '': 2})
    """
    match node:
        case str():
            return Counter({node: 1})
        case float():
            return Counter({"": int(node)})
        case ("multiply", float() as factor, part) | ("multiply", part, float() as factor):
            terms = _linear_terms(part)
            if terms is not None:
                return Counter({variable: int(factor) * number for variable, number in terms.items()})
        case ("add", one, other):
            terms = _linear_terms(one)
            other_terms = _linear_terms(other)
            if terms is not None and other_terms is not None:
                terms.update(other_terms)
                return terms
    return None


class RunsOfIds(NamedTuple):
    """Ids of the ``shape`` (batch, tokens), as the ``starts`` and ``ids`` of their runs in C order.

    Each batch entry starts a run. That does not hold in pickles of releases up to 0.10.7, which need only ``array``.
    """

    shape: tuple[int, ...]
    starts: Integers
    ids: Integers

    @classmethod
    def of(cls, ids: np.ndarray) -> RunsOfIds:
        """Return the runs of an array (batch, tokens) of any integers that int64 can hold."""
        is_start = np.empty(ids.shape, bool)
        is_start[:, :1] = True
        np.not_equal(ids[:, 1:], ids[:, :-1], out=is_start[:, 1:])
        starts = np.flatnonzero(is_start)
        return cls(ids.shape, starts, ids.take(starts).astype(np.int64, copy=False))

    @classmethod
    def of_blocks(cls, shape: tuple[int, ...], blocks: Iterable[tuple[tuple[Range, ...], np.ndarray]]) -> RunsOfIds:
        """Return the runs of an array (batch, tokens). ``blocks`` tile it in C order, each a box and its ids."""
        tokens = shape[1]
        all_starts = []
        all_ids = []
        last_ids = np.empty(shape[0], np.int64)  # of each entry, in the blocks so far
        is_sorted = True
        for (entries, columns), block in blocks:
            _, starts, ids = cls.of(block)
            if block.shape == shape:
                return cls(shape, starts, ids)
            if columns.start:  # the first run of an entry may continue that of the block before
                first_runs = starts.searchsorted(np.arange(len(entries)) * len(columns))
                continuing = first_runs[ids[first_runs] == last_ids[entries.slice]]
                starts = np.delete(starts, continuing)
                ids = np.delete(ids, continuing)
            last_ids[entries.slice] = block[:, -1]
            if len(entries) > 1 and len(columns) < tokens:  # other blocks lie between its entries
                starts += starts // len(columns) * (tokens - len(columns))
                is_sorted = False
            all_starts.append(starts + (entries.start * tokens + columns.start))
            all_ids.append(ids)
        starts = np.concatenate(all_starts)
        all_starts.clear()  # scattered ids have a run for each token
        ids = np.concatenate(all_ids)
        order = slice(None) if is_sorted else np.argsort(starts, kind="stable")
        return cls(shape, starts[order], ids[order])

    def of_entries(self, entries: Range) -> RunsOfIds:
        """Return the runs of some batch entries, which are then counted from 0. A batch of 1 is broadcast."""
        batch, tokens = self.shape
        shape = len(entries), tokens
        if batch == 1:
            starts = np.arange(len(entries))[:, None] * tokens + self.starts
            return RunsOfIds(shape, starts.ravel(), np.tile(self.ids, len(entries)))
        first, last = self.starts.searchsorted((entries.start * tokens, entries.stop * tokens))
        return RunsOfIds(shape, self.starts[first:last] - entries.start * tokens, self.ids[first:last])

    def array(self) -> Integers:
        """Return the id of each token, as ``Ids.of_array`` takes them."""
        batch, tokens = self.shape
        return self.ids.repeat(np.diff(self.starts, append=batch * tokens)).reshape(batch, 1, tokens)


class Factors(NamedTuple):
    """What a mask of intervals is the intersection of: segments, by the ``ids`` of queries and keys, and ``others``.

    The mask keeps them. Its layers may have as many pieces as the square of the runs, so finding the ids again takes
    longer than a window, and is impossible once a causal mask has cut the pieces.
    """

    ids: tuple[tuple[RunsOfIds, RunsOfIds], ...]
    others: tuple[Mask, ...]

    @property
    def segments(self) -> list[Segments]:
        return [Segments.of_arrays(queries.array(), keys.array()) for queries, keys in self.ids]


def factors_of(mask: Mask) -> Factors:
    """Return the factors that a mask of intervals keeps; without any, the mask is its only factor."""
    return getattr(mask, "_factors", None) or Factors((), (mask,))


def remember_ids(mask: Mask, query_ids: RunsOfIds, key_ids: RunsOfIds) -> None:
    """Keep the ids in the ``mask`` that was made from them."""
    vars(mask)["_factors"] = Factors(((query_ids, key_ids),), ())


def with_factors(common: Mask, one: Mask, other: Mask) -> Mask:
    """Return the exact intersection ``common`` of two masks of intervals with their factors, if one has segments."""
    first = factors_of(one)
    second = factors_of(other)
    if not (first.ids or second.ids) or common is one or common is other:
        return common
    common = copy.copy(common)  # it may be a layer of an operand
    vars(common)["_factors"] = Factors(first.ids + second.ids, first.others + second.others)
    return common


def segments_of_layers(mask: Mask, lengths: Mapping[str, int]) -> Segments | None:
    """Return the segments that show the same pairs of a call as a mask of tables; None if it has another form."""
    batches = lengths["batch"] if mask.by_batch else 1
    heads = lengths["head"] if mask.by_head else 1
    query_ids = np.empty((batches, heads, lengths["query"]), np.int64)
    key_ids = np.empty((batches, heads, lengths["key"]), np.int64)
    for batch, head in product(range(batches), range(heads)):
        runs = runs_of_layers(mask.of(batch, head), lengths)
        if runs is None:
            return None
        query_ids[batch, head], key_ids[batch, head] = (side.array() for side in runs)
    return Segments.of_arrays(query_ids, key_ids)


def runs_of_layers(mask: Mask, lengths: Mapping[str, int]) -> tuple[RunsOfIds, RunsOfIds] | None:
    """Return the ids of the queries and the keys of one head; None if its layers are no segments.

    The pieces of segments are rectangles: one for each run of queries with each run of keys that has the same id.
    """
    layers = cast("Sequence[PiecewiseMask]", mask.layers)
    first_row, low, low_slope, high, high_slope = np.concatenate([layer.table for layer in layers], axis=1)
    if low_slope.any() or high_slope.any():
        return None
    stop_row = np.roll(first_row, -1)
    stop_row[stop_row == -END] = END  # the next table begins
    for tokens, axis in ((first_row, "query"), (stop_row, "query"), (low, "key"), (high, "key")):
        tokens.clip(0, lengths[axis], out=tokens)
    has_pairs = (first_row < stop_row) & (low < high)
    first_row, stop_row, low, high = (tokens[has_pairs] for tokens in (first_row, stop_row, low, high))
    # A segment is named after its first key.
    row_places = distinct(first_row).searchsorted(first_row)
    first_keys = np.full(len(first_row), END)
    np.minimum.at(first_keys, row_places, low)
    names = first_keys[row_places]
    query_runs = _distinct_runs(first_row, stop_row, names)
    key_runs = _distinct_runs(low, high, names)
    if query_runs is None or key_runs is None:
        return None
    all_names, query_counts = np.unique(query_runs.names, return_counts=True)
    _, key_counts = np.unique(key_runs.names, return_counts=True)
    if query_counts @ key_counts != len(names):  # no two pieces are equal, so some rectangle is missing
        return None
    return query_runs.ids(all_names, _NO_KEYS, lengths["query"]), key_runs.ids(all_names, _NO_QUERIES, lengths["key"])


class _Runs(NamedTuple):
    starts: Integers
    stops: Integers
    names: Integers

    def ids(self, all_names: Integers, gap_id: int, tokens: int) -> RunsOfIds:
        """Return the ranks of the names, with ``gap_id`` for the tokens outside of the runs."""
        starts = np.append(0, np.stack([self.starts, self.stops], axis=1))
        ids = np.full(len(starts), gap_id)
        ids[1::2] = all_names.searchsorted(self.names)
        has_tokens = np.diff(starts, append=tokens) > 0
        return RunsOfIds((1, tokens), starts[has_tokens], ids[has_tokens])


def _distinct_runs(starts: Integers, stops: Integers, names: Integers) -> _Runs | None:
    """Return the distinct ranges in order; None if two overlap without being equal, also in their names."""
    first_tokens = distinct(starts)
    places = first_tokens.searchsorted(starts)
    runs = _Runs(first_tokens, np.empty_like(first_tokens), np.empty_like(first_tokens))
    runs.stops[places] = stops
    runs.names[places] = names
    if (runs.stops[places] != stops).any() or (runs.names[places] != names).any():
        return None
    return runs if (runs.stops[:-1] <= runs.starts[1:]).all() else None


def intersection(one: Segments, other: Segments, lengths: Mapping[str, int]) -> Segments:
    """Return the segments of the pairs of a call that both show."""
    # The two ids of a token become the digits of one number, which fits 64 bits.
    least = int(min(ids.table.extremes[0] for ids in other))
    base = int(max(ids.table.extremes[1] for ids in other)) - least + 1
    queries = one.queries.array(lengths, "query") * base + (other.queries.array(lengths, "query") - least)
    keys = one.keys.array(lengths, "key") * base + (other.keys.array(lengths, "key") - least)
    return Segments.of_arrays(queries, keys)
