"""Compare two output files of the same call, such as those of a GPU and of the CPU.

All rows are compared by the tolerance of their types. Correct results can differ by more: large scores are rounded
differently, and near ties change places. The two results settle most ties. The float64 reference judges
all other rows that differ, and a row that it does not reach never passes.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from ..durable import KnownInput, require_finished
from ..operations.attention.reference.rounding import DEVIATIONS
from ..planner.protocols import Verified
from ..scoring.ranges import Range
from ..storage import DiskArray, Layout, LazyArray, Locking, TokenSource, dataset, describe_argument, split_reference
from ..storage.arguments.changes import releasing_idle_files
from ..storage.arguments.same_arrays import refuse_same_array
from ..storage.grids.patches import Patches
from ..system.errors import ArgumentError, StorageError
from .api import StoredCall, opened_inputs, stored_call
from .comparing.array_errors import ArrayErrors
from .comparing.arrays import compare_arrays, tolerance_for
from .comparing.first_array_report import FirstArrayReport
from .comparing.output_differences import OutputComparison
from .comparing.output_pair import Differences, OutputPair
from .comparing.tuples import compare_results, has_several_arrays, refuse_other_order
from .files.computed_by import origin_lines
from .files.grid_reports import with_grid
from .files.unfinished_replacement import note_unfinished_replacement
from .reading.sources import read_exactly
from .reports.error_report import ErrorReport
from .reports.outputs_report import OutputsReport
from .reports.tolerance import Tolerance
from .sampling.checks import RowChoice, coarsest, sampled, tolerance_dtype, with_rows
from .sampling.samples import check_sample

# The reference judges this many random rows, besides those that differ.
RANDOM_ROWS = 256
# It judges the differing tokens of an output up to these numbers of pairs and of elements, but at least ``MIN_TOKENS``.
MAX_PAIRS = 1 << 27
MAX_ELEMENTS = 1 << 21
MIN_TOKENS = 512
# Up to this many differing tokens hardly bias the error of the random rows.
_FEW_TOKENS = 32


class _Settings(NamedTuple):
    """The arguments of ``compare_files`` that apply to two output files, and the ``origins`` of these."""

    tolerance: Tolerance | float | None
    seed: int
    progress: bool | None
    origins: tuple[str, ...]


class _Compared(NamedTuple):
    """The ``report`` on two output files, and the errors of their ``first`` arrays, if the same reading gave them."""

    report: OutputComparison
    first: ArrayErrors | None


def compare_files(
    result: Any, reference: Any, *, tolerance: Tolerance | float | None = None, seed: int = 0,
    layout: str | None = None, locking: Locking = None, follow_links: bool = False, progress: bool | None = None,
) -> ErrorReport | OutputComparison:  # fmt: skip
    """Compare two output files, or arrays in files or in memory.

    Two output files of one operation are compared by that operation. Otherwise a path that opens as one array is that
    array, and an output file beside an array or a tuple of arrays stands for the arrays that its call returns.
    """
    given = {"result": result, "reference": reference}
    paths = {name: os.fspath(value) for name, value in given.items() if isinstance(value, (str, os.PathLike))}
    calls = {name: _call_in(path, locking) for name, path in paths.items()}
    origins = origin_lines(paths.values(), locking=locking)
    settings = _Settings(tolerance, seed, progress, origins)
    for file in dict.fromkeys(split_reference(path)[0] for path in paths.values()):
        note_unfinished_replacement(file)
    result_call = calls.get("result")
    reference_call = calls.get("reference")
    for name, path in paths.items():
        try:
            given[name] = dataset(path, argument=name, layout=layout, locking=locking, follow_links=follow_links)
        except (ArgumentError, StorageError):  # not a single array: perhaps an output file
            if result_call is not None and reference_call is not None:
                return _compare_calls(result_call, reference_call, settings).report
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
    if result_call is None or reference_call is None or _operation_of(result_call) != _operation_of(reference_call):
        return replace(compare_results(given["result"], given["reference"], tolerance, progress), origins=origins)
    if given["result"].shape != given["reference"].shape:  # their layouts differ
        return _compare_calls(result_call, reference_call, settings).report
    return _compare_first_arrays(result_call, reference_call, given["result"], given["reference"], settings)


def _compare_first_arrays(
    result: StoredCall, reference: StoredCall, array: DiskArray, other: DiskArray, settings: _Settings
) -> FirstArrayReport:
    """Compare two output files that open as their first ``array`` and an ``other`` one of the same shape."""
    name = result.reduction.returns[0]
    stored = result.rows(name)
    other_stored = reference.rows(name)
    layout = None
    if isinstance(stored, DiskArray) and isinstance(other_stored, DiskArray):  # not the cells of a grid
        is_alike = stored.layout == other_stored.layout and stored.shape == array.shape
        layout = stored.layout if is_alike else None
    comparison, errors = _compare_calls(result, reference, settings, layout)
    if errors is not None:
        first = errors.report(array.shape, tolerance_for(array, other, settings.tolerance))
        return FirstArrayReport.of(first, comparison)
    lse = (result.array("lse"), reference.array("lse")) if result.reduction.kind == "attention" else None
    return FirstArrayReport.of(compare_arrays(array, other, settings.tolerance, lse, settings.progress), comparison)


def _compare_calls(
    result: StoredCall, reference: StoredCall, settings: _Settings, layout: Layout | None = None
) -> _Compared:
    """Return the result of ``_compare_outputs``, with the origins and the grid of the two files."""
    report, first = _compare_outputs(result, reference, settings, layout)
    report = replace(report, origins=settings.origins)
    return _Compared(with_grid(report, result.rows(report.differences[0].name)), first)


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
    result: StoredCall, reference: StoredCall, settings: _Settings, layout: Layout | None
) -> _Compared:
    """Compare all rows of two output files. If they differ and no tolerance is given, float64 decides.

    With the ``layout`` of their first arrays, also compare these as arrays, if that needs no second reading.
    """
    tolerance, seed, progress, _ = settings
    operation = _operation_of(result)
    if _operation_of(reference) != operation:
        found = f"an output of {_operation_of(reference)}"
        expected = f"one of {operation}, as {result.path} is"
        sentence = (
            f"{reference.path} is an output of {_operation_of(reference)}, but {result.path} is one of {operation}"
        )
        remedy = "To compare single arrays, name them: file.h5:/out."
        raise ArgumentError("reference", found, expected, remedy, sentence=sentence)
    subject = f"{operation}, {result.path} against {reference.path}"
    with ExitStack() as stack:
        pairs = _output_pairs(result, reference, tolerance, stack)
        arrays = [(result.array(pair.name), reference.array(pair.name)) for pair in pairs]
        refuse_same_array(arrays)
        refuse_other_order(arrays)
        stack.enter_context(releasing_idle_files(source for pair in pairs for source in (pair.got, pair.other)))
        max_tokens = _max_tokens(reference, pairs[0].other)
        first = pairs[0].differences(max_tokens=max_tokens, stored=layout, progress=progress)
        compared = [(pairs[0], first)]
        compared += [(pair, pair.differences(max_tokens=max_tokens, progress=progress)) for pair in pairs[1:]]
        errors = tuple(differences.errors for _, differences in compared)
        report = OutputComparison(subject, errors, {}, ties=sum(differences.ties for _, differences in compared))
        has_differences = any(of_output.failed or of_output.undetermined for of_output in errors)
        if not has_differences or tolerance is not None:
            return _Compared(report, first.as_stored)
        # The reference of a key takes the statistics of its queries from the file, so those that differ need a check.
        for pair in _statistics_pairs(result, reference, pairs[0].arithmetic, stack):
            compared.append((pair, pair.differences(max_tokens=max_tokens, progress=progress)))
        tokens = np.unique(np.concatenate([differences.tokens for _, differences in compared]))
        rows = with_rows(sampled(RANDOM_ROWS, seed), tokens)
        try:
            checks = _check_both(result, reference, rows, len(tokens), seed)
        except (ArgumentError, StorageError) as error:
            note = f"Rounding may explain this, but the inputs cannot be checked: {error}"
            return _Compared(replace(report, note=note), first.as_stored)
        unchecked = sum(_unchecked_rows(pair, differences, max_tokens, rows) for pair, differences in compared)
    noun = "cells" if isinstance(result.rows(pairs[0].name), Patches) else "rows"
    note = f"The {noun} that differ{' most' if unchecked else ''}, and a sample of the others, against float64:"
    return _Compared(replace(report, checks=checks, note=note, unchecked=unchecked), first.as_stored)


def _operation_of(call: StoredCall) -> str:
    return Verified.of(call.reduction).operation or call.reduction.kind


def _output_pairs(
    result: StoredCall, reference: StoredCall, tolerance: Tolerance | float | None, stack: ExitStack
) -> list[OutputPair]:
    """Open the outputs by which the two files are compared."""
    arithmetic = coarsest(*(tolerance_dtype(np.dtype("f8"), call.dtype, call.device) for call in (result, reference)))
    pairs: dict[str, OutputPair] = {}
    names = ("out", "lse") if result.reduction.kind == "attention" else result.reduction.returns
    for name in names:
        got = _source(result, name, stack)
        other = _source(reference, name, stack)
        if got.shape != other.shape:
            found = f"/{name} of logical shape {other.shape}"
            expected = f"{got.shape}, as in {result.path}"
            if isinstance(result.rows(name), Patches):
                found = f"/{name} of shape {reference.array(name).shape}"
                expected = f"{result.array(name).shape}, as in {result.path}"
            raise ArgumentError("reference", found, expected, "Compare outputs of the same call.")
        scores = pairs.get("scores") if name == "indices" else None
        pairs[name] = OutputPair(name, got, other, arithmetic, tolerance, scores)
    if result.reduction.kind == "attention":
        pairs["out"] = replace(pairs["out"], lse=pairs["lse"])
    return list(pairs.values())


def _source(call: StoredCall, name: str, stack: ExitStack) -> TokenSource:
    return stack.enter_context(closing(call.rows(name).source()))


def _statistics_pairs(result: StoredCall, reference: StoredCall, arithmetic: str, stack: ExitStack) -> list[OutputPair]:
    """Open the log-sum-exp and the delta of each query, if the files keep them beside their results."""
    if not any(declared.name == "m" and declared.copied for declared in result.reduction.inputs):
        return []
    pairs = [OutputPair("lse", _lse_source(result, stack), _lse_source(reference, stack), arithmetic)]
    if "dq" in result.reduction.returns:
        pairs.append(
            OutputPair("delta", _source(result, "delta", stack), _source(reference, "delta", stack), arithmetic)
        )
    return [pair for pair in pairs if pair.got.shape == pair.other.shape]  # otherwise the check fails anyway


def _lse_source(call: StoredCall, stack: ExitStack) -> TokenSource:
    """Return m + log(l). Devices choose m differently, so only this sum can be compared. Without l, it is m."""
    m = _source(call, "m", stack)
    if not any(declared.name == "l" for declared in call.reduction.inputs):
        return m
    sources = m, _source(call, "l", stack)

    @np.errstate(all="ignore")
    def read(key: tuple[slice, ...]) -> np.ndarray:
        batch, heads, tokens = (Range(part.start, part.stop) for part in key[:3])
        blocks = np.empty((2, len(batch), len(heads), len(tokens), 1))
        for source, block in zip(sources, blocks, strict=True):
            read_exactly(source, batch, heads, tokens, block)
        return (blocks[0] + np.log(blocks[1])).astype(m.dtype)

    return describe_argument(LazyArray(m.shape, m.dtype, read), "lse").tokens()


def _max_tokens(call: StoredCall, output: TokenSource) -> int:
    """Return how many differing tokens of an output the reference can judge in reasonable time."""
    batch, heads, _, dim = output.shape
    max_tokens = MAX_ELEMENTS // (batch * heads * dim)
    if {"q", "k"} <= call.inputs.keys():  # a row of a layer needs no other tokens
        points = call.inputs["q"], call.inputs["k"]
        partners = max(map(_token_count, points))
        max_tokens = min(max_tokens, MAX_PAIRS // (batch * heads * partners))
    return max(MIN_TOKENS, max_tokens)


def _token_count(known: KnownInput) -> int:
    if known.patches is not None:
        return known.patches.cell_count
    return Layout(known.layout).logical_shape(known.shape)[2]


def _unchecked_rows(pair: OutputPair, differences: Differences, max_tokens: int, checked: RowChoice) -> int:
    """Count the differing rows of an output that are not among the ``checked`` ones."""
    if len(differences.tokens) < max_tokens:
        return 0
    return pair.differing_rows(differences, without=checked(pair.got.shape[2]))


def _check_both(
    result: StoredCall, reference: StoredCall, rows: RowChoice, differing_count: int, seed: int
) -> dict[str, ErrorReport | OutputsReport]:
    """Check both files against float64, and return the reports by path.

    Both are held to the same call: that of ``reference``, or that of ``result`` if only its inputs are found. The
    ``rows`` are a random sample, and ``differing_count`` tokens that differ.
    """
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
            report = check_sample(computation, outputs, rows, seed=seed, arrays=arrays)
            if isinstance(report, ErrorReport) and differing_count > _FEW_TOKENS:
                # These rows were chosen for their errors, so that of all together may be as large as that of one.
                report = replace(report, inherent=DEVIATIONS * report.inherent)
            checks[call.path] = report
    return checks
