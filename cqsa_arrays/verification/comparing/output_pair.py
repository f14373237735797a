"""Compare all rows of one output of two results, in one reading."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from ...operations.top_k.reference import best_of
from ...storage import Layout, TokenSource
from ..reading.comparable import is_integer
from ..reports.coverage import coverage_of
from ..reports.error_report import Index
from ..reports.outputs_report import OutputErrors
from ..reports.tolerance import Tolerance, row_scale, tolerance_of
from ..sampling.checks import coarsest, row_count
from . import block_stream
from .array_errors import ArrayErrors, added, shifted
from .differing_rows import BlockMarks, RowsBeyond, WorstTokens
from .output_blocks import BlockReading, Blocks, Box, PairReader
from .row_differences import RowDifferences, RowReader, joined, row_differences, total_norm
from .ties import find_ties, score_differences
from .worst_row import RelativeErrors, WorstRow, relative_errors

# Finding ties takes about this many times the memory of the elements that are read.
_TOP_K_COPIES = 4


class Differences(NamedTuple):
    """The ``errors`` of one output, the ``tokens`` of the rows that differ most, and the number of settled ``ties``.

    ``rows`` are all that differ. ``as_stored`` are the errors of the stored arrays, if the reading has given them too.
    """

    errors: OutputErrors
    tokens: np.ndarray
    ties: int
    rows: RowsBeyond
    as_stored: ArrayErrors | None


class _Block(NamedTuple):
    """The differences of the ``rows`` of a block, and the ``relative`` errors to which the tolerances apply.

    ``may_tie`` counts the rows of indices that a near tie may explain. Certain ``ties`` have no error.
    """

    reading: BlockReading
    rows: RowDifferences
    relative: RelativeErrors
    may_tie: int = 0
    ties: int = 0


class _Summary(NamedTuple):
    """What is kept of a ``_Block``. It has ``marks`` and ``candidates`` only if a row exceeds a limit."""

    errors: ArrayErrors
    as_stored: ArrayErrors | None
    may_tie: int
    ties: int
    marks: tuple[BlockMarks, ...] = ()
    candidates: tuple[np.ndarray, np.ndarray] | None = None


class _Tally:
    """The differences of the blocks so far, of an output of ``shape``. ``stored`` is the layout of ``as_stored``."""

    def __init__(
        self, shape: tuple[int, ...], row_limit: float, frobenius_limit: float, max_tokens: int, stored: Layout | None
    ) -> None:
        self.errors: ArrayErrors | None = None
        self.as_stored: ArrayErrors | None = None
        self.may_tie = 0
        self.ties = 0
        self.beyond_row_limit = RowsBeyond(row_limit)
        self.beyond_lower_limit = RowsBeyond(min(row_limit, frobenius_limit))  # they differ if all rows together fail
        self.worst_tokens = WorstTokens(max_tokens, self.beyond_lower_limit.limit, shape)
        self._dim = shape[3]
        self._stored = stored

    def summary(self, block: _Block) -> _Summary:
        """Return what ``add`` needs of a ``block``. Any thread may call it."""
        box = block.reading.box
        in_block = ArrayErrors.of_rows(block.rows, self._dim, block.relative.worst)
        as_stored = None if self._stored is None else _as_stored(block, in_block, self._stored)
        summary = _Summary(in_block.placed(partial(shifted, (*box.corner, 0))), as_stored, block.may_tie, block.ties)
        if block.relative.worst.error <= self.beyond_lower_limit.limit:
            return summary
        errors = block.relative.errors
        marks = self.beyond_row_limit.marks(box, errors), self.beyond_lower_limit.marks(box, errors)
        return summary._replace(marks=marks, candidates=self.worst_tokens.candidates(box, errors))

    def add(self, summary: _Summary) -> int:
        """Take the ``summary`` of the next block, and return the number of its elements."""
        self.errors = added(self.errors, summary.errors)
        if summary.as_stored is not None:
            self.as_stored = added(self.as_stored, summary.as_stored)
        self.may_tie += summary.may_tie
        self.ties += summary.ties
        if summary.candidates is not None:
            self.beyond_row_limit.add(summary.marks[0])
            self.beyond_lower_limit.add(summary.marks[1])
            self.worst_tokens.add(*summary.candidates)
        return summary.errors.elements


@dataclass(slots=True)
class OutputPair:
    """Two arrays of one shape, ``got`` and ``other``, that hold the output ``name`` of two results.

    Integers must be equal. For the indices of ``top_k``, ``scores`` is the pair of their scores. An output named "lse"
    is a log-sum-exp: each of its elements is compared relative to max(1, abs(lse)), and all together have no limit.
    For the output of attention, ``lse`` is the pair of its log-sum-exps, which tells the rows without weight.
    """

    name: str
    got: TokenSource
    other: TokenSource
    arithmetic: str
    tolerance: Tolerance | float | None = None
    scores: OutputPair | None = None
    lse: OutputPair | None = None
    _blocks: Blocks = field(init=False)
    _reader: PairReader = field(init=False)

    def __post_init__(self) -> None:
        self._reader = PairReader(self.got, self.other, may_cut=not self._is_top_k)
        may_shrink = self.name == "lse" and self._reader.is_contiguous
        self._blocks = Blocks.of(self.got, may_shrink=may_shrink, joins_heads=not self._is_top_k)

    def differences(
        self, *, max_tokens: int = 0, first_token: int = 0, stored: Layout | None = None, progress: bool | None = False
    ) -> Differences:
        """Compare all rows, and keep up to ``max_tokens`` differing tokens. They are numbered from ``first_token``.

        Given the layout in which both are ``stored``, also find their errors as arrays, if the blocks allow that.
        """
        row_limit, frobenius_limit = self._limits()
        if stored is not None and not self._has_medians_of(stored):
            stored = None
        tally = _Tally(self.got.shape, row_limit, frobenius_limit, max_tokens, stored)
        piece_bytes = self._reader.piece_bytes * (_TOP_K_COPIES if self._is_top_k else 1)
        block_stream.stream_blocks(
            self._blocks.boxes(token_major=self.got.token_major), lambda box: tally.summary(self._block(box)),
            tally.add, shape=self.got.shape, progress=progress,
            thread_bytes=piece_bytes + math.prod(self._blocks.size) * block_stream.ROW_BYTES,
        )  # fmt: skip
        total = tally.errors
        assert total is not None
        with np.errstate(all="ignore"):
            frobenius = float(np.nan_to_num(total.error_norm / (total.reference_norm or 1.0)))
            share = float(np.nan_to_num(np.divide(total.worst_row.error, row_limit)))
        differing = tally.beyond_row_limit
        count = differing.count
        if frobenius > frobenius_limit:  # all rows together fail, so at least one must count as failed
            differing = tally.beyond_lower_limit
            count = max(differing.count, 1)
        batch, head, token = total.worst_row.index
        rows = row_count(self.got)
        errors = OutputErrors(
            self.name, rows, count - tally.may_tie, tally.may_tie, frobenius, (batch, head, first_token + token), share,
            coverage=coverage_of(rows, total.elements, total.counts["shared_nans"]),
        )  # fmt: skip
        tokens = first_token + tally.worst_tokens.above(differing.limit)
        return Differences(errors, tokens, tally.ties, differing, tally.as_stored)

    def differing_rows(self, differences: Differences, *, without: np.ndarray) -> int:
        """Count the rows that the ``differences`` count, ``without`` those of some ascending tokens."""
        return differences.rows.count_without(without, lambda box: self._block(box).relative.errors)

    def _limits(self) -> tuple[float, float]:
        """Return the relative errors that one row may have, and all rows together."""
        if is_integer(self.got):
            return 1.0, math.inf
        limits = tolerance_of(coarsest(self.got.dtype.name, self.other.dtype.name, self.arithmetic))
        if isinstance(self.tolerance, Tolerance):
            limits = self.tolerance
        elif self.tolerance is not None:
            limits = replace(limits, frobenius=float(self.tolerance))
        if self.name == "lse":
            return limits.lse, math.inf
        return limits.row_of(self.got.shape[3]), limits.frobenius

    @property
    def _is_top_k(self) -> bool:
        return self.name == "scores" or self.scores is not None

    def _has_no_weight(self, box: Box) -> np.ndarray:
        """Return the rows in which both of these log-sum-exps are -inf."""
        got, other = self._reader.read(box)
        return (got == -np.inf) & (other == -np.inf)

    @np.errstate(all="ignore")
    def _block(self, box: Box) -> _Block:
        reading = BlockReading(self._reader, box)
        compiled = block_stream.is_large(self.got.shape)
        of_pieces = []
        for piece in reading.pieces:
            has_no_weight = None if self.lse is None else partial(self.lse._has_no_weight, piece)
            of_pieces.append(row_differences(*reading.read(piece), compiled=compiled, has_no_weight=has_no_weight))
        rows = joined(of_pieces)
        of_pieces.clear()  # their memory is needed for the medians
        if rows.error_norm == 0:
            return _Block(reading, rows, RelativeErrors(rows.errors, WorstRow((0, 0, 0), 0.0)))
        if self.scores is not None:
            return self.scores._block_of_indices(reading, rows)
        if is_integer(self.got):  # any error above 1 marks a row that differs
            relative = RelativeErrors.of_exact(2.0 * (rows.errors > 0))
        elif self.name == "lse":
            relative = RelativeErrors.of_exact(rows.errors / np.maximum(rows.sizes, 1))
        elif self.name == "scores":
            of_elements = score_differences(*(scores.astype(np.float64) for scores in reading.read(box)))
            relative = RelativeErrors.of_exact(np.maximum(rows.errors / row_scale(rows.sizes), of_elements))
        else:
            relative = relative_errors(rows, self.got.shape[3], reading.read_rows)
        return _Block(reading, rows, relative)

    def _block_of_indices(self, indices: BlockReading, rows: RowDifferences) -> _Block:
        """Return the errors of the ``indices`` of these scores. Rows that no tie can explain get the larger error."""
        differs = rows.errors > 0
        got, other = (of_box[differs] for of_box in indices.read(indices.box))
        got_scores, other_scores = (of_box[differs].astype(np.float64) for of_box in self._reader.read(indices.box))
        is_nan = np.isnan(got_scores) & np.isnan(other_scores)
        got[is_nan] = other[is_nan] = -1  # the index of NaN does not count
        is_equal = (got == other).all(axis=1)
        ties = find_ties(got, other, other_scores, self._limits()[0])
        # A list that is out of order by its own scores is wrong, whatever ties.
        is_in_order = _is_in_order(got_scores, got) & _is_in_order(other_scores, other)
        is_settled = ties.settled & is_in_order
        may_tie = ties.open & is_in_order
        relative = np.zeros(differs.shape)
        relative[differs] = np.select([is_equal | is_settled, may_tie], [0.0, 1.5], 2.0)
        rows.errors[relative == 0] = 0.0
        rows = rows._replace(error_norm=total_norm(rows.errors))
        return _Block(indices, rows, RelativeErrors.of_exact(relative), int(may_tie.sum()), int(is_settled.sum()))

    def _has_medians_of(self, layout: Layout) -> bool:
        """Whether each median that ``compare_arrays`` takes of arrays in this ``layout`` lies in one block."""
        _, heads, _, dim = self.got.shape
        if self._is_top_k or self.name == "lse" or dim > block_stream.BLOCK_ELEMENTS:
            return False
        if layout.name.endswith("hd"):
            return self._blocks.size[1] == heads and heads * dim <= block_stream.BLOCK_ELEMENTS
        return layout.name.endswith("nd")


def _as_stored(block: _Block, errors: ArrayErrors, layout: Layout) -> ArrayErrors:
    """Return the ``errors`` of a ``block`` as ``compare_arrays`` finds them in arrays of this ``layout``."""
    box = block.reading.box
    rows = block.rows
    read_rows: RowReader = block.reading.read_rows
    if layout.tokens_outside_heads:  # a row's median is then that of the heads of its token

        def read_rows(index: tuple[np.ndarray, ...]) -> tuple[np.ndarray, np.ndarray]:
            batch, tokens, heads = index
            return block.reading.read_rows((batch, heads, tokens))

        rows = rows.transposed()
        dim = errors.elements // rows.errors.size
        errors = replace(errors, worst_row=relative_errors(rows, dim, read_rows).worst)

    def place(index: Index) -> Index:
        batch, heads, tokens, column = index
        if layout.tokens_outside_heads:
            heads, tokens = tokens, heads
        return layout.order((box.batch.start + batch, box.heads.start + heads, box.tokens.start + tokens, column))

    return replace(errors, worst_element=rows.worst_element(read_rows)).placed(place)


def _is_in_order(scores: np.ndarray, indices: np.ndarray) -> np.ndarray:
    return (best_of(scores, indices, indices.shape[1])[1] == indices).all(axis=1)
