"""Splits steps into short parts: a run can be saved and stopped only between two parts.

The run measures its own speed and sizes the parts by it, because the machine may be busy, or slower than the plan
assumes. The split does not change a single bit of the result, so it need not be reproducible.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator

from ..kernels.cuda.bounds import BOUND_SLOTS
from ..planner import DEVICE_PART_S, HOST_PART_S, Plan, Rates
from ..planner.protocols import Blocked
from .schedule import Work

# Until the speed is measured, parts are planned to take this fraction of their usual time, for the machine may be slow.
# It is larger for GPUs, which are rarely slow and lose more time by waiting for the next launch. A CPU call that is not
# a job starts with a full part: it cannot be stopped between parts (an interrupt ends it within one), and threads wait
# for each other at the end of each part.
HOST_FIRST_SHARE = 1 / 8
DEVICE_FIRST_SHARE = 1 / 2
# On a GPU, the parts queued before the latest one should take at most this long: a save has to wait for all of them.
MAX_QUEUED_S = 0.1
# Nothing is queued behind a part that takes longer than this: a stop would wait for both. The GPU then idles while the
# host prepares the next part, which takes only milliseconds.
LONG_PART_S = 1.0
# A CPU's speed is measured over at least this time: a step at the edge of a window has rows, but hardly any pairs.
MIN_MEASURED_S = 0.02
# While the host lists the bounds of some rows, NumPy's temporaries take this many times as much.
BOUNDS_TEMPORARIES = 4
# The bounds of parts may take this much even if the plan leaves nothing of the host's budget.
MIN_BOUNDS_BYTES = 2 << 20


class Pace:
    """Measures how fast visible (query, key) pairs are computed, and chooses the size of the next part.

    Only time with pending work counts, not time spent on reading blocks or saving. Any thread may call the methods.
    """

    def __init__(self, plan: Plan, clock: Callable[[], float] = time.perf_counter) -> None:
        problem = plan.problem
        chosen = plan.chosen
        is_cpu = plan.device == "cpu"
        self._attention = problem.attention
        self._max_rows = plan.part_rows
        self._unit = min(chosen.part_unit, plan.part_rows)  # parts are multiples of this many rows
        rows_with_bounds = _max_rows_with_bounds(plan)
        if rows_with_bounds is not None and rows_with_bounds < self._max_rows:
            self._max_rows = self._rounded(rows_with_bounds)
        # A GPU cannot interrupt a launch, so no measurement lets a part exceed what its estimate allows. ``pair_s`` is
        # that estimate for one pair; it is 0 on the CPU.
        self._max_pairs = DEVICE_PART_S / chosen.pair_s if chosen.pair_s else math.inf

        # Until there is a measurement, estimates decide the size of a part.
        if is_cpu:
            self._part_s = HOST_PART_S
            first_share = HOST_FIRST_SHARE if plan.durability else 1.0
            pair_s = Rates().cpu_s(problem.compute_dtype, problem.flops_per_pair, chosen.residency.threads)
        else:
            self._part_s = DEVICE_PART_S
            first_share = DEVICE_FIRST_SHARE
            pair_s = chosen.pair_s
        self._estimated_rate = 1 / chosen.pair_s if chosen.pair_s else math.inf  # in pairs per second
        first_part_s = first_share * self._part_s
        row_s = chosen.part_s / chosen.part_rows
        self._first_pairs = first_part_s / pair_s if pair_s else math.inf
        self._first_rows = int(first_part_s / row_s) if row_s else self._max_rows

        # A fused pass also sums for each column. Cutting its steps would change the order of these sums.
        self._keeps_steps = bool(problem.result.column_outputs)
        # Layers on the CPU queue their parts. All their rows take equally long, so a short measurement is enough.
        self._is_pipelined = is_cpu and Blocked.of(problem.reduction).queues_parts
        self._min_busy_s = MIN_MEASURED_S if is_cpu and not self._is_pipelined else 0.0

        self._clock = clock
        self._lock = threading.Lock()
        self._counted_until_s = 0.0  # the time up to which ``_busy_s`` is counted
        self._pending_pairs = 0  # submitted, and not yet done
        self._last_part_pairs = 0
        # The measurement in progress, and the sums of the earlier ones.
        self._done_pairs = 0
        self._busy_s = 0.0
        self._earlier_pairs = 0
        self._earlier_s = 0.0
        self._rate: float | None = None  # pairs per second in the latest measurement

    def submitted(self, pairs: int) -> None:
        """Record that a part with ``pairs`` pairs was submitted."""
        with self._lock:
            self._count_time()
            self._pending_pairs += pairs
            self._last_part_pairs = pairs

    def done(self, pairs: int) -> None:
        """Record that ``pairs`` of the submitted pairs are done."""
        with self._lock:
            self._count_time()
            self._pending_pairs -= pairs
            self._done_pairs += pairs

    def withdrawn(self, pairs: int) -> None:
        """Record that ``pairs`` of the submitted pairs are left for a later part."""
        with self._lock:
            self._count_time()
            self._pending_pairs -= pairs

    def _count_time(self) -> None:
        now = self._clock()
        if self._pending_pairs:
            self._busy_s += now - self._counted_until_s
        self._counted_until_s = now

    @property
    def totals(self) -> tuple[int, float]:
        """The pairs that are done, and the seconds in which work was pending."""
        with self._lock:
            return self._earlier_pairs + self._done_pairs, self._earlier_s + self._busy_s

    @property
    def queue_is_full(self) -> bool:
        """Whether a queued part should finish before another is submitted."""
        if self._is_pipelined:  # even the latest part counts: a job expects to stop within the time of one
            return self._pending_pairs > (self._rate or 0) * MAX_QUEUED_S
        if self._last_part_pairs > self._estimated_rate * LONG_PART_S:
            return self._pending_pairs > 0
        rate = self._rate or self._estimated_rate
        return self._pending_pairs - self._last_part_pairs > rate * MAX_QUEUED_S

    def rows(self, work: Work) -> int:
        """Number of rows in the next part, which is the start of ``work``."""
        if self._keeps_steps:
            return len(work.rows)
        rate = self._measure()
        rows = min(len(work.rows), self._max_rows)
        if rate is None:
            wanted_rows = self._first_rows
            wanted_pairs = self._first_pairs
        else:
            pairs = work.pairs(self._attention, rows)
            wanted_rows = int(rows * rate * self._part_s / pairs) if pairs else rows
            wanted_pairs = rate * self._part_s
        if wanted_rows < rows:
            rows = self._rounded(wanted_rows)
        # A few rows may have most of the pairs, like global tokens beside a window.
        max_pairs = min(self._max_pairs, 2 * wanted_pairs)
        while rows > self._unit and work.pairs(self._attention, rows) > max_pairs:
            rows = self._rounded(rows // 2)
        return rows

    def _measure(self) -> float | None:
        """End the measurement in progress if it is long enough. Return the latest rate, or None if there is none."""
        with self._lock:
            if self._done_pairs and self._busy_s > self._min_busy_s:
                self._rate = self._done_pairs / self._busy_s
                self._earlier_pairs += self._done_pairs
                self._earlier_s += self._busy_s
                self._done_pairs = 0
                self._busy_s = 0.0
            return self._rate

    def _rounded(self, rows: int) -> int:
        return max(self._unit, rows // self._unit * self._unit)


def _max_rows_with_bounds(plan: Plan) -> int | None:
    """Return the most rows of a part whose bounds fit what a plan for a GPU leaves of the host's budget.

    Return None if there are no such bounds, or if the plan counts them, as it does for launches with several masks.
    """
    slots = [buffer for buffer in plan.chosen.buffers if buffer.name == "bounds" and buffer.size_bytes]
    if plan.budget.host_bytes is None or not slots or slots[0].shape[1] > 1:
        return None
    spare_bytes = max(MIN_BOUNDS_BYTES, plan.budget.host_bytes - plan.chosen.host_bytes)
    tables = (BOUND_SLOTS + 1) * len(plan.problem.attention.mask.layers) + BOUNDS_TEMPORARIES
    return spare_bytes // (tables * 2 * 8)  # two int64 for each row


class Parts:
    """Splits each work item lazily into parts. The last part comes with the item that follows, the others with None."""

    def __init__(self, works: Iterable[tuple[Work, Work | None]], rows_of: Callable[[Work], int]) -> None:
        self._works = works
        self._rows_of = rows_of

    def __iter__(self) -> Iterator[tuple[Work, Work | None]]:
        for work, upcoming in self._works:
            if work.step is None:
                yield work, upcoming
                continue
            self._rest: Work | None = work
            while self._rest is not None:
                self._uncut = self._rest
                part = self.cut(self._rows_of(self._uncut))
                yield part, upcoming if self._rest is None else None

    def cut(self, rows: int) -> Work:
        """Return the current part with this many ``rows``. The next one begins after them."""
        part, self._rest = self._uncut.cut(rows)
        return part
