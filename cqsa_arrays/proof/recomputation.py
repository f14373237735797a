"""Check an output with another device: recompute rows there, and compare both results with float64."""

from __future__ import annotations

import json
import math
import os
from contextlib import ExitStack, closing
from dataclasses import dataclass

import numpy as np

from ..calls.arguments import compute_dtype, promoted, whole_number
from ..calls.job import prepared
from ..calls.request import Request
from ..engine import Inputs
from ..jobs.resumable import run_job
from ..operations.attention import SoftmaxAttention
from ..planner import MASKS
from ..scoring.ranges import Range
from ..storage import Locking, TokenSource
from ..system.tables import html_of_text
from .comparison import HEADINGS, ErrorReport, Verdict, compare_rows, worst_verdict
from .reference import reference_rows
from .verification import opened_inputs, opened_outputs, read_rows, require_attention, tolerance_dtype

# A stored result may have this many times the error of the recomputed one, plus this share of its tolerance. Two
# correct kernels differ only in the order of their sums and in what they round.
_MAX_RATIO = 5.0
_TOLERANCE_SHARE = 0.1


@dataclass(frozen=True, slots=True)
class PathComparison:
    """The errors of rows against float64: as stored, and as ``device`` recomputes them in the same precision."""

    device: str
    rows: Range
    stored: ErrorReport
    again: ErrorReport

    @property
    def passed(self) -> bool:
        """Whether both pass against float64 and the stored rows are about as exact as the recomputed ones."""
        return self.verdict == "passed"

    @property
    def verdict(self) -> Verdict:
        """Return "failed", "undetermined" or "passed". Errors of rounded scores are allowed: they differ by kernel."""
        tolerance = self.stored.tolerance.frobenius
        scores = math.sqrt(max(0.0, (tolerance + self.stored.inherent) ** 2 - tolerance**2))
        bound = math.hypot(_MAX_RATIO * self.again.frobenius + _TOLERANCE_SHARE * tolerance, scores)
        if not self.stored.frobenius <= bound:
            return "failed"
        return worst_verdict([self.stored.verdict, self.again.verdict])

    def __str__(self) -> str:
        head = f"{HEADINGS[self.verdict]}: rows {self.rows.start} to {self.rows.stop - 1} against float64"
        lines = [f"  {'':<16}{'Frobenius':>12}{'worst row':>12}{'log-sum-exp':>13}{'NaN or inf':>12}"]
        for name, report in (("stored", self.stored), (f"{self.device} again", self.again)):
            lse = f"{report.lse.error:.3g}" if report.lse is not None else "-"
            errors = f"{report.frobenius:>12.3g}{report.worst_row.error:>12.3g}{lse:>13}"
            lines.append(f"  {name:<16}{errors}{report.mismatches:>12}")
        lines.append(f"  tolerance {self.stored.allowed}")
        lines += self.stored.undetermined_lines
        return "\n".join([head, *lines])

    def __repr__(self) -> str:
        return f"<PathComparison {str(self).splitlines()[0]}>"

    def _repr_html_(self) -> str:
        return html_of_text(str(self))

    def to_json(self) -> str:
        """Return the comparison as a JSON object."""
        return json.dumps(
            {
                "passed": self.passed, "verdict": self.verdict, "device": self.device,
                "rows": [self.rows.start, self.rows.stop],
                "stored": json.loads(self.stored.to_json()), "again": json.loads(self.again.to_json()),
            }
        )  # fmt: skip


def compare_with_device(
    path: str | os.PathLike[str], device: str, *, rows: int = 256, seed: int = 0, locking: Locking = None
) -> PathComparison:
    """Recompute ``rows`` consecutive rows of the output file ``path`` on ``device`` and compare both with float64.

    The first row is drawn with ``seed`` and is the same in every batch and head. Raises the errors of ``verify`` and
    ``attention``.
    """
    rows = whole_number(rows, "rows", 1, "256 find any systematic error.")
    seed = whole_number(seed, "seed", 0, "Leave it out for 0.")
    with ExitStack() as stack:
        found = opened_inputs(os.fspath(path), locking)
        require_attention(found.reduction, os.fspath(path))
        sources = {name: stack.enter_context(closing(array.source())) for name, array in found.arrays.items()}
        q, k, v = map(promoted(Inputs(**sources), SoftmaxAttention()).named.__getitem__, "qkv")
        out, lse = opened_outputs(os.fspath(path), q, v, locking)
        tokens = q.shape[2]
        start = int(np.random.default_rng(seed).integers(0, max(1, tokens - rows + 1)))
        chosen = Range(start, min(start + rows, tokens))
        indices = np.arange(chosen.start, chosen.stop)
        arithmetic = compute_dtype(lse.dtype)
        bias, masks = sources.get("bias"), [sources[name] for name in MASKS if name in sources]
        reference = reference_rows(
            q, k, v, indices, attention=found.attention, bias=bias, masks=masks, arithmetic=arithmetic
        )
        request = Request(
            q=_read(q, chosen), k=found.arrays["k"], v=found.arrays["v"],
            bias=None if bias is None else _read(bias, chosen), mask_arrays=tuple(_read(one, chosen) for one in masks),
            attention=found.attention.shifted(start), device=device, dtype=out.dtype,
        )  # fmt: skip
        with prepared(request) as job:
            again = run_job(job)[0]["out"]
        stored_as, again_as = (tolerance_dtype(out.dtype, q.dtype, where) for where in (found.device, device))
        stored_out, stored_lse = (read_rows(array, indices, stack) for array in (out, lse))
        return PathComparison(
            device,
            chosen,
            compare_rows(stored_out, stored_lse[..., 0], reference, stored_as, seed=seed),
            compare_rows(again.astype(np.float64), None, reference, again_as, seed=seed),
        )


def _read(source: TokenSource, tokens: Range) -> np.ndarray:
    """Return some tokens of all batches and heads, in the element type of ``source``."""
    batch, heads, rows, dim = source.shape
    tokens = tokens if rows > 1 else Range(0, 1)  # a broadcast axis
    found = np.empty((batch, heads, len(tokens), dim), source.dtype)
    source.read(Range(0, batch), Range(0, heads), tokens, found)
    return found
