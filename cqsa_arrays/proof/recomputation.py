"""Check an output with another device: recompute rows there, and compare both results with float64."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import cast

import numpy as np

from ..calls.arguments import whole_number
from ..calls.prepare import prepared
from ..calls.request import Request
from ..calls.run import run_job
from ..engine import Inputs
from ..operations.attention.reference.rows import ExpectedAttention
from ..planner.reduction import Compiled, Verified
from ..scoring.ranges import Range
from ..storage import DiskArray, Locking, as_source
from .checks import Computation, coarsest, tolerance_dtype
from .comparison import HEADINGS, ErrorReport, Verdict, compare_rows, worst_verdict
from .outputs_report import OutputErrors, OutputsReport
from .recomputed_rows import read_tokens, recomputed
from .sources import Patch, patched
from .tolerance import Report
from .two_outputs import OutputComparison, differences_of
from .verification import opened_computation, opened_inputs, opened_outputs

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
        """Both must pass, and the stored rows be about as exact. Errors of rounded scores differ by kernel."""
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
) -> PathComparison | OutputComparison:
    """Recompute ``rows`` consecutive rows of the output file ``path`` on ``device`` and compare both with float64.

    The first row is drawn with ``seed`` and is the same in every batch and head. Raises the errors of ``verify`` and
    the operation.
    """
    rows = whole_number(rows, "rows", 1, "256 find any systematic error.")
    seed = whole_number(seed, "seed", 0, "Leave it out for 0.")
    with ExitStack() as stack:
        found = opened_inputs(os.fspath(path), locking)
        computation = opened_computation(found, stack)
        outputs, arrays = opened_outputs(found.call, computation, locking, stack)
        if Verified.of(computation.reduction).stores_softmax:
            return _compare_attention(computation, outputs, found.arrays, device, rows, seed)
        return _compare_operation(computation, outputs, {**found.arrays, **arrays}, device, rows, seed)


def _chosen(tokens: int, rows: int, seed: int) -> Range:
    start = int(np.random.default_rng(seed).integers(0, max(1, tokens - rows + 1)))
    return Range(start, min(start + rows, tokens))


def _compare_attention(
    computation: Computation, outputs: Inputs, arrays: Mapping[str, DiskArray], device: str, rows: int, seed: int
) -> PathComparison:
    inputs, dtype = computation.inputs, outputs["out"].dtype
    chosen = _chosen(inputs.q.shape[2], rows, seed)
    request = Request(
        q=read_tokens(inputs.q, chosen), k=arrays["k"], v=arrays["v"],
        bias=None if inputs.bias is None else read_tokens(inputs.bias, chosen),
        mask_arrays=tuple(read_tokens(one, chosen) for one in inputs.masks),
        attention=computation.attention.shifted(chosen.start), device=device, dtype=dtype,
    )  # fmt: skip
    with prepared(request) as job:
        again = run_job(job)[0]["out"]
    if Compiled.of(job.plan.problem.reduction).uses_numba:
        computation = replace(computation, by_numba=True)
    expected = computation.expected(outputs, lambda _: np.arange(chosen.start, chosen.stop))
    reference = cast("ExpectedAttention", expected["out"]).exact
    stored_as, again_as = (tolerance_dtype(dtype, inputs.q.dtype, where) for where in (computation.device, device))
    out, lse = (read_tokens(outputs[name], chosen).astype(np.float64) for name in ("out", "lse"))
    return PathComparison(
        device,
        chosen,
        compare_rows(out, lse[..., 0], reference, stored_as, seed=seed),
        compare_rows(again.astype(np.float64), None, reference, again_as, seed=seed),
    )


def _compare_operation(
    computation: Computation, outputs: Inputs, arrays: Mapping[str, DiskArray], device: str, rows: int, seed: int
) -> OutputComparison:
    def indices(tokens: int) -> np.ndarray:
        return np.arange((chosen := _chosen(tokens, rows, seed)).start, chosen.stop)

    stored, on_device = computation.check(outputs, indices), replace(computation, device=device)
    differences, errors = list[OutputErrors](), list[OutputErrors]()
    dtype = outputs[computation.reduction.returns[0]].dtype
    arithmetic = coarsest(computation.arithmetic, on_device.arithmetic)
    for reduction in Verified.of(computation.reduction).row_owners() or [computation.reduction]:
        tokens = computation.inputs[reduction.inputs[0].name].shape[2]
        chosen, again = _chosen(tokens, rows, seed), {}
        for name, values in recomputed(computation, reduction, chosen, arrays, device, dtype).items():
            batch, heads, _, dim = shape = outputs[name].shape
            patch = Patch(Range(0, batch), Range(0, heads), indices(tokens), values.reshape(batch, heads, -1, dim))
            again[name] = patched(name, shape, [patch], outputs[name])
            if name in computation.reduction.returns:
                got, other = (as_source(array, name) for array in (read_tokens(outputs[name], chosen), patch.values))
                differences.append(differences_of(name, got, other, arithmetic, None, chosen.start)[0])
        only = dict.fromkeys(again, lambda _rows: np.True_)
        errors += on_device.check(outputs.updated(**again), indices, only=only).outputs
    checks = {"stored": stored, f"{device} again": OutputsReport(stored.reduction, tuple(errors))}
    return OutputComparison(f"{stored.reduction}, stored rows against {device}", tuple(differences), checks)
