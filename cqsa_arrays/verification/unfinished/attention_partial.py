"""Verify an unfinished job of attention: its finished rows, and its saved states over the keys seen so far."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from ...calls.prepare import prepared
from ...calls.rasters import computed_inputs
from ...calls.request import Request
from ...calls.skipping import skipping
from ...durable import Place, SavedLane
from ...engine.missing_rows import MissingRows
from ...engine.progress import ShareBar
from ...operations.attention.reference.rows import ReferenceRows, reference_rows
from ...operations.exact import LONG_PAIRS, finite
from ...planner import Problem
from ...planner.kernel import NUMBA
from ...planner.sample import HeadChoice
from ...planner.symmetry import SYMMETRIC
from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...storage.sources.inputs import Inputs
from ...system.errors import ArgumentError
from ...system.pickles import defaults_for_new_fields
from ...system.tables import html_of_text
from ...system.units import counted
from ...system.wording import Call, Phrase
from ..reading.sources import exact_sources
from ..reports.coverage import Coverage, coverage_lines, is_only_nan, out_of, sum_of
from ..reports.error_report import ErrorReport, cells_text
from ..reports.tolerance import HEADINGS, Report, Verdict, worst_verdict
from ..sampling.attention_rows import compare_rows
from ..sampling.checks import row_count, tolerance_dtype
from ..sampling.missing_rows import reference_with_gaps
from .lane_sampler import PLACES_PER_LANE, LaneSampler, PlaceChoice, sampled_lanes_note

# Symmetric mode flushes weights to 0 if they are tiny beside that of the row's own key, which a state may not have seen
# yet. So a state whose log-sum-exp is below this limit may be inexact.
MIN_EXACT_LSE = {"float32": -30, "float64": -500}
# Symmetric mode also scales weights down, so a weighted value may be off by this many of the smallest subnormal number.
UNDERFLOW_STEPS = 256
# A job may have been moved to another device half-way.
ANY_DEVICE = ""


@dataclass(frozen=True, slots=True)
class PlaceReport:
    """The errors of one ``Place``: of finished rows in the file, or of saved states that have seen ``keys`` keys."""

    lane: int
    finished: bool
    group: int
    rows: Range
    keys: int
    report: ErrorReport

    def __str__(self) -> str:
        what = "finished, in the file" if self.finished else f"{counted(self.keys, 'key')} seen so far"
        where = f"lane {self.lane}, group {self.group}, rows {self.rows.start:,} to {self.rows.stop - 1:,}"
        if self.report.grid:  # a grid has one group
            where = f"lane {self.lane}, {cells_text(self.rows, self.report)}"
        return f"{where}: {what}\n{self.report}"

    def __repr__(self) -> str:
        return f"<PlaceReport {str(self).splitlines()[0]}: {self.report!r}>"


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class PartialReport(Report):
    """The errors that ``verify_partial`` found at sampled ``places``; ``lanes`` counts the lanes with a commit."""

    places: tuple[PlaceReport, ...]
    lanes: int
    input_note: str = ""  # as in ``ErrorReport``
    coverage: Coverage | None = None  # of all places together

    @property
    def verdict(self) -> Verdict:
        """The worst of all places: "failed", "undetermined" or "passed"."""
        return worst_verdict(place.report.verdict for place in self.places)

    def __str__(self) -> str:
        notes = [f"{HEADINGS[self.verdict]}: {self.input_note}"] if self.input_note else []
        noun = "cell" if any(place.report.grid for place in self.places) else "row"
        together = [line.lstrip() for line in coverage_lines(self.coverage, noun, " in all places together")]
        return "\n".join([*notes, *map(str, self.places), *together, *sampled_lanes_note(self.lanes)])

    def __repr__(self) -> str:
        return f"<PartialReport {HEADINGS[self.verdict]}: {len(self.places)} places>"

    def _repr_html_(self) -> str:
        return html_of_text(f"{repr(self)[1:-1]}\n{self}")


class _Checked(NamedTuple):
    """The ``errors`` of some ``rows`` of a place, in each of its ``head_count`` heads."""

    errors: PlaceReport
    rows: np.ndarray
    head_count: int


def check_saved_attention(
    request: Request, rows: int, seed: int, tolerance: float | None, progress: bool
) -> PartialReport:
    """Check about ``rows`` rows of each sampled lane. Raises ArgumentError if the job has no commit yet."""
    path = request.out
    with prepared(request) as planned, skipping(planned) as job:
        sampler = LaneSampler.of(job, path, seed)
        check_lane = partial(_check_lane, sampler, rows, tolerance, progress)
        lanes, places = sampler.read_lanes(partial(check_lane, sampler.sample))
        if _needs_search(places, MissingRows.of(job.plan.problem, job.inputs)):
            _, further_places = sampler.read_lanes(partial(check_lane, partial(sampler.search, lanes)))
            places += further_places
        total_rows = row_count(job.inputs.q)
    if not places:
        remedy = Phrase.of("Wait for the first commit, which ", Call("status", path), " shows.")
        found = f"{path}, of which nothing is committed yet"
        sentence = f"the job of {path} has not committed any work yet"
        raise ArgumentError("path", found, "a job with a commit", remedy, sentence=sentence)
    return _joined(places, lanes, total_rows)


def _needs_search(places: list[_Checked], missing: MissingRows | None) -> bool:
    """Whether only missing rows were checked. The states of missing cells hold numbers, which are never used."""
    if not places or any(place.errors.report.verdict == "failed" for place in places):
        return False
    if missing is not None and all(missing.at(place.rows).all() for place in places):
        return True
    return _are_only_nan(places)


def _are_only_nan(places: list[_Checked]) -> bool:
    return all(is_only_nan(place.errors.report.coverage) for place in places)


def _joined(places: list[_Checked], lanes: int, total_rows: int) -> PartialReport:
    """Return the report on all ``places``. One that has only NaN passes if another has numbers."""
    only_nan = _are_only_nan(places)
    judged = []
    head_counts: dict[tuple[int, int], int] = {}  # by group and token: several lanes may hold a state of one row
    for errors, rows, head_count in places:
        coverage = sum_of([errors.report.coverage], only_nan=only_nan)
        judged.append(replace(errors, report=replace(errors.report, coverage=coverage)))
        head_counts |= {(errors.group, row): head_count for row in rows.tolist()}
    together = sum_of((errors.report.coverage for errors in judged), only_nan=only_nan)
    coverage = replace(together, rows=sum(head_counts.values()), total_rows=total_rows)
    return PartialReport(tuple(judged), lanes, coverage=coverage)


def _check_lane(
    sampler: LaneSampler, rows_per_lane: int, tolerance: float | None, progress: bool, choose: PlaceChoice,
    lane: SavedLane,
) -> list[_Checked]:  # fmt: skip
    """Return the errors at some places of a lane."""
    sample = choose(lane, lane.places, rows_per_lane // PLACES_PER_LANE)
    # All states are read before the slow comparison, because the job may overwrite them.
    states = [None if place.finished else BlockStatistics(**lane.state_of(place, rows)) for place, rows in sample]
    reports = []
    for (place, rows), state in zip(sample, states, strict=True):
        if state is None:
            out, lse = sampler.finished_rows(lane, place, rows)
        else:
            out, lse = state.output(), state.lse()
        report = _check_place(sampler, place, rows, out, lse.reshape(out.shape[:3]), tolerance, progress)
        head_count = out.shape[0] * out.shape[1]
        report = out_of(report, head_count * len(place.rows))
        keys = _keys_seen(place)
        errors = PlaceReport(lane.record.lane, place.finished, place.group.index, place.rows, keys, report)
        reports.append(_Checked(errors, rows, head_count))
    return reports


def _check_place(
    sampler: LaneSampler, place: Place, rows: np.ndarray, out: np.ndarray, lse: np.ndarray, tolerance: float | None,
    progress: bool,
) -> ErrorReport:  # fmt: skip
    """Compare ``out`` and ``lse`` of some ``rows`` with float64 attention over the keys that ``place`` has seen.

    A place is a range of rows of one group of heads that have all seen the same keys.
    """
    reference = _reference_at(sampler, place, rows, progress)
    missing = MissingRows.of(sampler.job.plan.problem, sampler.job.inputs)
    if missing is not None and place.finished:
        reference = reference_with_gaps(reference, missing.at(rows))
    is_symmetric = SYMMETRIC in sampler.saved.fact.arithmetic.split()
    if is_symmetric and not place.finished:
        # This mode flushes a weight to 0 if it is tiny beside that of the row's own key, even if the state has not seen
        # that key yet. The finished row will be exact, but the state need not be.
        out, lse = _without_flushing(out, lse, reference, _keys_seen(place))
        reference = _relative_to_own_key(reference)
    # ``out`` has the dtype of the output if the rows are finished, and else that of the arithmetic.
    dtype = tolerance_dtype(out.dtype, _inputs_of(sampler).q.dtype, ANY_DEVICE)
    of_distances = isinstance(sampler.job.plan.problem.definition.score, Distance)
    return compare_rows(out, lse, reference, dtype, tolerance=tolerance, stored=out.dtype, of_distances=of_distances)


def _reference_at(sampler: LaneSampler, place: Place, rows: np.ndarray, progress: bool) -> ReferenceRows:
    """Compute ``rows`` in float64, over the keys that ``place`` has seen."""
    problem = sampler.job.plan.problem
    inputs = _inputs_of(sampler)
    batch, heads = place.group.batch, place.group.query_heads
    head_count = inputs.q.shape[1]
    choice = HeadChoice.of_query_heads(range(batch.start, batch.stop), range(heads.start, heads.stop), head_count)
    job_used_numba = NUMBA in sampler.saved.fact.arithmetic.split()
    takes_long = len(rows) * _keys_seen(place) >= LONG_PAIRS
    with closing(ShareBar("verify", progress and takes_long)) as bar:
        return reference_rows(
            inputs.q,
            inputs.k,
            inputs.v,
            rows,
            attention=_attention_of(problem, place),
            bias=inputs.bias,
            masks=inputs.masks,
            choice=choice,
            keys=place.keys,
            arithmetic=problem.compute_dtype,
            progress=bar.reach,
            gpu_weights=inputs.q.dtype.name if _may_have_used_gpu(sampler) else None,
            loops=not job_used_numba,  # the Numba loops must not check themselves
        )


def _inputs_of(sampler: LaneSampler) -> Inputs:
    """Return the inputs in the order in which the job counts rows and keys. That is sorted if it has sorted points."""
    order = sampler.job.plan.problem.order
    return exact_sources(order.inputs if order else computed_inputs(sampler.job))


def _may_have_used_gpu(sampler: LaneSampler) -> bool:
    """Whether the job runs on a GPU, or has been moved from another device."""
    record = sampler.saved.fact
    return record.device != "cpu" or record.moves > 0


def _relative_to_own_key(reference: ReferenceRows) -> ReferenceRows:
    """Scale the weights of infinite values as symmetric mode does: relative to a weight of 1 for the row's own key."""
    if reference.infinities is None:
        return reference
    log_factors = np.minimum(finite(reference.lse), 0.0)
    return replace(reference, infinities=reference.infinities.scaled(log_factors))


def _keys_seen(place: Place) -> int:
    return sum(map(len, place.keys))


def _attention_of(problem: Problem, place: Place) -> Attention:
    """Return the mask and score for the reference of ``place``.

    Finished rows are held to the caller's mask. States are held to the mask of the kernels, without the skipped pairs:
    a state may still lack all keys beside which those pairs are negligible.
    """
    if not place.finished:
        return problem.attention
    if problem.skipping is not None and problem.skipping.visible is not None:
        return replace(problem.definition, mask=problem.skipping.visible)  # the caller's mask, for the sorted tokens
    return problem.asked


@np.errstate(all="ignore")
def _without_flushing(
    out: np.ndarray, lse: np.ndarray, reference: ReferenceRows, keys: int
) -> tuple[np.ndarray, np.ndarray]:
    """Return a state of symmetric mode, with the reference's numbers where flushing or underflow may explain errors."""
    larger_lse = np.maximum(lse, reference.lse)
    may_be_flushed = larger_lse < MIN_EXACT_LSE[out.dtype.name]
    # Flushing neither gives nor hides a NaN or an infinity, except where it has left no weight.
    must_match = ~(np.isfinite(out) & np.isfinite(reference.out)) & np.isfinite(lse)[..., None]
    max_underflow = UNDERFLOW_STEPS * keys * np.finfo(out.dtype).smallest_subnormal
    is_underflow = abs(out - reference.out) * np.exp(larger_lse)[..., None] <= max_underflow
    is_excused = (may_be_flushed[..., None] & ~must_match) | is_underflow
    return np.where(is_excused, reference.out.astype(out.dtype), out), np.where(may_be_flushed, reference.lse, lse)
