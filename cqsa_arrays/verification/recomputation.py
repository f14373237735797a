"""Check an output with another device: recompute rows there, and compare both results with float64."""

from __future__ import annotations

import os
from contextlib import ExitStack
from functools import partial

import numpy as np

from ..calls.arguments import checked_integer
from ..scoring.ranges import Range
from ..storage import Locking
from .api import opened_inputs
from .comparing.output_differences import OutputComparison
from .files.grid_reports import with_grid
from .files.unfinished_replacement import note_unfinished_replacement
from .recomputing.attention_recomputation import PathComparison, compare_recomputed_attention
from .recomputing.recomputed_rows import compare_recomputed_rows
from .reports.tolerance import Report
from .sampling.checks import Runs
from .sampling.row_search import RowSearch, all_nan_outputs


def compare_with_device(
    path: str | os.PathLike[str], device: str, *, rows: int = 256, seed: int = 0, locking: Locking = None
) -> Report:
    """Recompute ``rows`` consecutive rows of the output file ``path`` on ``device`` and compare both with float64.

    The first row is chosen with ``seed`` and is the same in every batch and head. If these rows are all NaN, the run
    moves to rows that are not. The report is an ``OutputComparison``; for attention it is a ``PathComparison``. Raises
    the errors of ``verify`` and the operation.
    """
    rows = checked_integer(rows, "rows", 1, "256 rows are enough to find a systematic error.")
    seed = checked_integer(seed, "seed", 0, "Leave it out for 0.")
    note_unfinished_replacement(os.fspath(path))
    with ExitStack() as stack:
        call = opened_inputs(os.fspath(path), locking)
        call.refuse_misreading()
        computation = call.computation(stack)
        outputs, arrays = call.outputs(computation, stack)
        all_arrays = {**call.arrays, **arrays}

        def compare(runs: Runs) -> PathComparison | OutputComparison:
            if call.reduction.kind == "attention":
                return compare_recomputed_attention(computation, outputs, all_arrays, device, runs, seed)
            return compare_recomputed_rows(computation, outputs, all_arrays, device, runs)

        row_inputs = {computation.row_input(name) for name in outputs.named}
        runs = {name: _random_run(rows, seed, computation.inputs[name].shape[2]) for name in row_inputs}
        report = compare(runs)
        if report.verdict == "undetermined":
            stored = report.stored if isinstance(report, PathComparison) else report.checks["stored"]
            search = RowSearch(computation, outputs, arrays, partial(computation.rows_of_runs, runs), seed)
            moved_runs = _runs_with_numbers(search, all_nan_outputs(stored), rows)
            if moved_runs:
                report = compare(runs | moved_runs)
    return with_grid(report, call.arrays.get("q"))


def _runs_with_numbers(search: RowSearch, nan_outputs: list[str], rows: int) -> dict[str, Range]:
    """Return new runs for the outputs that were all NaN. The numbers of queries and of keys may lie far apart."""
    computation = search.computation
    names_by_input: dict[str, list[str]] = {}
    for name in nan_outputs:
        names_by_input.setdefault(computation.row_input(name), []).append(name)
    runs = {}
    for row_input, names in names_by_input.items():
        tokens = search.find(names)
        if tokens.size:
            runs[row_input] = _run_among(tokens, rows, computation.inputs[row_input].shape[2])
    return runs


def _random_run(rows: int, seed: int, token_count: int) -> Range:
    """Return a range of ``rows`` rows with a random start, or all tokens if there are fewer."""
    start = int(np.random.default_rng(seed).integers(0, max(1, token_count - rows + 1)))
    return Range(start, min(start + rows, token_count))


def _run_among(tokens: np.ndarray, rows: int, token_count: int) -> Range:
    """Return the range of ``rows`` rows that has the most of the ascending ``tokens``.

    >>> _run_among(np.array([2, 50, 52, 99]), 5, 100)
    Range(start=50, stop=55)
    """
    starts = np.minimum(tokens, max(0, token_count - rows))
    counts = tokens.searchsorted(starts + rows) - tokens.searchsorted(starts)
    start = int(starts[counts.argmax()])
    return Range(start, min(start + rows, token_count))
