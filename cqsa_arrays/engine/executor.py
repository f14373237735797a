"""The serial executor: runs a plan step by step, on the CPU or a GPU. Start reading at ``run``.

On a GPU the same loop runs ahead of the device: it waits until copies are queued, not until kernels have finished.
"""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack, closing
from dataclasses import astuple, dataclass
from operator import add

from ..planner import Group, Plan
from ..planner.kernel import PartCutShort
from ..scoring.ranges import Range
from ..storage.libraries.key_vectors import along_keys
from ..storage.reading.contiguous import mapped
from ..storage.sources.converted import unconverted
from ..storage.sources.inputs import Inputs
from ..storage.writing.cache_space import release_heads_before
from ..system.trace import span
from .ahead import ReadAhead
from .allocation import allocate
from .checkpoint import Checkpoint
from .nan_keys import NanKeys, checks_keys
from .pace import Pace, Parts
from .progress import Progress
from .results import OutputResults
from .schedule import Schedule, Work


@dataclass(frozen=True, slots=True)
class RunReport:
    """How long a run took, how much it computed and how many bytes it moved.

    ``computed_pairs`` (query, key) pairs took ``busy_s`` seconds, counting only the time in which work was pending.
    """

    elapsed_s: float
    flops: int
    input_read_bytes: int
    state_moved_bytes: int
    computed_pairs: int = 0
    busy_s: float = 0.0

    @property
    def rate(self) -> float:
        """Floating-point operations per second."""
        return self.flops / max(self.elapsed_s, 1e-9)

    def __add__(self, other: RunReport) -> RunReport:
        return RunReport(*map(add, astuple(self), astuple(other)))


def run(
    plan: Plan, inputs: Inputs, results: OutputResults, progress: Progress, checkpoint: Checkpoint, lane: int
) -> RunReport:
    """Compute one lane of ``plan`` and pass each row to ``results`` once it has seen all of its keys.

    If several lanes see keys of the same rows (``plan.lanes_share_rows``), the states stay in the file of
    ``checkpoint`` instead, to be merged later.
    """
    nan_keys = NanKeys(plan.problem, inputs) if checks_keys(plan.problem, inputs) else None
    if plan.problem.order is not None:  # read the inputs that are sorted in space
        inputs = plan.problem.order.inputs
    group_heads = plan.chosen.residency.query_heads
    inputs = inputs.updated(**{name: along_keys(inputs[name], group_heads) for name in plan.problem.paged_names})
    start_s = time.perf_counter()
    bytes_read_before = inputs.bytes_read
    schedule = Schedule.of(plan, lane)
    with ExitStack() as stack:
        first = next(schedule.works(checkpoint.start), None)  # a GPU starts to copy its blocks at once
        maps = {name: mapped(inputs[name]) for name, method in plan.read_methods.items() if method.mapped}
        resident = allocate(plan, inputs.updated(**maps), results, checkpoint.states, first, stack)
        resident.nan_keys = nan_keys
        works = schedule.works(checkpoint.start)
        ahead = stack.enter_context(closing(ReadAhead(works, resident.reads, resident.read_ahead_bytes)))
        pace = Pace(plan)
        current_group = None
        # ``ahead`` yields each step with the one after it. ``pace`` cuts the step into parts of a fraction of a second.
        parts = Parts(ahead, pace.rows)
        for work, upcoming in parts:
            checkpoint.reached(work.position, resident)  # a job may commit here, or raise to stop
            if work.group != current_group:
                current_group = work.group
                resident.begin(work.group)
                _release_finished_heads(plan, inputs, work.group)
            if work.step is not None:  # None: the task only completes rows that see no key
                with span("load blocks"):
                    part = resident.load(work, _PairCounter(plan, work, pace, progress))
                ahead.request()  # after load(), which decides what this step evicts
                pairs = work.pairs(plan.problem.attention)
                pace.submitted(pairs)
                try:
                    with span("compute"):
                        resident.accumulate(work, part, upcoming)
                except PartCutShort as cut:
                    work = parts.cut(cut.rows)
                    pace.withdrawn(pairs - work.pairs(plan.problem.attention))
                with span("wait for the device"):
                    while pace.queue_is_full and resident.catch_up():
                        pass
            checkpoint.done(work)
            if work.ends_task is not None and not plan.lanes_share_rows:
                with span("finish rows"):
                    for rows in schedule.cover_of(work.group.index).finished_by(work.ends_task):
                        resident.take(work.group, rows)
            elif work.ends_group:  # lanes share rows: leave the states in the file, for the merge
                resident.synchronize()
                resident.save()
        checkpoint.reached(schedule.end, resident)
        with span("finish"):
            resident.finish()
        state_moved_bytes = resident.states.moved_bytes if resident.states else 0
    computed_pairs, busy_s = pace.totals
    return RunReport(
        elapsed_s=time.perf_counter() - start_s,
        flops=plan.problem.flops,
        input_read_bytes=inputs.bytes_read - bytes_read_before,
        state_moved_bytes=state_moved_bytes,
        computed_pairs=computed_pairs,
        busy_s=busy_s,
    )


def _release_finished_heads(plan: Plan, inputs: Inputs, group: Group) -> None:
    """Let the caches of decoded chunks reuse the space of the heads that only the groups before ``group`` read."""
    if plan.lanes > 1:  # the next lane reads them again
        return
    for name in plan.problem.named:
        if not inputs[name].innermost.has_cache:
            continue
        source = unconverted(inputs[name])
        is_shared_with_later_entries = source.shape[0] == 1 and group.batch.stop < plan.problem.batch
        if not is_shared_with_later_entries:
            head_repeats = inputs[name].shape[1] // source.shape[1]
            along = plan.problem.reduction.axis_of(name)
            batch, heads, _ = group.block_of(along, Range(0, 0), source.shape, head_repeats)
            release_heads_before(source, batch, heads.start)


class _PairCounter:
    """The ``RowsDone`` of a part: it passes the pairs of finished rows to ``pace`` and ``progress``, in any thread."""

    def __init__(self, plan: Plan, work: Work, pace: Pace, progress: Progress) -> None:
        self._attention = plan.problem.attention
        self._work = work
        self._pace = pace
        self._progress = progress
        self._all_heads = len(work.group.batch) * len(work.group.query_heads)
        self._remainder = 0
        self._lock = threading.Lock()

    def __call__(self, rows: Range, heads: int = 1) -> None:
        # Each head counts an equal share of the pairs of all heads, whose masks may differ. The remainder of that
        # division goes to the next report, so that the total is exact.
        shares = self._work.pairs_of(self._attention, rows) * heads
        with self._lock:
            pairs, self._remainder = divmod(shares + self._remainder, self._all_heads)
        self._pace.done(pairs)
        self._progress.advance(pairs)
