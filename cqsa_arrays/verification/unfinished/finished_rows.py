"""Verify the rows that an unfinished job of any operation has finished, and the outputs of its earlier passes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from itertools import product

import numpy as np

from ...calls.passes import planned_passes, reductions_of
from ...calls.prepare import prepared
from ...calls.rasters import has_stacked_plan
from ...calls.request import Request
from ...calls.skipping import skipping
from ...durable import JobFolder, SavedLane, stored_request
from ...durable.records.call_record import unfinished_passes
from ...engine import Inputs
from ...scoring.ranges import Range
from ...skipping.inputs.file_arrays import Array
from ...storage import TokenSource, dataset_in
from ...storage.base.output_names import PASSES_SUFFIX
from ...system.errors import ArgumentError
from ...system.wording import Call, Phrase
from ..reading.sources import Patch, patched
from ..reports.outputs_report import OutputsReport
from ..sampling.checks import (
    Computation,
    RowChoice,
    RowFilter,
    check_outputs,
    computation_of,
    every_row,
    sampled,
    with_rows,
)
from ..sampling.row_search import RowSearch, all_nan_outputs
from .lane_sampler import MAX_LANES, PLACES_PER_LANE, LaneSampler, PlaceChoice

# Sampled rows, with the name of their output.
NamedPatch = tuple[str, Patch]


def check_finished_rows(
    request: Request, rows: int, seed: int, tolerance: float | None, progress: bool
) -> OutputsReport:
    """Check about ``rows`` rows that the current pass has finished, and as many of the passes before it.

    The reference expects all outputs of a finished file. Those of earlier passes are complete. The others are stand-ins
    that hold the sampled rows and zeros elsewhere, and only those rows count. Raises ArgumentError if no row is
    finished.
    """
    paths, current = _pass_outputs(request)
    passes = planned_passes(request, request.out + PASSES_SUFFIX)
    with ExitStack() as stack:
        stored_device = stored_request(request.out)[0]["device"]
        # The last pass describes the whole call. The job's own device decides the tolerance.
        last_job = stack.enter_context(prepared(passes[-1].request))
        computation = replace(computation_of(last_job), device=stored_device)
        earlier = {
            output.name: dataset_in(path, f"/{output.name}", locking=request.locking, argument="path")
            for path, finished_pass in zip(paths[:current], passes, strict=False)
            for output in finished_pass.outputs
        }

        sampler = None
        lanes = 0
        patches: list[NamedPatch] = []  # the sampled rows of the current pass
        if JobFolder(paths[current]).exists:  # else the current pass has no job to sample
            current_request = replace(passes[current].request, out=paths[current]).with_arrays(earlier)
            job = stack.enter_context(prepared(current_request))
            job = stack.enter_context(skipping(job))
            sampler = LaneSampler.of(job, paths[current], seed)
            lanes, patches = sampler.read_lanes(partial(_patches_of_lane, sampler, rows, sampler.sample))

        shapes = computation.output_shapes()
        complete = {
            name: stack.enter_context(closing(array.source())) for name, array in earlier.items() if name in shapes
        }
        if not complete and not any(name in shapes for name, _ in patches):
            remedy = Phrase.of("Try again when more is done, which ", Call("status", request.out), " shows.")
            found = f"{request.out}, of which no row is finished yet"
            sentence = f"the job of {request.out} has not finished any rows yet"
            raise ArgumentError("path", found, "finished rows", remedy, sentence=sentence)

        check = partial(_check_patches, computation, complete, tolerance, progress)
        random_rows = sampled(rows if complete else 1, seed)  # they are only useful in complete outputs
        report = check(random_rows, patches)
        nan_outputs = all_nan_outputs(report)
        if not nan_outputs:
            return report
        search = RowSearch(computation, Inputs(**complete), None, random_rows, seed)
        tokens = search.find([name for name in nan_outputs if name in complete])
        if sampler is not None and not complete.keys() >= set(nan_outputs):
            _, further = sampler.read_lanes(partial(_patches_of_lane, sampler, rows, partial(sampler.search, lanes)))
            patches += further
        return check(with_rows(random_rows, tokens), patches)


def _check_patches(
    computation: Computation, complete: Mapping[str, TokenSource], tolerance: float | None, progress: bool,
    rows: RowChoice, named_patches: list[NamedPatch],
) -> OutputsReport:  # fmt: skip
    """Check the patches of the current pass. Check their rows and further ``rows`` of the ``complete`` outputs."""
    shapes = computation.output_shapes()
    patches: dict[str, list[Patch]] = {}
    for name, patch in named_patches:
        patches.setdefault(name, []).append(patch)
    # Which rows of each output count.
    filters: dict[str, RowFilter] = dict.fromkeys(complete, every_row)
    filters |= {name: partial(_is_patched, shapes[name], patches[name]) for name in patches if name in shapes}
    if named_patches:
        rows = with_rows(rows, np.concatenate([patch.rows for _, patch in named_patches]))
    outputs = {name: complete.get(name) or patched(name, shapes[name], patches.get(name, ())) for name in shapes}
    return check_outputs(computation, Inputs(**outputs), rows, tolerance=tolerance, progress=progress, only=filters)


def _pass_outputs(request: Request) -> tuple[list[str], int]:
    """Return the output file of each pass, and the number of the current pass."""
    if len(reductions_of(request.reduction, request)) > 1:
        record = unfinished_passes(request.out)
        if record is not None:
            return list(record.outputs), record.current_pass
    return [request.out], 0


def _patches_of_lane(sampler: LaneSampler, total_rows: int, choose: PlaceChoice, lane: SavedLane) -> list[NamedPatch]:
    """Return this lane's share of ``total_rows`` finished rows, with the names of their outputs."""
    problem = sampler.job.plan.problem
    finished = [place for place in lane.places if place.finished]
    total_places = min(PLACES_PER_LANE, len(finished)) * min(sampler.saved.fact.lanes, MAX_LANES)
    patches: list[NamedPatch] = []
    for place, rows in choose(lane, finished, total_rows // max(1, total_places)):
        for field, values in zip(problem.result.outputs, sampler.finished_rows(lane, place, rows), strict=True):
            patch = Patch(place.group.batch, place.group.query_heads, rows, values)
            if problem.order or has_stacked_plan(sampler.job):
                order = problem.order.of_output(field.name) if problem.order else None
                of_heads = _in_caller_order(patch, order, problem.query_tokens, sampler.job.rows.shape[2])
                patches += [(field.name, of_head) for of_head in of_heads]
            else:
                patches.append((field.name, patch))
    return patches


def _in_caller_order(patch: Patch, order: Array | None, tokens: int, caller_tokens: int) -> Iterator[Patch]:
    """Split a patch of sorted or stacked rows into a patch for each of the caller's heads, with its row numbers.

    A head has this many ``tokens`` in the plan, and ``caller_tokens`` in the output.
    """
    for (b, batch), (h, head) in product(enumerate(patch.batch.split(1)), enumerate(patch.heads.split(1))):
        unsorted = patch.rows if order is None else order[batch.start, head.start].take(patch.rows)
        ascending = unsorted.argsort()
        heads, rows = np.divmod(unsorted.astype(np.int64) + head.start * tokens, caller_tokens)
        for number in np.unique(heads).tolist():
            chosen = ascending[heads[ascending] == number]
            yield Patch(batch, Range(number, number + 1), rows[chosen], patch.values[b : b + 1, h : h + 1, chosen])


def _is_patched(shape: tuple[int, ...], patches: list[Patch], rows: np.ndarray) -> np.ndarray:
    """Return which of ``rows`` the ``patches`` hold, (batch, heads, R)."""
    held = np.zeros((*shape[:2], len(rows)), bool)
    for patch in patches:
        held[patch.batch.slice, patch.heads.slice] |= np.isin(rows, patch.rows)
    return held
