"""Recompute consecutive rows of any operation on a device, and compare them and the stored rows with float64."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ...calls.inputs.large_integers import has_large_integers
from ...calls.options import Options
from ...calls.passes import planned_passes
from ...calls.prepare import prepared
from ...calls.request import CallState, Request
from ...calls.run import compute
from ...engine import Inputs
from ...engine.missing_rows import filled_queries, missing_value
from ...planner.groups import ROWS
from ...planner.protocols import Compiled, Verified
from ...planner.reduction import Reduction
from ...scoring.ranges import Range
from ...storage import Layout, LazyArray, TokenSource, describe_argument
from ...storage.libraries.key_vectors import KeyVectors, has_key_pieces
from ...storage.sources.inputs import PAIRS
from ..comparing.output_differences import OutputComparison
from ..comparing.output_pair import OutputPair
from ..reading.gaps import Gaps
from ..reading.sources import Patch, patched
from ..reports.coverage import out_of
from ..reports.outputs_report import OutputErrors, OutputsReport
from ..sampling.checks import Computation, Runs, StoredArrays, check_outputs, coarsest, row_count

# Elements of a bias or mask that are read at once.
_READ_ELEMENTS = 1 << 22


class Recomputed(NamedTuple):
    """Some rows of ``outputs`` by name, (B, H, R, dim), and whether the Numba kernel computed them."""

    outputs: dict[str, np.ndarray]
    by_numba: bool


def compare_recomputed_rows(
    computation: Computation, outputs: Inputs, arrays: StoredArrays, device: str, runs: Runs
) -> OutputComparison:
    """Compare the ``runs`` of stored rows with those that ``device`` computes, and check both against float64.

    Different reductions may own the rows of different outputs, as for the gradients of queries and of keys. Each is
    recomputed. Its rows are patched into the stored outputs, because the reference may read other rows of these.
    """
    rows_to_check = partial(computation.rows_of_runs, runs)
    stored_report = check_outputs(computation, outputs, rows_to_check)
    on_device = replace(computation, device=device)
    dtype = outputs[computation.reduction.returns[0]].dtype
    arithmetic = coarsest(computation.arithmetic, on_device.arithmetic)
    differences: list[OutputErrors] = []  # stored rows against recomputed rows
    errors: list[OutputErrors] = []  # recomputed rows against float64
    for reduction in Verified.of(computation.reduction).row_owners() or [computation.reduction]:
        chosen = runs[reduction.inputs[0].name]
        chosen_rows = np.arange(chosen.start, chosen.stop)
        patched_outputs = {}
        pairs: dict[str, OutputPair] = {}
        for name, values in recompute(computation, reduction, chosen, arrays, device, dtype).outputs.items():
            source = outputs[name]
            batch, heads, _, dim = source.shape
            patch = Patch(Range(0, batch), Range(0, heads), chosen_rows, values.reshape(batch, heads, -1, dim))
            patched_outputs[name] = patched(name, source.shape, [patch], source)
            if name in computation.reduction.returns:
                stored_rows = describe_argument(read_tokens(source, chosen), name).tokens()
                new_rows = describe_argument(patch.values, name).tokens()
                pairs[name] = OutputPair(name, stored_rows, new_rows, arithmetic, scores=pairs.get("scores"))
                of_run = pairs[name].differences(first_token=chosen.start).errors
                differences.append(out_of(of_run, row_count(source)))
        only = dict.fromkeys(patched_outputs, partial(np.isin, test_elements=chosen_rows))
        errors += check_outputs(on_device, outputs.updated(**patched_outputs), rows_to_check, only=only).outputs
    checks = {"stored": stored_report, f"{device} again": OutputsReport(stored_report.reduction, tuple(errors))}
    return OutputComparison(f"{stored_report.reduction}, stored rows against {device}", tuple(differences), checks)


def recompute(
    computation: Computation, reduction: Reduction, rows: Range, arrays: StoredArrays, device: str,
    dtype: np.dtype,
) -> Recomputed:  # fmt: skip
    """Compute ``rows`` of the outputs of ``reduction`` on ``device``, as a call that has only these rows.

    ``arrays`` are the inputs and outputs of the file. Only the results that the file also has are returned.
    """
    given = _inputs_of_rows(computation.inputs, reduction, rows, arrays)
    if has_large_integers(computation.attention.score, computation.inputs.named):  # both need the same centre
        name = "q" if _rows_are_keys(reduction) else "k"
        points = computation.inputs[name]
        given[name] = describe_argument(_key_columns(points, Range(0, points.shape[3])), name).matched(Layout("bhnd"))
    # The new call counts its rows from 0, so masks and biases are shifted. ``shifted`` moves queries; to move keys,
    # the two are exchanged before and after.
    if _rows_are_keys(reduction):
        attention = computation.attention.transposed().shifted(rows.start).transposed()
    else:
        attention = computation.attention.shifted(rows.start)
    reduction = Verified.of(reduction).of_rows(rows) or reduction  # None if positions do not matter to it
    request = Request(
        reduction=reduction, attention=attention, device=device, dtype=dtype, inputs_are_matched=True,
        options=Options(progress=False), state=CallState(has_implied_dtype=True),
    )  # fmt: skip
    results: dict[str, Any] = {}  # the outputs of the passes so far, which later passes read
    for planned in planned_passes(request.with_arrays(given), None):
        with prepared(planned.request.with_arrays(results)) as job:
            computed, _ = compute(job)
            by_numba = Compiled.of(job.plan.problem.reduction).uses_numba
        for output in planned.outputs:
            results[output.name] = describe_argument(computed[output.name], output.name).matched(output.layout)
    logical = {name: result.layout.logical(result.given) for name, result in results.items()}
    queries = filled_queries(computation.inputs)
    if queries is not None:  # the new call got plain rows, which are filled
        is_missing = Gaps(queries).within(rows)
        for array in logical.values():
            array[:, :, is_missing] = missing_value(array.dtype)
    as_stored = Verified.of(computation.reduction).as_stored(logical)
    return Recomputed({name: array for name, array in as_stored.items() if name in arrays}, by_numba)


def _rows_are_keys(reduction: Reduction) -> bool:
    return reduction.inputs[0].name == "k"


def _inputs_of_rows(sources: Inputs, reduction: Reduction, rows: Range, arrays: StoredArrays) -> dict[str, Any]:
    """Return the inputs of ``reduction`` by name. Those that lie along its rows are cut to ``rows``.

    The results of earlier passes are left out, so that they are computed again. Keys need those of all queries, and
    take them from ``arrays``.
    """
    rows_are_keys = _rows_are_keys(reduction)
    names = {declared.name for declared in reduction.inputs if rows_are_keys or not declared.made_by}
    names |= sources.named.keys() & PAIRS
    given: dict[str, Any] = {name: arrays[name] for name in names}
    for name in names & sources.named.keys():
        if name in PAIRS and "q" in sources.named:
            if rows_are_keys:
                given[name] = _key_columns(sources[name], rows)
            elif not has_key_pieces(sources[name]):  # such a vector serves all rows, and the call pages it
                given[name] = read_tokens(sources[name], rows)
        elif reduction.axis_of(name) == ROWS:
            given[name] = describe_argument(read_tokens(sources[name], rows), name).matched(Layout("bhnd"))
    return given


def read_tokens(source: TokenSource, tokens: Range) -> np.ndarray:
    """Return some tokens of all batches and heads, in the element type of ``source``."""
    batch, heads, rows, dim = source.shape
    tokens = tokens if rows > 1 else Range(0, 1)  # a broadcast axis
    block = np.empty((batch, heads, len(tokens), dim), source.dtype)
    source.read(Range(0, batch), Range(0, heads), tokens, block)
    return block


def _key_columns(source: TokenSource, keys: Range) -> LazyArray:
    """Return some columns, such as those of a mask that belong to ``keys``. They are read when a kernel needs them."""
    all_keys = source.shape[3]
    columns = keys if all_keys > 1 else Range(0, 1)  # a broadcast axis

    def read(key: tuple[slice, ...]) -> np.ndarray:
        batch, heads, rows = (Range(part.start, part.stop) for part in key[:3])
        block = np.empty((len(batch), len(heads), len(rows), len(columns)), source.dtype)
        if has_key_pieces(source):
            KeyVectors(source).read(batch, heads, columns, block.swapaxes(2, 3))
            return block[..., key[3]]
        rows_per_read = max(1, _READ_ELEMENTS // (len(batch) * len(heads) * all_keys))
        for part in rows.split(rows_per_read):
            full_rows = np.empty((len(batch), len(heads), len(part), all_keys), source.dtype)
            source.read(batch, heads, part, full_rows)
            block[:, :, part.within(rows)] = full_rows[..., columns.slice]
        return block[..., key[3]]

    return LazyArray((*source.shape[:3], len(columns)), source.dtype, read)
