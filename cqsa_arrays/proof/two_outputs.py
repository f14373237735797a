"""Compare two output files of the same call, such as those of a GPU and of the CPU.

All rows are compared by the tolerance of their types. Correct results can differ by more: large scores are rounded
differently, and near ties change places. So the float64 reference judges the rows that differ most.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from itertools import product
from textwrap import indent
from typing import Any

import numpy as np

from ..durable import require_finished
from ..operations.attention.reference.rows import sample_rows
from ..operations.exact import finite, norms
from ..planner.protocols import Verified
from ..scoring.ranges import Range
from ..storage import Locking, TokenSource, dataset, split_reference
from ..system.errors import ArgumentError, StorageError
from .arrays import differences
from .checks import coarsest, tolerance_dtype
from .error_report import ErrorReport
from .outputs_report import OutputErrors, OutputsReport
from .sources import read_exactly
from .tolerance import HEADINGS, Report, Tolerance, Verdict, row_scale, tolerance_of, worst_verdict
from .tuples import compare_results, has_several_arrays
from .verification import StoredCall, opened_inputs, stored_call

# The reference judges so many of the rows of each output that differ most, and so many random rows.
WORST_ROWS, RANDOM_ROWS = 32, 256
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
        return worst_verdict(one.verdict for one in (self.checks.values() or self.differences))

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        lines = [f"{HEADINGS[self.verdict]}: {self.subject}"]
        for one in self.differences:
            place = "batch {}, head {}, token {}".format(*one.worst)
            worst = f"; worst row {one.worst_share:.2g} of it ({place})" if one.worst_share else ""
            lines.append(
                f"  /{one.name:<10} relative difference {one.frobenius:.2g}, {one.failed + one.undetermined} of"
                f" {one.rows} rows beyond the tolerance{worst}"
            )
        lines += [f"  {self.note}"] if self.note else []
        return "\n".join(lines + [indent(f"{name}: {report}", "  ") for name, report in self.checks.items()])


def compare_files(
    result: Any, reference: Any, *, tolerance: Tolerance | float | None = None, seed: int = 0,
    layout: str | None = None, locking: Locking = None, follow_links: bool = False,
) -> ErrorReport | OutputComparison:  # fmt: skip
    """Compare two output files. If one is an array or names one, the other stands for its results."""
    given = {"result": result, "reference": reference}
    paths = {name: os.fspath(one) for name, one in given.items() if isinstance(one, (str, os.PathLike))}
    calls = {name: _call_in(path, locking) for name, path in paths.items()}
    for name, path in paths.items():
        try:
            given[name] = dataset(path, argument=name, layout=layout, locking=locking, follow_links=follow_links)
        except (ArgumentError, StorageError):
            if (first := calls.get("result")) and (second := calls.get("reference")):
                return _compare_outputs(first, second, tolerance, seed)
            call = calls[name]
            if call is None:
                raise
            takes_several = has_several_arrays(result, "result") or has_several_arrays(reference, "reference")
            if len(call.reduction.returns) > 1 and not takes_several:
                raise
            arrays = tuple(
                dataset(f"{path}:/{output}", argument=name, layout=layout, locking=locking)
                for output in call.reduction.returns
            )
            given[name] = arrays if len(arrays) > 1 else arrays[0]
    return compare_results(given["result"], given["reference"], tolerance)


def _call_in(reference: str, locking: Locking) -> StoredCall | None:
    """Return the call whose output is ``reference``; None for other files and for the names of arrays."""
    if split_reference(reference)[1] is not None:
        return None
    require_finished(reference)
    try:
        return stored_call(reference, locking)
    except (ArgumentError, StorageError):  # the caller opens it as an array, and explains what is wrong
        return None


def _compare_outputs(
    one: StoredCall, other: StoredCall, tolerance: Tolerance | float | None, seed: int
) -> OutputComparison:
    operations = [Verified.of(call.reduction).operation or call.reduction.kind for call in (one, other)]
    if operations[0] != operations[1]:
        found, expected = f"an output of {operations[1]}", f"one of {operations[0]}, as {one.path} is"
        raise ArgumentError("reference", found, expected, "To compare single arrays, name them: file.h5:/out.")
    names = ("out", "lse") if Verified.of(one.reduction).stores_softmax else one.reduction.returns
    arithmetic = coarsest(*(tolerance_dtype(np.dtype("f8"), call.dtype, call.device) for call in (one, other)))
    errors, worst = list[OutputErrors](), list[int]()
    with ExitStack() as stack:
        for name in names:
            a, b = (stack.enter_context(closing(call.array(name).source())) for call in (one, other))
            if a.shape != b.shape:
                found, expected = f"/{name} of logical shape {b.shape}", f"{a.shape}, as in {one.path}"
                raise ArgumentError("reference", found, expected, "Compare outputs of the same call.")
            of_output, tokens = differences_of(name, a, b, arithmetic, tolerance)
            errors, worst = [*errors, of_output], worst + tokens
    report = OutputComparison(f"{operations[0]}, {one.path} against {other.path}", tuple(errors), {})
    if report.passed or tolerance is not None:
        return report
    note = "The rows that differ most, and a sample of the others, against float64:"
    try:
        return replace(report, checks=_judged(one, other, worst, seed), note=note)
    except (ArgumentError, StorageError) as error:
        return replace(report, note=f"Rounding may explain this, but the inputs cannot be checked: {error}")


def _judged(one: StoredCall, other: StoredCall, worst: list[int], seed: int) -> dict[str, ErrorReport | OutputsReport]:
    """Check both outputs against the same call: that of ``other``, or that of ``one`` if only its inputs are found."""

    def rows(tokens: int) -> np.ndarray:
        return np.union1d(sample_rows(tokens, RANDOM_ROWS, seed), [row for row in worst if row < tokens]).astype(int)

    try:
        named = opened_inputs(other.path, other.locking)
    except (ArgumentError, StorageError):
        named = opened_inputs(one.path, one.locking)
    checks = {}
    with ExitStack() as stack:
        shared = named.computation(stack)
        for call in (one, other):
            own = call.reduction if Verified.of(call.reduction).operation else shared.reduction
            computation = replace(shared, reduction=own, device=call.device, by_numba=call.by_numba)
            outputs, arrays = call.outputs(computation, stack)
            checks[call.path] = computation.check(outputs, rows, seed=seed, arrays=arrays)
    return checks


@np.errstate(all="ignore")
def differences_of(
    name: str, got: TokenSource, other: TokenSource, arithmetic: str, tolerance: Tolerance | float | None,
    first_token: int = 0,
) -> tuple[OutputErrors, list[int]]:  # fmt: skip
    """Return the differences of all rows of two arrays of one shape, and the tokens that differ most."""
    (batch, heads, tokens, dim), is_integer = got.shape, got.dtype.kind in "biu"
    limits = Tolerance(0.0) if is_integer else tolerance_of(coarsest(got.dtype.name, other.dtype.name, arithmetic))
    if tolerance is not None and not is_integer:
        limits = tolerance if isinstance(tolerance, Tolerance) else replace(limits, frobenius=float(tolerance))
    row_limit, whole_limit = (limits.lse, math.inf) if name == "lse" else (limits.row_of(dim), limits.frobenius)
    error = size = 0.0
    beyond = above_average = 0
    worst: list[tuple[float, int, int, int]] = []
    for b, h, part in product(range(batch), range(heads), Range(0, tokens).split(max(1, _BLOCK_ELEMENTS // dim))):
        blocks = np.empty((2, 1, 1, len(part), dim))
        for source, block in zip((got, other), blocks, strict=True):
            read_exactly(source, Range(b, b + 1), Range(h, h + 1), part, block)
        errors, sizes = norms(differences(*blocks[:, 0, 0])[0]), norms(finite(blocks[1, 0, 0]))
        error, size = math.hypot(error, float(norms(errors))), math.hypot(size, float(norms(sizes)))
        relative = errors / (np.maximum(sizes, 1) if name == "lse" else row_scale(sizes))
        shares = np.nan_to_num(np.where(errors > 0, 2.0 if is_integer else relative / row_limit, 0.0))
        beyond, above_average = beyond + int((shares > 1).sum()), above_average + int((relative > whole_limit).sum())
        rows = np.argsort(-shares, kind="stable")[:WORST_ROWS].tolist()
        worst += [(float(shares[row]), b, h, first_token + part.start + row) for row in rows]
        worst = sorted(worst, key=lambda row: -row[0])[:WORST_ROWS]
    frobenius, count = float(np.nan_to_num(error / (size or 1.0))), batch * heads * tokens
    if not frobenius <= whole_limit:
        beyond = max(beyond, above_average, 1)
    # A few other indices may belong to near ties.
    failed, undetermined = (0, beyond) if is_integer and beyond <= count // 100 else (beyond, 0)
    report = OutputErrors(name, count, failed, undetermined, frobenius, worst[0][1:], worst[0][0])
    return report, [row[3] for row in worst]
