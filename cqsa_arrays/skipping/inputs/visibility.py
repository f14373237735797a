"""Takes a mask and a bias array apart: intervals of keys, a weight for each key, and a flag for each query."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, cast

import numpy as np

from ...scoring.expressions.integers import values
from ...scoring.expressions.tree import Node, nodes_of, substituted, variables_of
from ...scoring.masking import tables
from ...scoring.masking.algebra import is_listed
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition, grid_of, intervals_of, joined_by, parts_of
from ...scoring.masking.intervals import Full, PiecewiseMask
from ...scoring.masking.segment_ids import Segments, segments_of_tree
from ...scoring.masking.visible import resolved
from ...scoring.ranges import Range
from ...storage import HostSource, TokenSource, unconverted
from ...storage.sources.inputs import Inputs
from ..errors import NoSkipping
from .file_arrays import Vector
from .mask_pieces import PIECE_TOKENS, Pieces, piece_tokens, vector_of
from .reading import Head

# Conditions are computed on this many tokens at once, in 64-bit integers.
CONDITION_TOKENS = 1 << 13
# Reading a piece of a mask or bias takes at most this much for each element: three copies in float64.
READING_BYTES = 24
_FIRST = Range(0, 1)


class VisibleExtent(NamedTuple):
    """The ranges (n, 2) of the ``rows`` that may see a key, and of the ``keys`` that some row sees."""

    rows: np.ndarray
    keys: np.ndarray


class Shown(NamedTuple):
    """The tokens of a head that occur in visible pairs: those in the sorted ranges ``runs`` whose ``flags`` are set.

    ``runs`` has the shape (n, 2). Without flags, all its tokens are shown. Reuse one instance throughout a loop,
    because its flags cache decoded chunks.
    """

    runs: np.ndarray
    flags: Vector | None

    def within(self, tokens: Range) -> np.ndarray:
        """Return which of the ``tokens`` are shown."""
        # Hidden and shown stretches alternate between the edges, beginning with a hidden one.
        runs = self.runs[self.runs[:, 1].searchsorted(tokens.start) : self.runs[:, 0].searchsorted(tokens.stop)]
        edges = np.concatenate(([tokens.start], runs.ravel(), [tokens.stop]))
        edges[1] = max(edges[1], tokens.start)  # only the first and the last run can reach beyond the tokens
        edges[-2] = min(edges[-2], tokens.stop)
        is_run = np.zeros(len(edges) - 1, bool)
        is_run[1::2] = True
        shown = is_run.repeat(edges[1:] - edges[:-1])
        return shown if self.flags is None else shown & self.flags[tokens.slice]


class ComparedIds(NamedTuple):
    """A condition that compares ids: it shows the pairs whose ``ids`` are equal, or all others if ``are_inverse``.

    An inverse with an ``outline`` hides only pairs within that mask. Without ids, it hides all of those.
    """

    ids: Segments | None
    are_inverse: bool = False
    outline: Mask | None = None

    @classmethod
    def of(cls, node: Node, lengths: Mapping[str, int]) -> ComparedIds | None:
        """Return None for any other condition."""
        if "head" in variables_of(node):
            return None
        match node:
            case ("not", hidden):
                outlines = parts_of("and", hidden)
                ids = segments_of_tree(outlines[-1])
                if ids is not None:
                    outlines.pop()
                outline = resolved(Condition(joined_by("and", outlines)), lengths) if outlines else None
                return None if isinstance(outline, Condition) else cls(ids, True, outline)
        ids = segments_of_tree(node)
        return None if ids is None else cls(ids)


@dataclass(frozen=True)
class Visibility:
    """A pair is visible if it lies in the ``intervals``, and its key and its query fulfil their conditions.

    ``mask`` is the caller's, with the ``arrays``. The ``bias`` has one number for each key. If there are
    ``compared_ids``, they hide pairs too, and only points that are sorted by their segments can skip.
    """

    mask: Mask
    intervals: Mask
    key_conditions: tuple[Node, ...]
    query_conditions: tuple[Node, ...]
    arrays: tuple[TokenSource, ...]
    bias: TokenSource | None
    lengths: Mapping[str, int]
    dtype: str
    compared_ids: ComparedIds | None = None

    @classmethod
    def of(cls, mask: Mask, inputs: Inputs, dtype: str) -> Visibility:
        """Take ``mask`` apart. Nothing is read. Raises NoSkipping if it or the bias can single out any pair."""
        if inputs.bias is not None and "query" in _axes_of(inputs.bias):
            remedy = "Pass a bias with one number for each key, if that will do"
            raise NoSkipping("the bias array differs from query to query, so it can raise any score", remedy)
        intervals = _listed_intervals(mask)
        key_conditions = []
        query_conditions = []
        compared_ids = None
        parts = parts_of("and", mask.node) if isinstance(mask, Condition) else []
        for part in parts:
            arrays = [inputs.masks[number] for _, number in nodes_of(part, "array")]
            # The axes along which this part varies, by its variables or by its boolean arrays.
            axes = (variables_of(part) & {"query", "key"}).union(*map(_axes_of, arrays))
            if "query" not in axes:
                key_conditions.append(part)
            elif "key" not in axes:
                query_conditions.append(part)
            elif arrays:
                raise single_pairs()
            else:  # a condition on both must be expressible as intervals, or as segments
                narrowed = intervals & resolved(Condition(part), inputs.lengths)
                if not isinstance(narrowed, Condition):  # which it is if ``resolved`` finds no exact intervals
                    intervals = narrowed
                elif compared_ids is None and (found := ComparedIds.of(part, inputs.lengths)):
                    compared_ids = found
                else:
                    raise single_pairs()
        return cls(
            mask=mask,
            intervals=intervals,
            key_conditions=tuple(key_conditions),
            query_conditions=tuple(query_conditions),
            arrays=inputs.masks,
            bias=inputs.bias,
            lengths=inputs.lengths,
            dtype=dtype,
            compared_ids=compared_ids,
        )

    @classmethod
    def of_intervals(cls, mask: Mask, lengths: Mapping[str, int], dtype: str) -> Visibility:
        """Return the visibility of the intervals of ``mask`` alone. Raises NoSkipping."""
        intervals = _listed_intervals(mask)
        return cls(intervals, intervals, (), (), (), None, lengths, dtype)

    @property
    def has_weights(self) -> bool:
        return self.bias is not None or bool(self.key_conditions)

    @property
    def size_bytes(self) -> int:
        """The memory in which the weights and flags of one head are made as whole arrays."""
        flag_bytes = 3 + len(self.arrays)
        total_bytes = 0
        if self.has_weights:
            total_bytes += (2 * np.dtype(self.dtype).itemsize + flag_bytes) * self.lengths["key"]
        if self.query_conditions:
            total_bytes += flag_bytes * self.lengths["query"]
        return total_bytes

    def streaming_bytes(self, readers: int) -> int:
        """Return the memory of the pieces that this many ``readers`` keep, each of one head in one thread."""
        sources = self.arrays if self.bias is None else (*self.arrays, self.bias)
        return sum(piece_tokens(source) * (readers * source.dtype.itemsize + READING_BYTES) for source in sources)

    def differs_by(self, axis: str) -> bool:
        """Whether the visible keys or their weights may differ along ``axis``, which is "batch" or "head"."""
        mask_differs = self.mask.by_batch if axis == "batch" else self.mask.by_head
        dimension = ("batch", "head").index(axis)
        sources = self.arrays if self.bias is None else (*self.arrays, self.bias)
        return mask_differs or any(source.shape[dimension] > 1 for source in sources)

    def within(self, intervals: Mask) -> Mask:
        """Return the caller's mask with these narrower ``intervals``."""
        return Condition(self.mask.node, intervals) if isinstance(self.mask, Condition) else intervals

    def key_bias(self, head: Head) -> Vector:
        """Return the bias of each key. Its slices may be views of the caller's array."""
        assert self.bias is not None
        return vector_of(self.bias, head, "key", self.lengths["key"], self.dtype)

    def key_weights(self, head: Head) -> np.ndarray | None:
        """Return the bias of each key, and -inf if a condition hides it. None stands for zeros."""
        if not self.has_weights:
            return None
        weights = np.zeros(self.lengths["key"], self.dtype) if self.bias is None else self.key_bias(head)[:].copy()
        if self.key_conditions:
            weights[~self._flags(self.key_conditions, head, "key")[:]] = -np.inf
        return weights

    def shown_keys(self, head: Head) -> Shown:
        """Return the keys that some row may see. A bias of -inf hides its key."""
        bias = None if self.bias is None else self.key_bias(head)
        flags = self._flags(self.key_conditions, head, "key", bias) if self.has_weights else None
        return Shown(self.extent(self.intervals.of(*head)).keys, flags)

    def shown_to_any(self, heads: Sequence[Head]) -> Shown:
        """Return at least the keys that any of the ``heads`` sees."""
        if len(heads) == 1 or not self.differs_by("head"):
            return self.shown_keys(heads[0])
        of_heads = [self.shown_keys(head) for head in heads]
        runs = tables.bridged(np.sort(np.concatenate([shown.runs for shown in of_heads]), axis=0), 0)
        vectors = [shown.flags for shown in of_heads if shown.flags is not None]
        flags = Pieces(self.lengths["key"], "bool", lambda keys: np.any([one[keys.slice] for one in vectors], axis=0))
        return Shown(runs, flags if vectors else None)

    def shown_queries(self, head: Head) -> Shown:
        """Return the queries that may see a key."""
        flags = self._flags(self.query_conditions, head, "query") if self.query_conditions else None
        return Shown(self.extent(self.intervals.of(*head)).rows, flags)

    def visible_keys(self, head: Head) -> Vector:
        """Return the ``shown_keys`` as a flag for each."""
        return Pieces(self.lengths["key"], "bool", self.shown_keys(head).within)

    def _flags(self, conditions: Sequence[Node], head: Head, axis: str, bias: Vector | None = None) -> Vector:
        """Return for each token of ``axis`` whether it fulfils all ``conditions``, and its ``bias`` is not -inf."""
        length = self.lengths[axis]
        nodes = [substituted(condition, {"batch": float(head[0]), "head": float(head[1])}) for condition in conditions]
        numbers = {number for node in nodes for _, number in nodes_of(node, "array")}
        vectors = {number: vector_of(self.arrays[number], head, axis, length, "bool") for number in numbers}

        def evaluate(some: Range) -> np.ndarray:
            rows, keys = (_FIRST, some) if axis == "key" else (some, _FIRST)
            tiles: list[np.ndarray | None] = [None] * len(self.arrays)  # None for arrays that the conditions ignore
            for number, vector in vectors.items():
                tiles[number] = vector[some.slice].reshape(len(rows), len(keys))
            flags = np.ones(len(some), bool) if bias is None else bias[some.slice] != -np.inf
            for node in nodes:
                flags &= values(node, rows, keys, tiles).ravel().astype(bool)
            return flags

        return Pieces(length, "bool", evaluate, CONDITION_TOKENS if nodes else PIECE_TOKENS)

    def extent(self, intervals: Mask) -> VisibleExtent:
        """Return the rows and the keys that occur in the ``intervals`` of one head."""
        if type(intervals) is Full and self.lengths["query"] and self.lengths["key"]:
            return VisibleExtent(np.array([[0, self.lengths["query"]]]), np.array([[0, self.lengths["key"]]]))
        rows, keys, _ = tables.rectangles(tables_of(intervals), Range(0, self.lengths["query"]))
        keys = keys.clip(0, self.lengths["key"])
        has_keys = keys[0] < keys[1]
        row_runs = tables.bridged(np.sort(rows[:, has_keys]).T, 0)
        key_runs = tables.bridged(np.sort(keys[:, has_keys]).T, 0)
        return VisibleExtent(row_runs, key_runs)

    def hidden_pairs(self, intervals: Mask) -> int:
        """Return how many pairs the ``intervals`` of one head hide, among the rows and keys of their ``extent``."""
        rows, keys = self.extent(intervals)
        return _length(rows) * _length(keys) - self.pairs(intervals)

    def hides_only_own(self, intervals: Mask) -> bool:
        """Whether the ``intervals`` hide just the diagonal within their ``extent``, as in leave-one-out estimates."""
        rows, keys = self.extent(intervals)
        rows_or_keys = tables.bridged(np.sort(np.concatenate([rows, keys]), axis=0), 0)
        diagonal_pairs = _length(rows) + _length(keys) - _length(rows_or_keys)
        return self.hidden_pairs(intervals) == diagonal_pairs > 0 and self.own_pairs(intervals) == 0

    def own_pairs(self, intervals: Mask) -> int:
        """Return how many rows see their own key in the ``intervals`` of one head."""
        return tables.diagonal_pairs(tables_of(intervals), Range(0, min(self.lengths["query"], self.lengths["key"])))

    def pairs(self, intervals: Mask) -> int:
        return intervals.pairs(Range(0, self.lengths["query"]), Range(0, self.lengths["key"]))


def tables_of(intervals: Mask) -> list[tables.Table]:
    """Return the table of each layer of the ``intervals`` of one head."""
    return [layer.table for layer in cast(Sequence[PiecewiseMask], intervals.layers)]


def _listed_intervals(mask: Mask) -> Mask:
    if grid_of(mask) is not None:
        raise NoSkipping("a window in a grid already shows only near keys")
    if not is_listed(intervals_of(mask)):  # their tables are not known
        raise NoSkipping("the mask is of a class of your own")
    return intervals_of(mask)


def single_pairs() -> NoSkipping:
    """Return the reason of a mask that can hide any pair."""
    remedy = "Use a mask of the keys, of segments, or of a few ranges of keys"
    return NoSkipping("the mask selects single pairs, so it can hide the nearest keys of any query", remedy)


def _length(runs: np.ndarray) -> int:
    return int(np.diff(runs).sum())


def _axes_of(source: TokenSource) -> set[str]:
    """Return the axes, "query" and "key", along which a mask or bias array varies. Broadcast axes do not count."""
    stored = unconverted(source)
    strides = stored.array.strides if isinstance(stored, HostSource) else (1, 1, 1, 1)
    return {name for axis, name in ((2, "query"), (3, "key")) if source.shape[axis] > 1 and strides[axis]}
