"""The differences between two results of an operation, row by row, and the report on them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import product
from textwrap import indent
from typing import NamedTuple

import numpy as np

from ..operations.exact import finite, norms
from ..scoring.ranges import Range
from ..storage import TokenSource
from .arrays import differences, is_integer
from .checks import coarsest
from .error_report import ErrorReport
from .outputs_report import OutputErrors, OutputsReport
from .sources import read_exactly
from .tolerance import HEADINGS, Report, Tolerance, Verdict, row_scale, tolerance_of, worst_verdict

# ``differences_of`` returns this many of the rows that differ most.
WORST_ROWS = 32
_BLOCK_ELEMENTS = 1 << 20


@dataclass(frozen=True, slots=True, repr=False)
class OutputComparison(Report):
    """The ``differences`` of two results of an operation, and ``checks`` of each against float64, if any were made."""

    subject: str
    differences: tuple[OutputErrors, ...]
    checks: Mapping[str, ErrorReport | OutputsReport]
    note: str = ""

    @property
    def verdict(self) -> Verdict:
        """The checks decide, if there are any."""
        if self.checks:
            return worst_verdict(check.verdict for check in self.checks.values())
        return worst_verdict(output.verdict for output in self.differences)

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        lines = [f"{HEADINGS[self.verdict]}: {self.subject}"]
        for output in self.differences:
            place = "batch {}, head {}, token {}".format(*output.worst)
            worst = f"; worst row {output.worst_share:.2g} of it ({place})" if output.worst_share else ""
            beyond = output.failed + output.undetermined
            lines.append(
                f"  /{output.name:<10} relative difference {output.frobenius:.2g}, {beyond} of"
                f" {output.rows} rows beyond the tolerance{worst}"
            )
        if self.note:
            lines.append(f"  {self.note}")
        lines += [indent(f"{name}: {report}", "  ") for name, report in self.checks.items()]
        return "\n".join(lines)


class _Row(NamedTuple):
    """A row, and its difference as a ``share`` of the tolerance of a row."""

    share: float
    batch: int
    head: int
    token: int


@np.errstate(all="ignore")
def differences_of(
    name: str, got: TokenSource, other: TokenSource, arithmetic: str, tolerance: Tolerance | float | None,
    first_token: int = 0,
) -> tuple[OutputErrors, list[int]]:  # fmt: skip
    """Return the differences of all rows of two arrays of one shape, and the tokens that differ most.

    Tokens are numbered from ``first_token``. Integers must be equal. An output named "lse" is a log-sum-exp: each of
    its elements is compared relative to max(1, abs(lse)), and all of them together have no limit.
    """
    batch, heads, tokens, dim = got.shape
    holds_integers = is_integer(got)
    limits = Tolerance(0.0) if holds_integers else _float_tolerance(got, other, arithmetic, tolerance)
    is_lse = name == "lse"
    row_limit = limits.lse if is_lse else limits.row_of(dim)
    frobenius_limit = math.inf if is_lse else limits.frobenius

    error_norm = 0.0
    other_norm = 0.0
    beyond_row_limit = 0
    beyond_frobenius_limit = 0
    worst: list[_Row] = []
    parts = Range(0, tokens).split(max(1, _BLOCK_ELEMENTS // dim))
    for b, h, part in product(range(batch), range(heads), parts):
        blocks = np.empty((2, 1, 1, len(part), dim))
        for source, block in zip((got, other), blocks, strict=True):
            read_exactly(source, Range(b, b + 1), Range(h, h + 1), part, block)
        errors, sizes = _row_norms(*blocks[:, 0, 0])
        error_norm = math.hypot(error_norm, float(norms(errors)))
        other_norm = math.hypot(other_norm, float(norms(sizes)))
        relative = errors / (np.maximum(sizes, 1) if is_lse else row_scale(sizes))
        # A share is a row's error divided by the allowed error, so a row above 1 fails.
        # Integers have no tolerance: any share above 1 marks a row that differs.
        shares = np.nan_to_num(np.where(errors > 0, 2.0 if holds_integers else relative / row_limit, 0.0))
        beyond_row_limit += int((shares > 1).sum())
        beyond_frobenius_limit += int((relative > frobenius_limit).sum())
        rows = np.argsort(-shares, kind="stable")[:WORST_ROWS].tolist()
        worst += [_Row(float(shares[row]), b, h, first_token + part.start + row) for row in rows]
        worst = sorted(worst, key=lambda row: -row.share)[:WORST_ROWS]

    frobenius = float(np.nan_to_num(error_norm / (other_norm or 1.0)))
    row_count = batch * heads * tokens
    failed = beyond_row_limit
    if not frobenius <= frobenius_limit:  # all rows together fail, so at least one must count as failed
        failed = max(beyond_row_limit, beyond_frobenius_limit, 1)
    undetermined = 0
    if holds_integers and failed <= row_count // 100:  # near ties may explain different indices in 1 % of the rows
        undetermined = failed
        failed = 0
    share, b, h, token = worst[0]
    report = OutputErrors(name, row_count, failed, undetermined, frobenius, (b, h, token), share)
    return report, [row.token for row in worst]


def _row_norms(got: np.ndarray, other: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the norms of the differences of the rows, and the norms of the rows of ``other``."""
    difference, _ = differences(got, other)
    return norms(difference), norms(finite(other))


def _float_tolerance(
    got: TokenSource, other: TokenSource, arithmetic: str, tolerance: Tolerance | float | None
) -> Tolerance:
    """Return the caller's ``tolerance``, completed by that of the coarsest type."""
    default = tolerance_of(coarsest(got.dtype.name, other.dtype.name, arithmetic))
    if tolerance is None:
        return default
    return tolerance if isinstance(tolerance, Tolerance) else replace(default, frobenius=float(tolerance))
