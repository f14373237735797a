"""The differences between two results of an operation, row by row, and the report on them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import product
from textwrap import indent
from typing import NamedTuple

import numpy as np

from ...operations.exact import finite, norms
from ...operations.top_k.reference import best_of
from ...scoring.ranges import Range
from ...storage import TokenSource
from ...system.pickles import defaults_for_new_fields
from ...system.units import counted
from ..reading.comparable import is_integer
from ..reading.sources import read_exactly
from ..reports.coverage import count_shared_nans, coverage_of
from ..reports.differences import differences
from ..reports.empty_rows import zeroed_where_empty
from ..reports.error_report import ErrorReport
from ..reports.outputs_report import OutputErrors, OutputsReport, coverage_lines_of, worst_place
from ..reports.tolerance import HEADINGS, Report, Tolerance, Verdict, row_scale, tolerance_of, worst_verdict
from ..sampling.checks import coarsest, row_count
from .ties import find_ties, score_differences

_BLOCK_ELEMENTS = 1 << 20


@defaults_for_new_fields
@dataclass(frozen=True, slots=True, repr=False)
class OutputComparison(Report):
    """The `Report` of `compare` for two output files.

    Attributes
    ----------
    subject : str
        A description of what was compared.
    differences : tuple of OutputErrors
        The differences between the two files, for each output array.
    checks : mapping of str to Report
        If the files differ by more than the tolerance, the check of each file against a float64 reference. These checks
        then decide the verdict.
    note : str
        An explanation of the result, if it needs one.
    unchecked : int
        The number of differing rows that these checks left out. If there are any, the comparison does not pass.
    ties : int
        For `top_k`, the number of rows in which only keys with nearly equal scores have changed places. They do not
        count as differences.
    origins : tuple of str
        A line for each file that names the device and the kernel that computed it.
    """

    subject: str
    differences: tuple[OutputErrors, ...]
    checks: Mapping[str, ErrorReport | OutputsReport]
    note: str = ""
    unchecked: int = 0
    ties: int = 0
    origins: tuple[str, ...] = ()

    @property
    def verdict(self) -> Verdict:
        """The checks decide, if there are any. But a row that differs and is not checked never passes."""
        if self.checks:
            of_unchecked: Verdict = "undetermined" if self.unchecked else "passed"
            return worst_verdict([of_unchecked, *(check.verdict for check in self.checks.values())])
        return worst_verdict(output.verdict for output in self.differences)

    def __str__(self) -> str:
        lines = [f"{HEADINGS[self.verdict]}: {self.subject}"]
        noun = "row"
        for output in self.differences:
            noun, place = worst_place(output)
            worst = f"; worst {noun} {output.worst_share:.2g} times the tolerance {place}" if output.worst_share else ""
            beyond = output.failed + output.undetermined
            lines.append(
                f"  /{output.name:<10} relative difference {output.frobenius:.2g}, {beyond} of"
                f" {output.rows} {noun}s beyond the tolerance{worst}"
            )
        lines += coverage_lines_of(self.differences)
        if self.ties:
            lines.append(f"  In {counted(self.ties, noun)}, only keys of nearly equal scores have changed places.")
        if self.unchecked:
            lines.append(
                f"  Too many {noun}s differ: {self.unchecked} of them were not checked against float64."
                f" To check them, verify all {noun}s of both files."
            )
        if self.note:
            lines.append(f"  {self.note}")
        lines += [indent(f"{name}: {report}", "  ") for name, report in self.checks.items()]
        lines += [f"  {origin}" for origin in self.origins]
        return "\n".join(lines)


class Differences(NamedTuple):
    """The ``errors`` of one output, the ``tokens`` of the rows that differ most, and the number of settled ``ties``."""

    errors: OutputErrors
    tokens: np.ndarray
    ties: int


class _Block(NamedTuple):
    """The rows of some ``tokens`` of one head: the norms of their ``errors``, and the ``sizes`` of the other result.

    ``relative`` errors are those to which the tolerances apply. ``may_tie`` marks the rows of indices that a near tie
    may explain. Ties that are certain have no error, and are counted as ``ties``. ``shared_nans`` counts the elements
    that are NaN in both results.
    """

    batch: int
    head: int
    tokens: Range
    errors: np.ndarray
    sizes: np.ndarray
    relative: np.ndarray
    may_tie: np.ndarray
    ties: int
    shared_nans: int


@dataclass(frozen=True, slots=True)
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

    @np.errstate(all="ignore")
    def differences(self, *, max_tokens: int = 0, first_token: int = 0) -> Differences:
        """Compare all rows, and keep up to ``max_tokens`` differing tokens. They are numbered from ``first_token``."""
        row_limit, frobenius_limit = self._limits()
        error_norm = other_norm = 0.0
        beyond_row_limit = beyond_frobenius_limit = may_tie = ties = shared_nans = 0
        worst = (0, 0, first_token)
        worst_error = 0.0
        tokens = np.zeros(0, np.int64)
        token_errors = np.zeros(0)
        for block in self._blocks():
            error_norm = math.hypot(error_norm, float(norms(block.errors)))
            other_norm = math.hypot(other_norm, float(norms(block.sizes)))
            beyond_row_limit += int((block.relative > row_limit).sum())
            beyond_frobenius_limit += int((block.relative > frobenius_limit).sum())
            may_tie += int(block.may_tie.sum())
            ties += block.ties
            shared_nans += block.shared_nans
            start = first_token + block.tokens.start
            row = int(block.relative.argmax())
            if block.relative[row] > worst_error:
                worst = (block.batch, block.head, start + row)
                worst_error = float(block.relative[row])
            rows = np.flatnonzero(block.relative > min(row_limit, frobenius_limit))
            if rows.size:
                tokens = np.concatenate([tokens, start + rows])
                token_errors = np.concatenate([token_errors, block.relative[rows]])
                tokens, token_errors = _worst_tokens(tokens, token_errors, max_tokens)

        frobenius = float(np.nan_to_num(error_norm / (other_norm or 1.0)))
        beyond = beyond_row_limit
        if frobenius <= frobenius_limit:
            tokens = tokens[token_errors > row_limit]
        else:  # all rows together fail, so at least one must count as failed
            beyond = max(beyond_row_limit, beyond_frobenius_limit, 1)
        share = float(np.nan_to_num(np.divide(worst_error, row_limit)))
        all_rows = row_count(self.got)
        coverage = coverage_of(all_rows, math.prod(self.got.shape), shared_nans)
        errors = OutputErrors(
            self.name, all_rows, beyond - may_tie, may_tie, frobenius, worst, share, coverage=coverage
        )
        return Differences(errors, tokens, ties)

    @np.errstate(all="ignore")
    def differing_rows(self, errors: OutputErrors, *, without: np.ndarray) -> int:
        """Count the rows that the ``errors`` of ``differences`` count, ``without`` those of some tokens."""
        row_limit, frobenius_limit = self._limits()
        limit = row_limit if errors.frobenius <= frobenius_limit else min(row_limit, frobenius_limit)
        tokens = (block.tokens.start + np.flatnonzero(block.relative > limit) for block in self._blocks())
        return sum(int((~np.isin(differing, without)).sum()) for differing in tokens)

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

    def _blocks(self) -> Iterator[_Block]:
        batch, heads, tokens, dim = self.got.shape
        parts = Range(0, tokens).split(max(1, _BLOCK_ELEMENTS // dim))
        for b, h, part in product(range(batch), range(heads), parts):
            got, other = self._read(b, h, part)
            if self.lse is not None and (np.isnan(got).any() or np.isnan(other).any()):
                has_no_weight = (self.lse._read(b, h, part) == -np.inf).all(axis=(0, 2))
                got, other = zeroed_where_empty(got, other, has_no_weight)
            difference, _ = differences(got, other)
            errors = norms(difference)
            sizes = norms(finite(other))
            may_tie = is_settled = np.zeros(len(part), bool)
            if self.scores is not None and errors.any():
                got_scores, other_scores = self.scores._read(b, h, part)
                ties = find_ties(got, other, other_scores, self.scores._limits()[0])
                # A list that is out of order by its own scores is wrong, whatever ties.
                is_in_order = _is_in_order(got_scores, got) & _is_in_order(other_scores, other)
                is_settled = ties.settled & is_in_order
                may_tie = ties.open & is_in_order
                errors[is_settled] = 0.0
            # Any error above 1 marks a row that differs. Rows that no tie can explain get the larger error.
            if is_integer(self.got):
                relative = np.select([may_tie, errors > 0], [1.5, 2.0])
            else:
                relative = errors / (np.maximum(sizes, 1) if self.name == "lse" else row_scale(sizes))
            if self.name == "scores":
                relative = np.maximum(relative, score_differences(got, other))
            shared_nans = count_shared_nans(got, other)
            yield _Block(b, h, part, errors, sizes, relative, may_tie, int(is_settled.sum()), shared_nans)

    def _read(self, batch: int, head: int, tokens: Range) -> np.ndarray:
        """Return some rows of both arrays in float64, (2, tokens, dim)."""
        blocks = np.empty((2, 1, 1, len(tokens), self.got.shape[3]))
        for source, block in zip((self.got, self.other), blocks, strict=True):
            read_exactly(source, Range(batch, batch + 1), Range(head, head + 1), tokens, block)
        return blocks[:, 0, 0]


def _is_in_order(scores: np.ndarray, indices: np.ndarray) -> np.ndarray:
    return (best_of(scores, indices, indices.shape[1])[1] == indices).all(axis=1)


def _worst_tokens(tokens: np.ndarray, errors: np.ndarray, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the ``count`` different tokens with the largest errors, and these errors. A token may occur many times."""
    order = np.argsort(-errors, kind="stable")
    _, firsts = np.unique(tokens[order], return_index=True)
    kept = order[np.sort(firsts)[:count]]
    return tokens[kept], errors[kept]
