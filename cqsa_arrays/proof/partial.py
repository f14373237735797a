"""Verify an unfinished job: its written rows, and the saved states of attention over the keys seen so far."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import Any

import numpy as np

from ..calls.arguments import check_depth, whole_number
from ..calls.options import Options
from ..calls.passes import planned_passes, reductions_of
from ..calls.prepare import Job, prepared
from ..calls.request import Request
from ..calls.resumable.share import output_spec, plan_of, resumed
from ..calls.skipping import skipping
from ..durable import Depth, JobFolder, Listing, Place, SavedJob, SavedLane, stored_request
from ..durable.call_record import unfinished_passes
from ..engine import Inputs
from ..engine.progress import ShareBar
from ..operations.attention.reference.rows import LONG_PAIRS, ReferenceRows, reference_rows
from ..operations.exact import finite
from ..planner.kernel import NUMBA
from ..planner.protocols import Verified
from ..planner.symmetry import SYMMETRIC
from ..scoring.block_statistics import BlockStatistics
from ..scoring.ranges import Range
from ..storage import Locking, dataset_in, target_of
from ..storage.partfile import PASSES_SUFFIX
from ..system.errors import ArgumentError, StorageError
from ..system.tables import html_of_text
from ..system.units import counted
from ..system.wording import Call, Phrase
from .attention_rows import compare_rows
from .checks import rows_of, sampled, tolerance_dtype
from .error_report import ErrorReport
from .in_memory import NO_LIMIT, computation_of
from .outputs_report import OutputsReport
from .sources import Patch, exact_sources, patched
from .tolerance import Report, Verdict, worst_verdict

# Largest number of lanes that are checked, and of places in each lane.
MAX_LANES, PLACES_PER_LANE = 64, 4
# How often to try to read a lane that commits at the same time.
MAX_ATTEMPTS = 100
# Time to wait for a job that is about to end.
ENDING_S = 0.05
# Symmetric mode flushes weights by the row's own key, which a state may still lack. Below this, it may be inexact.
FAINT_LSE = {"float32": -30, "float64": -500}
# Its weights are also scaled down, so a weighted value may be off by this many of the smallest numbers.
UNDERFLOW_STEPS = 256
# A job may have been moved to another device half-way.
ANY_DEVICE = ""


@dataclass(frozen=True, slots=True)
class PlaceReport:
    """The errors of the rows of one place: finished and in the file, or states that have seen ``keys`` keys."""

    lane: int
    finished: bool
    group: int
    rows: Range
    keys: int
    report: ErrorReport

    def __str__(self) -> str:
        what = "finished, in the file" if self.finished else f"{counted(self.keys, 'key')} seen so far"
        where = f"lane {self.lane}, group {self.group}, rows {self.rows.start:,} to {self.rows.stop - 1:,}"
        return f"{where}: {what}\n{self.report}"

    def __repr__(self) -> str:
        return f"<PlaceReport {str(self).splitlines()[0]}: {self.report!r}>"


@dataclass(frozen=True, slots=True)
class PartialReport(Report):
    """The errors that ``verify_partial`` found at sampled ``places``; ``lanes`` counts the lanes with a commit."""

    places: tuple[PlaceReport, ...]
    lanes: int

    @property
    def verdict(self) -> Verdict:
        """The worst of all places: "failed", "undetermined" or "passed"."""
        return worst_verdict(place.report.verdict for place in self.places)

    def __str__(self) -> str:
        note = [f"{MAX_LANES} of {self.lanes:,} lanes were checked"] if self.lanes > MAX_LANES else []
        return "\n".join([*map(str, self.places), *note])

    def __repr__(self) -> str:
        return f"<PartialReport {'PASSED' if self.passed else 'FAILED'}: {len(self.places)} places>"

    def _repr_html_(self) -> str:
        return html_of_text(f"{repr(self)[1:-1]}\n{self}")


def verify_partial(
    path: str | os.PathLike[str],
    *,
    rows: int | None = 256,
    seed: int = 0,
    tolerance: float | None = None,
    locking: Locking = None,
    check_inputs: str = "sampled",
    q: Any = None,
    k: Any = None,
    v: Any = None,
    bias: Any = None,
    mask: Any = None,
    progress: bool = False,
    inputs: Mapping[str, Any] | None = None,
) -> PartialReport | OutputsReport:
    """Compare sampled rows of the unfinished job of ``path`` with float64 attention over the keys that they have seen.

    A few places of each lane, of at most 64 lanes, are sampled with ``seed``, with about ``rows`` rows per lane.
    Finished rows are read from the file, others from the saved states. ``tolerance`` replaces the error allowed for the
    output, as in ``verify``, and ``locking`` the setting of the job. Inputs are found, named and compared as in
    ``verify``. Raises ArgumentError if there is no unfinished job or nothing is committed yet, StorageError if its
    files are damaged, or change while they are read. ``progress`` shows a bar for each place that takes long.

    Of other operations, only finished rows are checked, also those of earlier passes. ArgumentError says if none are.
    """
    check_depth(check_inputs)
    if rows is not None:
        rows = whole_number(rows, "rows", 1, "256 find any systematic error.")
    seed = whole_number(seed, "seed", 0, "Leave it out for 0.")
    path = target_of(os.fspath(path))
    named = {"q": q, "k": k, "v": v, "bias": bias, "mask": mask, **(inputs or {})}
    depth: Depth = "full" if check_inputs == "full" else "sampled"
    request = resumed(path, device="cpu", memory=NO_LIMIT, options=Options(locking=locking), named=named, depth=depth)
    request = replace(request, dry_run=True)
    if not Verified.of(request.reduction).stores_softmax:
        return _verify_finished_rows(request, rows or 256, seed, tolerance, progress)
    with prepared(request) as planned, skipping(planned) as job:
        check = _Check(job, SavedJob.of(path, partial(plan_of, job)), rows or 256, np.random.default_rng(seed))
        lanes, places = check.of_lanes(partial(check.reports, tolerance=tolerance, progress=progress))
    if not places:
        remedy = Phrase.of("Wait for the first commit, which ", Call("status", path), " shows.")
        raise ArgumentError("path", f"{path}, of which nothing is committed yet", "a job with a commit", remedy)
    return PartialReport(tuple(places), lanes)


@dataclass(frozen=True, slots=True)
class _Check:
    """A check of an unfinished job, with about ``rows`` rows of each lane."""

    job: Job
    saved: SavedJob
    rows: int
    rng: np.random.Generator

    def of_lanes(self, read: Callable[[SavedLane], list[Any]]) -> tuple[int, list[Any]]:
        """Return the number of lanes with a commit, and all that ``read`` returns for at most ``MAX_LANES`` of them."""
        try:
            listing = self.saved.look()
        except FileNotFoundError as error:
            self.saved.folder.require()
            raise StorageError(f"{error.filename}: removed while the job was checked. Try again.") from None
        lanes = sorted(lane for lane in {*listing.done, *listing.checkpoints} if lane < self.saved.fact.lanes)
        chosen = lanes if len(lanes) <= MAX_LANES else sorted(self.rng.choice(lanes, MAX_LANES, replace=False).tolist())
        return len(lanes), [item for lane in chosen for item in self._of_one_commit(lane, listing, read)]

    def _of_one_commit(self, number: int, listing: Listing | None, read: Callable[[SavedLane], list[Any]]) -> list[Any]:
        """Read a lane. Start again if that fails because it has committed meanwhile."""
        saved = self.saved
        for _ in range(MAX_ATTEMPTS):
            seen = now = None
            try:
                return read(seen := saved.lane(number, listing))
            except (FileNotFoundError, StorageError):
                listing = None
                try:
                    with suppress(FileNotFoundError):  # it has committed again
                        now = saved.lane(number)
                finally:
                    saved.folder.require()
                if seen is None or now is None or now.record != seen.record:
                    continue
                if saved.is_ending:
                    saved.require_unnamed()
                    time.sleep(ENDING_S)
                elif saved.is_worked_on:
                    text = f"lane {number}: the last commit cannot be read while a process works on the job. Try again."
                    raise StorageError(text) from None
                else:
                    raise
        raise StorageError(f"lane {number} commits faster than it can be read. Try again when more of it is done.")

    def reports(self, lane: SavedLane, tolerance: float | None, progress: bool) -> list[PlaceReport]:
        """Return the errors of attention at some places of a lane."""
        sample, reports = self._sample(lane.places, self.rows // PLACES_PER_LANE), []
        # All states are read before the slow comparison, because the job may overwrite them.
        states = [None if place.finished else BlockStatistics(**lane.state_of(place, rows)) for place, rows in sample]
        for (place, rows), state in zip(sample, states, strict=True):
            out, lse = self._finished(lane, place, rows) if state is None else (state.output(), state.lse())
            report = self._compared(place, rows, out, lse.reshape(out.shape[:3]), tolerance, progress)
            keys = sum(map(len, place.keys))
            reports.append(PlaceReport(lane.record.lane, place.finished, place.group.index, place.rows, keys, report))
        return reports

    def patches(self, lane: SavedLane) -> list[tuple[str, Patch]]:
        """Return some finished rows of a lane, of any operation, with the names of their outputs."""
        finished, problem, patches = [place for place in lane.places if place.finished], self.job.plan.problem, []
        places = min(PLACES_PER_LANE, len(finished)) * min(self.saved.fact.lanes, MAX_LANES)
        for place, rows in self._sample(finished, self.rows // max(1, places)):
            for field, values in zip(problem.result.outputs, self._finished(lane, place, rows), strict=True):
                patch = Patch(place.group.batch, place.group.query_heads, rows, values)
                own = _unsorted(patch, problem.order.of_output(field.name)) if problem.order else [patch]
                patches += [(field.name, one) for one in own]
        return patches

    def _sample(self, places: Sequence[Place], rows: int) -> list[tuple[Place, np.ndarray]]:
        """Return a few of the ``places``, each with so many of its rows, at least one."""

        def some(total: int, count: int) -> np.ndarray:
            return np.sort(self.rng.choice(total, min(total, max(1, count)), replace=False))

        chosen = [places[index] for index in some(len(places), PLACES_PER_LANE)]
        return [(place, place.rows.start + some(len(place.rows), rows)) for place in chosen]

    def _finished(self, lane: SavedLane, place: Place, rows: np.ndarray) -> list[np.ndarray]:
        """Return finished rows of each output, from the unfinished file and the journals."""
        output, sources = self.saved.rows(lane.record, output_spec(self.job, {}))
        try:
            return [rows_of(source, rows, place.group).astype(source.dtype) for source in sources]
        finally:
            output.keep()

    def _compared(
        self, place: Place, rows: np.ndarray, out: np.ndarray, lse: np.ndarray, tolerance: float | None, progress: bool
    ) -> ErrorReport:
        """Return the errors of some rows of one place."""
        problem = self.job.plan.problem
        inputs = exact_sources(problem.order.inputs if problem.order else self.job.inputs)
        attention = problem.asked if place.finished else problem.attention  # a state may lack all keys that matter
        if place.finished and problem.skipping is not None and problem.skipping.visible is not None:
            attention = replace(attention, mask=problem.skipping.visible)  # the caller's mask, for the sorted tokens
        with closing(ShareBar("verify", progress and len(rows) * sum(map(len, place.keys)) >= LONG_PAIRS)) as bar:
            reference = reference_rows(
                inputs.q, inputs.k, inputs.v, rows, attention=attention, bias=inputs.bias, masks=inputs.masks,
                only=(place.group, place.keys), arithmetic=problem.compute_dtype, progress=bar.reach,
                loops=NUMBA not in self.saved.fact.arithmetic.split(),
            )  # fmt: skip
        if SYMMETRIC in self.saved.fact.arithmetic and not place.finished:
            out, lse = _without_flushing(out, lse, reference, sum(map(len, place.keys)))
            if reference.infinities is not None:  # weights are relative to that of the row's own key, which is 1
                log_factors = np.minimum(finite(reference.lse), 0.0)
                reference = replace(reference, infinities=reference.infinities.scaled(log_factors))
        # The dtype of a state is that of the arithmetic.
        dtype = tolerance_dtype(out.dtype, inputs.q.dtype, ANY_DEVICE)
        has_used_only_cpus = self.saved.fact.device == "cpu" and not self.saved.fact.moves
        return compare_rows(
            out.astype("f8"), lse.astype("f8"), reference, dtype, tolerance=tolerance,
            has_float16_weights=inputs.q.dtype == np.float16 and not has_used_only_cpus,
        )  # fmt: skip


@np.errstate(all="ignore")
def _without_flushing(
    out: np.ndarray, lse: np.ndarray, reference: ReferenceRows, keys: int
) -> tuple[np.ndarray, np.ndarray]:
    """Return a state of symmetric mode with the reference's numbers wherever flushing or underflow may explain it."""
    largest = np.maximum(lse, reference.lse)
    faint = largest < FAINT_LSE[out.dtype.name]
    underflow = UNDERFLOW_STEPS * keys * np.finfo(out.dtype).smallest_subnormal
    # Flushing neither gives nor hides a NaN or an infinity, except where it has left no weight.
    is_spoiled = ~(np.isfinite(out) & np.isfinite(reference.out)) & np.isfinite(lse)[..., None]
    is_excused = (faint[..., None] & ~is_spoiled) | (abs(out - reference.out) * np.exp(largest)[..., None] <= underflow)
    return np.where(is_excused, reference.out.astype(out.dtype), out), np.where(faint, reference.lse, lse)


def _unsorted(patch: Patch, order: np.ndarray) -> Iterator[Patch]:
    """Yield the patch of each head with the caller's rows, for rows that are sorted in space."""
    for (b, batch), (h, head) in product(enumerate(patch.batch.split(1)), enumerate(patch.heads.split(1))):
        ascending = (rows := order[batch.start, head.start, patch.rows]).argsort()
        yield Patch(batch, head, rows[ascending], patch.values[b : b + 1, h : h + 1, ascending])


def _verify_finished_rows(
    request: Request, rows: int, seed: int, tolerance: float | None, progress: bool
) -> OutputsReport:
    """Check rows that the current pass of an operation has finished, and the outputs of the passes before it."""
    call = unfinished_passes(request.out) if len(reductions_of(request.reduction, request)) > 1 else None
    paths, current = (call.outputs, call.current_pass) if call else ([request.out], 0)
    passes = planned_passes(request, request.out + PASSES_SUFFIX)
    with ExitStack() as stack:
        stored_device = stored_request(request.out)[0]["device"]
        computation = replace(computation_of(stack.enter_context(prepared(passes[-1].request))), device=stored_device)
        earlier = {
            one.name: dataset_in(path, f"/{one.name}", locking=request.locking, argument="path")
            for path, done in zip(paths[:current], passes, strict=False) for one in done.outputs
        }  # fmt: skip
        patches: dict[str, list[Patch]] = {}
        if JobFolder(paths[current]).exists:
            job = stack.enter_context(
                prepared(replace(passes[current].request, out=paths[current]).with_arrays(earlier))
            )
            job = stack.enter_context(skipping(job))
            check = _Check(job, SavedJob.of(paths[current], partial(plan_of, job)), rows, np.random.default_rng(seed))
            for name, patch in check.of_lanes(check.patches)[1]:
                patches.setdefault(name, []).append(patch)
        shapes = computation.output_shapes()
        whole = {name: stack.enter_context(closing(one.source())) for name, one in earlier.items() if name in shapes}
        only: dict[str, Any] = dict.fromkeys(whole, lambda _rows: np.True_)
        only |= {name: partial(_is_patched, shapes[name], own) for name, own in patches.items() if name in shapes}
        if not only:
            remedy = Phrase.of("Try again when more is done, which ", Call("status", request.out), " shows.")
            raise ArgumentError("path", f"{request.out}, of which no row is finished yet", "finished rows", remedy)

        def chosen(tokens: int) -> np.ndarray:
            every = [
                sampled(rows if whole else 1, seed)(tokens),
                *(one.rows for own in patches.values() for one in own),
            ]
            return (unique := np.unique(np.concatenate(every)))[unique < tokens]

        outputs = {name: whole.get(name) or patched(name, shapes[name], patches.get(name, ())) for name in shapes}
        return computation.check(Inputs(**outputs), chosen, tolerance=tolerance, progress=progress, only=only)


def _is_patched(shape: tuple[int, ...], patches: list[Patch], rows: np.ndarray) -> np.ndarray:
    """Return which of ``rows`` the ``patches`` hold, (batch, heads, R)."""
    held = np.zeros((*shape[:2], len(rows)), bool)
    for patch in patches:
        held[patch.batch.slice, patch.heads.slice] |= np.isin(rows, patch.rows)
    return held
