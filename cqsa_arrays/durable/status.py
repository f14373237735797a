"""The progress of a job, finished or not, running or stopped."""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from statistics import median

from ..planner import MAX_LANES
from ..storage import describe, target_of
from ..system.errors import START_OVER, ArgumentError, StorageError, one_line
from ..system.tables import html_table
from ..system.units import format_seconds
from ..system.wording import Call, Choice, Phrase
from . import format1
from .attempt import newest_checkpoint_now
from .call_record import PassesRecord, unfinished_passes
from .claims import BEAT_S, Observer, WorkerFile, read_claim
from .ending import was_finished
from .folder import MAX_RETRIES, JobFolder, JobPaths, Listing, list_files
from .lane_record import LaneRecord
from .opening import require_job
from .waiting import POLL_S

# If a job has more lanes, its printed status has lines only for those that are running or were left.
MAX_LINES = 16
# A lane is slow if it computes at less than half of the usual rate.
SLOW = 0.5


@dataclass(frozen=True, slots=True)
class LaneStatus:
    """The status of a lane: its committed visible pairs, whether it is ``done``, and the process that runs it.

    ``running_since`` and ``committed_at`` are times (``time.time()``) on the machine that computed. ``pairs`` and
    ``computed_s`` are None for a finished job. ``rate`` is that of the last commits, in pairs per second. ``left_by``
    is the process that has ended before it was done, if no other has taken it yet.
    """

    lane: int
    pairs: int | None
    computed_s: float | None
    done: bool
    running: str | None
    running_since: float | None
    committed_at: float | None
    rate: float | None = None
    left_by: str | None = None


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The committed progress of a job, made by ``cqsa_arrays.status``. Print it to read it.

    Attributes
    ----------
    out : str
        The output file.
    state : {"running", "stopped", "finished"}
        "running" if a process works on the job.
    pairs, done_pairs : int
        Visible (query, key) pairs of the job, and how many of them are done.
    flops : int
        Floating-point operations of the whole job.
    rate, left_s : float or None
        Pairs per second over the last commits of the running lanes (if none runs, of the fastest lane), and the
        remaining time in seconds at that rate.
    computed_s : float or None
        Seconds that all runs took until their last commits; None for a finished job.
    begun : float or None
        When the job began, as ``time.time()``; None for a finished job.
    device : str
        Where it is computed.
    lanes : tuple of LaneStatus
        The progress of each lane.
    finishing : tuple of str
        The processes that merge lanes, and check and publish the output.
    """

    out: str
    state: str
    pairs: int
    done_pairs: int
    flops: int
    rate: float | None
    left_s: float | None
    computed_s: float | None
    begun: float | None
    device: str
    lanes: tuple[LaneStatus, ...]
    finishing: tuple[str, ...] = ()

    @property
    def running(self) -> bool:
        """Whether a process works on the job."""
        return self.state == "running"

    @property
    def finished(self) -> bool:
        """Whether the output is complete."""
        return self.state == "finished"

    @property
    def share(self) -> float:
        """The share of the job that is done, from 0 to 1."""
        return 1.0 if self.finished else self.done_pairs / max(1, self.pairs)

    @property
    def slow(self) -> tuple[int, ...]:
        """The running lanes that compute at less than ``SLOW`` times the usual rate of running lanes."""
        rates = {lane.lane: lane.rate for lane in self.lanes if lane.running and lane.rate is not None}
        usual = median(rates.values()) if rates else 0.0
        return tuple(lane for lane, rate in rates.items() if rate < SLOW * usual)

    def to_json(self) -> str:
        """One JSON object."""
        more = {"running": self.running, "finished": self.finished, "slow": self.slow}
        return json.dumps({**asdict(self), **more})

    def __str__(self) -> str:
        if self.finished:
            out = one_line(self.out)
            return f"{out}: finished, computed on {self.device}\n  check it: cqsa verify {out}"
        state = "running" if self.running else "not running"
        took, out = format_seconds(self.computed_s or 0.0), one_line(self.out)
        lines = [f"{out}: {self.share:.2%} done, {state}, {took} computed on {self.device}"]
        if self.rate is not None and self.left_s is not None:
            gflops = self.rate * self.flops / max(1, self.pairs) / 1e9
            lines.append(f"  {gflops:.1f} GFLOP/s, {format_seconds(self.left_s)} left at this rate")
        if len(self.lanes) > 1:
            lines.append(f"  {self._lane_counts()}")
        busy = [lane for lane in self.lanes if lane.running or lane.left_by]
        shown = self.lanes if len(self.lanes) <= MAX_LINES else busy[:MAX_LINES]
        lines += [f"  lane {lane.lane}: {', '.join(self._lane_facts(lane))}" for lane in shown]
        lines += [f"  the final step is computed by {one_line(who)}" for who in self.finishing[:MAX_LINES]]
        if not self.running:
            lines.append(f"  resume it: cqsa resume {out}")
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<JobStatus {self.out!r}: {self.share:.2%} done, {self.state}>"

    def _repr_html_(self) -> str:
        lanes = [(lane.lane, *self._lane_facts(lane)) for lane in self.lanes if not self.finished]
        return html_table(repr(self)[1:-1], lanes, ("lane", "done", "saved", "by") if lanes else ())

    def _lane_counts(self) -> str:
        """Say how many lanes there are in each state."""
        counts = {
            "done": sum(lane.done for lane in self.lanes), "running": sum(bool(lane.running) for lane in self.lanes),
            "slow": len(self.slow), "left by processes that have ended": sum(bool(lane.left_by) for lane in self.lanes),
        }  # fmt: skip
        shown = [f"{number:,} {what}" for what, number in counts.items() if number or what == "done"]
        return f"{len(self.lanes):,} lanes: {', '.join(shown)}"

    def _lane_facts(self, lane: LaneStatus) -> tuple[str, str, str]:
        """Texts for people: the share of the job that a lane has done, its last commit, and who runs it."""
        ago = "nothing committed yet"
        if lane.committed_at is not None:
            ago = f"committed {format_seconds(max(0.0, time.time() - lane.committed_at))} ago"
        if lane.done:
            who = "done"
        elif lane.running and lane.running_since is not None:
            since = format_seconds(max(0.0, time.time() - lane.running_since))
            who = f"computed by {one_line(lane.running)}, which began {since} ago"
            who += ", slowly" if lane.lane in self.slow else ""
        else:
            who = f"left by {one_line(lane.left_by)}, which has ended" if lane.left_by else "not running"
        return f"{(lane.pairs or 0) / max(1, self.pairs):.2%} of the job", ago, who


def call_status(out: str) -> JobStatus:
    """Return the status of the call that writes ``out``, or has written it. Writes nothing.

    Raises ArgumentError if there is none, StorageError if its files cannot be read.
    """
    folder = JobFolder(out := target_of(out))
    while True:  # another process may start or finish the job between these checks
        if (passes := unfinished_passes(out)) is not None:
            return _passes_status(passes)
        if (unfinished := _job_status(folder)) is not None:
            return unfinished
        if os.path.exists(out):
            return finished_status(out)
        folder.require()  # says what is missing


def require_finished(out: str) -> None:
    """Raise ArgumentError, with the progress, if ``out`` does not exist yet because its job is unfinished."""
    if os.path.lexists(out):
        return
    if (passes := unfinished_passes(out := target_of(out))) is None and not JobFolder(out).exists:
        return
    partial = Call("verify", out, (Choice("partial", True),), function="cqsa_arrays.proof.partial.verify_partial")
    remedy = Phrase.of("Check what is done with ", partial, ", or finish it with ", Call("resume", out), ".")
    if passes:
        remedy = Phrase.of("Finish it with ", Call("resume", out), ".")
    found = f"{out}, whose job is unfinished: {call_status(out).share:.2%} done"
    raise ArgumentError("path", found, "a finished output", remedy)


def status(out: str) -> JobStatus:
    """Return the status of the job of ``out``, whose folder still exists. Raises as ``call_status`` does."""
    folder = JobFolder(target_of(out))
    for _ in range(MAX_RETRIES):
        with suppress(FileNotFoundError):  # the job has committed or ended meanwhile: look again
            return _read_status(folder)
    if not folder.is_old and not folder.directories():
        raise StorageError(f"{folder.path}: the directory with the job's files is gone. ", START_OVER)
    raise StorageError(f"{folder.path}: files of the job keep changing while they are read. Check the disk.")


def _job_status(folder: JobFolder) -> JobStatus | None:
    """Like ``status``, but None if the job is not begun, or has ended."""
    try:
        return status(folder.out) if folder.exists else None
    except (ArgumentError, StorageError):
        if folder.exists:
            raise
        return None


def _read_status(folder: JobFolder) -> JobStatus:
    ledger = format1.unmigrated(folder)
    job = ledger.job if ledger else require_job(folder)
    paths = job.paths(folder)
    if not (paths.find_output() or (ledger and os.path.exists(ledger.output))) and was_finished(folder.out, job):
        return finished_status(folder.out)  # its run was killed before it removed the folder
    listing = ledger.listing() if ledger else list_files(paths.directory)

    def list_later() -> Listing:
        time.sleep(POLL_S)  # a cached listing must expire: refreshing it would be a write
        return list_files(paths.directory)

    records = {
        lane: ledger.checkpoint(lane) if ledger else newest_checkpoint_now(paths, None, lane, listing, list_later)
        for lane in range(job.lanes)
        if lane in listing.done or lane in listing.checkpoints
    }
    runners = _runners(folder, paths, listing)
    lanes = [_lane(records.get(lane) or LaneRecord("", lane), paths, listing, runners) for lane in range(job.lanes)]
    # Rates add up only for lanes that run at the same time.
    rates = [lane.rate for lane in lanes if lane.running and lane.rate is not None]
    rate = sum(rates) if rates else max((lane.rate for lane in lanes if lane.rate is not None), default=None)
    done, computed_s = sum(lane.pairs or 0 for lane in lanes), sum(lane.computed_s or 0.0 for lane in lanes)
    finishing = {str(worker) for what, worker in runners.items() if not what.startswith("lane-")}
    return JobStatus(
        folder.out, "running" if runners else "stopped", job.pairs, done, job.flops, rate,
        (job.pairs - done) / rate if rate else None, computed_s, job.begun, job.device, tuple(lanes),
        tuple(sorted(finishing)),
    )  # fmt: skip


def _lane(record: LaneRecord, paths: JobPaths, listing: Listing, runners: dict[str, WorkerFile]) -> LaneStatus:
    what, done, left_by = f"lane-{record.lane}", record.lane in listing.done, None
    if (worker := runners.get(what)) is None and what in listing.claims and not done:
        left_by = str(read_claim(paths.directory, what, listing.claims[what]).process or "a process")
    return LaneStatus(
        record.lane, record.last.pairs, record.last.computed_s, done, str(worker) if worker else None,
        worker.process.since if worker and worker.process else None, record.last.at or None, record.rate, left_by,
    )  # fmt: skip


def _runners(folder: JobFolder, paths: JobPaths, listing: Listing) -> dict[str, WorkerFile]:
    """The live workers by claimed item. One on another machine is live if its counter changes within seconds."""
    observer, until = Observer(folder), time.monotonic() + 2 * BEAT_S
    done = {"begin", *(f"lane-{lane}" for lane in listing.done), *(f"merge-{part}" for part in listing.merged)}
    claims = {what: read_claim(paths.directory, what, listing.claims[what]) for what in listing.claims.keys() - done}
    unknown, live = {claim.name for claim in claims.values()}, set[str]()
    while unknown:
        unknown = {name for name in unknown if not observer.is_gone(name)}
        for name in unknown:
            process = observer.last_seen(name).process
            if observer.is_known_alive(name) or (process is not None and process.is_local):
                live.add(name)
        if not (unknown := unknown - live) or time.monotonic() > until:
            break
        time.sleep(POLL_S)
    return {what: observer.last_seen(claim.name) for what, claim in claims.items() if claim.name in live}


def finished_status(out: str) -> JobStatus:
    """Return the status of a finished job from the attributes of its output ``out``.

    Raises ArgumentError if the file is not the output of a job, StorageError if it is missing or unreadable.
    """
    attributes = describe(out, locking=False).attributes  # a finished output has no writer; its disk may lack locks
    try:
        plan = json.loads(str(attributes["plan"]))
        flops, device, problem = int(plan["flops"]), str(plan["device"]), plan["problem"]
        lanes = range(min(int(plan.get("lanes", 0)), MAX_LANES))
        if "pairs" in plan:
            pairs = int(plan["pairs"])
        else:
            pairs = flops // (2 * (int(problem["q"]["shape"][3]) + int(problem["v"]["shape"][3])))
    except (LookupError, TypeError, ValueError, RecursionError, ZeroDivisionError, AttributeError) as error:
        found = f"{out}, which no job has written"
        raise ArgumentError("out", found, "the output of a job", "Name the file that the job writes.") from error
    done = tuple(LaneStatus(lane, None, None, True, None, None, None) for lane in lanes)
    return JobStatus(out, "finished", pairs, pairs, flops, None, None, None, None, device, done)


def _passes_status(record: PassesRecord) -> JobStatus:
    """Return the progress of all passes, with the lanes and the rate of the current one."""
    number = record.current_pass
    path, size, device = record.outputs[number], record.sizes[number], str(record.request.get("device"))
    current = _job_status(JobFolder(path)) or JobStatus(path, "stopped", 0, 0, 0, None, None, 0.0, None, device, ())
    if path != record.out and os.path.exists(path):
        return _passes_status(record)
    pairs, flops, _ = map(sum, zip(*record.sizes, strict=True))
    done, left_s = sum(one.pairs for one in record.sizes[:number]), current.left_s
    done += current.done_pairs * size.pairs // max(1, current.pairs)  # a pass that skips has fewer than were planned
    if left_s is not None and current.rate and size.flops:  # the pairs of later passes cost more or less
        left_s += sum(one.flops for one in record.sizes[number + 1 :]) / size.flops * current.pairs / current.rate
    return replace(current, out=record.out, pairs=pairs, done_pairs=done, flops=flops, left_s=left_s)
