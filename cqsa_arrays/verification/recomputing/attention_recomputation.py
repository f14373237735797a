"""Recompute rows of attention on a device, and compare them and the stored rows with float64."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cache

import numpy as np

from ...engine import Inputs
from ...operations.attention.reference.rows import ReferenceRows
from ...scoring.ranges import Range
from ..reports.coverage import out_of
from ..reports.error_report import ErrorReport, cells_text, excused_text
from ..reports.tolerance import HEADINGS, Report, Verdict, worst_verdict
from ..sampling.attention_rows import attention_reference, compare_rows
from ..sampling.checks import Computation, Runs, StoredArrays, row_count, tolerance_dtype
from .recomputed_rows import read_tokens, recompute

# A stored result may have this many times the error of the recomputed one, plus this share of its tolerance. Two
# correct kernels differ only in the order of their sums and in what they round.
_MAX_RATIO = 5.0
_TOLERANCE_SHARE = 0.1


@dataclass(frozen=True, slots=True, repr=False)
class PathComparison(Report):
    """The errors of rows against float64: as stored, and as ``device`` recomputes them in the same precision."""

    device: str
    rows: Range
    stored: ErrorReport
    again: ErrorReport

    @property
    def verdict(self) -> Verdict:
        """Both results must pass, and the stored rows must be about as exact as the recomputed ones.

        The errors of rounded scores differ by kernel, so they are allowed in addition.
        """
        tolerance = self.stored.tolerance.frobenius
        score_error = math.sqrt(max(0.0, (tolerance + self.stored.inherent) ** 2 - tolerance**2))
        bound = math.hypot(_MAX_RATIO * self.again.frobenius + _TOLERANCE_SHARE * tolerance, score_error)
        if not self.stored.frobenius <= bound:
            return "failed"
        return worst_verdict([self.stored.verdict, self.again.verdict])

    def __str__(self) -> str:
        span = f"rows {self.rows.start} to {self.rows.stop - 1}"
        worst = "worst row"
        if self.stored.grid:
            span = cells_text(self.rows, self.stored)
            worst = "worst cell"
        head = f"{HEADINGS[self.verdict]}: {span} against float64"
        lines = [f"  {'':<16}{'Frobenius':>12}{worst:>12}{'log-sum-exp':>13}{'NaN or inf':>12}"]
        for name, report in (("stored", self.stored), (f"{self.device} again", self.again)):
            lse = f"{report.lse.error:.3g}" if report.lse is not None else "-"
            errors = f"{report.frobenius:>12.3g}{report.worst_row.error:>12.3g}{lse:>13}"
            lines.append(f"  {name:<16}{errors}{report.mismatches:>12}")
        lines.append(f"  tolerance {self.stored.allowed}")
        if self.stored.excused:
            lines.append(f"  {excused_text(self.stored.excused)}")
        lines += self.stored.undetermined_lines
        lines += self.stored.coverage_lines
        return "\n".join([head, *lines])


def compare_recomputed_attention(
    computation: Computation, outputs: Inputs, arrays: StoredArrays, device: str, runs: Runs, seed: int
) -> PathComparison:
    """Return the errors of a run of rows as they are stored, and as ``device`` computes them."""
    dtype = outputs["out"].dtype
    chosen = runs["q"]
    recomputed = recompute(computation, computation.reduction, chosen, arrays, device, dtype)
    computation = replace(computation, by_numba=computation.by_numba or recomputed.by_numba)

    @cache
    def reference_for(device: str) -> ReferenceRows:
        """Return the exact rows. Their bounds depend on the device."""
        on_device = replace(computation, device=device)
        return attention_reference(on_device.expected(outputs, lambda _: np.arange(chosen.start, chosen.stop)))

    def errors_of(call: Computation, out: np.ndarray, lse: np.ndarray | None) -> ErrorReport:
        precision = tolerance_dtype(dtype, call.dtype, call.device)
        reference = reference_for(call.device)
        report = compare_rows(out, lse, reference, precision, seed=seed, stored=dtype, of_distances=call.has_distances)
        return out_of(report, row_count(outputs["out"]))

    stored_out = read_tokens(outputs["out"], chosen).astype(np.float64)
    stored_lse = read_tokens(outputs["lse"], chosen).astype(np.float64)[..., 0]
    stored = errors_of(computation, stored_out, stored_lse)
    again = errors_of(replace(computation, device=device), recomputed.outputs["out"], None)
    return PathComparison(device, chosen, stored, again)
