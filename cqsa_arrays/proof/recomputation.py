"""Check an output with another device: recompute rows there, and compare both results with float64."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import numpy as np

from ..calls.arguments import whole_number
from ..calls.passes import planned_passes
from ..calls.prepare import prepared
from ..calls.request import Request
from ..calls.run import compute
from ..engine import Inputs
from ..operations.attention.reference.rows import ExpectedAttention
from ..planner.groups import ROWS
from ..planner.protocols import Compiled, Verified
from ..planner.reduction import Reduction
from ..scoring.ranges import Range
from ..storage import DiskArray, Layout, LazyArray, Locking, MatchedArray, TokenSource, as_source
from ..storage.inputs import PAIRS
from .attention_rows import compare_rows
from .checks import Computation, coarsest, tolerance_dtype
from .error_report import ErrorReport, excused_text
from .outputs_report import OutputErrors, OutputsReport
from .sources import Patch, patched
from .tolerance import HEADINGS, Report, Verdict, worst_verdict
from .two_outputs import OutputComparison, differences_of
from .verification import opened_inputs

# A stored result may have this many times the error of the recomputed one, plus this share of its tolerance. Two
# correct kernels differ only in the order of their sums and in what they round.
_MAX_RATIO = 5.0
_TOLERANCE_SHARE = 0.1
# Elements of a bias or mask that are read at once.
_READ_ELEMENTS = 1 << 22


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
        if self.stored.excused:
            lines.append(f"  {excused_text(self.stored.excused)}")
        lines += self.stored.undetermined_lines
        return "\n".join([head, *lines])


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
        call = opened_inputs(os.fspath(path), locking)
        computation = call.computation(stack)
        outputs, arrays = call.outputs(computation, stack)
        compared = _compare_attention if Verified.of(call.reduction).stores_softmax else _compare_operation
        return compared(computation, outputs, {**call.arrays, **arrays}, device, rows, seed)


def _chosen(tokens: int, rows: int, seed: int) -> Range:
    start = int(np.random.default_rng(seed).integers(0, max(1, tokens - rows + 1)))
    return Range(start, min(start + rows, tokens))


def _compare_attention(
    computation: Computation, outputs: Inputs, arrays: Mapping[str, DiskArray], device: str, rows: int, seed: int
) -> PathComparison:
    inputs, dtype = computation.inputs, outputs["out"].dtype
    chosen = _chosen(inputs.q.shape[2], rows, seed)
    again, by_numba = _recomputed(computation, computation.reduction, chosen, arrays, device, dtype)
    computation = replace(computation, by_numba=computation.by_numba or by_numba)
    expected = computation.expected(outputs, lambda _: np.arange(chosen.start, chosen.stop))
    reference = cast("ExpectedAttention", expected["out"]).exact
    stored_as, again_as = (tolerance_dtype(dtype, inputs.q.dtype, where) for where in (computation.device, device))
    out, lse = (_read_tokens(outputs[name], chosen).astype(np.float64) for name in ("out", "lse"))
    errors_of = partial(compare_rows, reference=reference, seed=seed)
    on_device = replace(computation, device=device)
    return PathComparison(
        device,
        chosen,
        errors_of(out, lse[..., 0], dtype=stored_as, has_float16_weights=computation.arithmetic == "float16"),
        errors_of(again["out"], None, dtype=again_as, has_float16_weights=on_device.arithmetic == "float16"),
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
        for name, values in _recomputed(computation, reduction, chosen, arrays, device, dtype)[0].items():
            batch, heads, _, dim = shape = outputs[name].shape
            patch = Patch(Range(0, batch), Range(0, heads), indices(tokens), values.reshape(batch, heads, -1, dim))
            again[name] = patched(name, shape, [patch], outputs[name])
            if name in computation.reduction.returns:
                got, other = (as_source(array, name) for array in (_read_tokens(outputs[name], chosen), patch.values))
                differences.append(differences_of(name, got, other, arithmetic, None, chosen.start)[0])
        only = dict.fromkeys(again, lambda _rows: np.True_)
        errors += on_device.check(outputs.updated(**again), indices, only=only).outputs
    checks = {"stored": stored, f"{device} again": OutputsReport(stored.reduction, tuple(errors))}
    return OutputComparison(f"{stored.reduction}, stored rows against {device}", tuple(differences), checks)


def _recomputed(
    computation: Computation, reduction: Reduction, rows: Range, arrays: Mapping[str, DiskArray], device: str,
    dtype: np.dtype,
) -> tuple[dict[str, np.ndarray], bool]:  # fmt: skip
    """Return ``rows`` of the outputs of ``reduction`` by name, (B, H, R, dim), as ``device`` computes them.

    ``arrays`` are the inputs and outputs of the file. Keys take the statistics of all queries from there. Also return
    whether the Numba kernel has computed.
    """
    of_keys, sources = reduction.inputs[0].name == "k", computation.inputs
    names = {one.name for one in reduction.inputs if of_keys or not one.made_by} | (sources.named.keys() & PAIRS)
    given: dict[str, Any] = {name: arrays[name] for name in names}
    for name in names & sources.named.keys():
        if name in PAIRS and "q" in sources.named:
            given[name] = _columns(sources[name], rows) if of_keys else _read_tokens(sources[name], rows)
        elif reduction.axis_of(name) == ROWS:
            given[name] = MatchedArray(_read_tokens(sources[name], rows), Layout("bhnd"), {})
    attention = computation.attention
    shifted = attention.transposed().shifted(rows.start).transposed() if of_keys else attention.shifted(rows.start)
    reduction = Verified.of(reduction).of_rows(rows) or reduction
    request = Request(reduction=reduction, attention=shifted, device=device, dtype=dtype, resumes=True)
    results: dict[str, Any] = {}
    for one in planned_passes(request.with_arrays(given), None):
        with prepared(one.request.with_arrays(results)) as job:
            computed, by_numba = compute(job)[0], Compiled.of(job.plan.problem.reduction).uses_numba
        results |= {output.name: MatchedArray(computed[output.name], output.layout, {}) for output in one.outputs}
    logical = {name: one.layout.logical(one.array) for name, one in results.items()}
    logical = Verified.of(computation.reduction).as_stored(logical)
    return {name: array for name, array in logical.items() if name in arrays}, by_numba


def _read_tokens(source: TokenSource, tokens: Range) -> np.ndarray:
    """Return some tokens of all batches and heads, in the element type of ``source``."""
    batch, heads, rows, dim = source.shape
    tokens = tokens if rows > 1 else Range(0, 1)  # a broadcast axis
    block = np.empty((batch, heads, len(tokens), dim), source.dtype)
    source.read(Range(0, batch), Range(0, heads), tokens, block)
    return block


def _columns(source: TokenSource, keys: Range) -> LazyArray:
    """Return some keys of a bias or mask. They are read when a kernel needs them."""
    first, width = (keys.start, len(keys)) if source.shape[3] > 1 else (0, 1)

    def read(key: tuple[slice, ...]) -> np.ndarray:
        batch, heads, rows = (Range(part.start, part.stop) for part in key[:3])
        block = np.empty((len(batch), len(heads), len(rows), width), source.dtype)
        for some in rows.split(max(1, _READ_ELEMENTS // (len(batch) * len(heads) * source.shape[3]))):
            source.read(
                batch, heads, some, whole := np.empty((*block.shape[:2], len(some), source.shape[3]), source.dtype)
            )
            block[:, :, some.within(rows)] = whole[..., first : first + width]
        return block[..., key[3]]

    return LazyArray((*source.shape[:3], width), source.dtype, read)
