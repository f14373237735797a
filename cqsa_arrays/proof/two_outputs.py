"""Compare two output files of the same call, such as those of a GPU and of the CPU.

All rows are compared by the tolerance of their types. Correct results can differ by more: large scores are rounded
differently, and near ties change places. So the float64 reference judges the rows that differ most.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any

import numpy as np

from ..durable import require_finished
from ..operations.attention.reference.rows import sample_rows
from ..planner.protocols import Verified
from ..storage import Locking, dataset, split_reference
from ..system.errors import ArgumentError, StorageError
from .checks import coarsest, tolerance_dtype
from .error_report import ErrorReport
from .output_differences import OutputComparison, differences_of
from .outputs_report import OutputErrors, OutputsReport
from .tolerance import Tolerance
from .tuples import compare_results, has_several_arrays
from .verification import StoredCall, opened_inputs, stored_call
from .verifiers import verifier_for

# The reference judges this many random rows, besides those that differ most.
RANDOM_ROWS = 256


def compare_files(
    result: Any, reference: Any, *, tolerance: Tolerance | float | None = None, seed: int = 0,
    layout: str | None = None, locking: Locking = None, follow_links: bool = False,
) -> ErrorReport | OutputComparison:  # fmt: skip
    """Compare two output files, or arrays in files or in memory.

    A path that opens as one array is that array. Two output files are compared by their operation. An output file
    beside an array or a tuple of arrays stands for the arrays that its call returns.
    """
    given = {"result": result, "reference": reference}
    paths = {name: os.fspath(value) for name, value in given.items() if isinstance(value, (str, os.PathLike))}
    calls = {name: _call_in(path, locking) for name, path in paths.items()}
    for name, path in paths.items():
        try:
            given[name] = dataset(path, argument=name, layout=layout, locking=locking, follow_links=follow_links)
        except (ArgumentError, StorageError):  # not a single array: perhaps an output file
            result_call = calls.get("result")
            reference_call = calls.get("reference")
            if result_call is not None and reference_call is not None:
                return _compare_outputs(result_call, reference_call, tolerance, seed)
            call = calls[name]
            if call is None:  # not an output file either
                raise
            other_has_several = has_several_arrays(result, "result") or has_several_arrays(reference, "reference")
            if len(call.reduction.returns) > 1 and not other_has_several:
                raise  # the caller must name one of the file's arrays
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
    result: StoredCall, reference: StoredCall, tolerance: Tolerance | float | None, seed: int
) -> OutputComparison:
    """Compare all rows of two output files. If they differ and no ``tolerance`` is given, float64 decides."""
    operation = _operation_of(result)
    if _operation_of(reference) != operation:
        found = f"an output of {_operation_of(reference)}"
        expected = f"one of {operation}, as {result.path} is"
        raise ArgumentError("reference", found, expected, "To compare single arrays, name them: file.h5:/out.")
    differences, worst_tokens = _differences(result, reference, tolerance)
    report = OutputComparison(f"{operation}, {result.path} against {reference.path}", tuple(differences), {})
    if report.passed or tolerance is not None:
        return report
    note = "The rows that differ most, and a sample of the others, against float64:"
    try:
        return replace(report, checks=_check_both(result, reference, worst_tokens, seed), note=note)
    except (ArgumentError, StorageError) as error:
        return replace(report, note=f"Rounding may explain this, but the inputs cannot be checked: {error}")


def _operation_of(call: StoredCall) -> str:
    return Verified.of(call.reduction).operation or call.reduction.kind


def _differences(
    result: StoredCall, reference: StoredCall, tolerance: Tolerance | float | None
) -> tuple[list[OutputErrors], list[int]]:
    """Return the differences of each output, and the tokens that differ most in any of them."""
    arithmetic = coarsest(*(tolerance_dtype(np.dtype("f8"), call.dtype, call.device) for call in (result, reference)))
    differences = []
    worst_tokens = []
    with ExitStack() as stack:
        for name in verifier_for(result.reduction).compared_outputs(result.reduction):
            got = stack.enter_context(closing(result.array(name).source()))
            other = stack.enter_context(closing(reference.array(name).source()))
            if got.shape != other.shape:
                found = f"/{name} of logical shape {other.shape}"
                expected = f"{got.shape}, as in {result.path}"
                raise ArgumentError("reference", found, expected, "Compare outputs of the same call.")
            difference, tokens = differences_of(name, got, other, arithmetic, tolerance)
            differences.append(difference)
            worst_tokens += tokens
    return differences, worst_tokens


def _check_both(
    result: StoredCall, reference: StoredCall, worst_tokens: list[int], seed: int
) -> dict[str, ErrorReport | OutputsReport]:
    """Check both files against float64, and return the reports by path.

    Both are held to the same call: that of ``reference``, or that of ``result`` if only its inputs are found. The rows
    checked are ``worst_tokens``, in which the files differ most, and a random sample.
    """

    def rows_to_check(tokens: int) -> np.ndarray:
        worst = [token for token in worst_tokens if token < tokens]
        return np.union1d(sample_rows(tokens, RANDOM_ROWS, seed), worst).astype(int)

    try:
        shared_call = opened_inputs(reference.path, reference.locking)
    except (ArgumentError, StorageError):
        shared_call = opened_inputs(result.path, result.locking)
    checks = {}
    with ExitStack() as stack:
        shared = shared_call.computation(stack)
        for call in (result, reference):
            # Reductions that share the name of an operation store different statistics, so each file keeps its own.
            reduction = call.reduction if Verified.of(call.reduction).operation else shared.reduction
            computation = replace(shared, reduction=reduction, device=call.device, by_numba=call.by_numba)
            outputs, arrays = call.outputs(computation, stack)
            verifier = verifier_for(reduction)
            checks[call.path] = verifier.check_rows(computation, outputs, rows_to_check, seed=seed, arrays=arrays)
    return checks
