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
from .ending import was_finished
from .opening import require_job, stored_request
from .records.call_record import PassesRecord, unfinished_passes
from .records.folder import MAX_RETRIES, JobFolder, JobPaths, Listing, list_files
from .records.lane_record import LaneRecord
from .workers.attempt import newest_checkpoint_now
from .workers.claims import BEAT_S, Observer, WorkerFile, read_claim
from .workers.retries import POLL_S, Retries

# If a job has more lanes, its printed status has lines only for those that are running or were left.
MAX_LINES = 16
# A lane is slow if it computes at less than half of the usual rate.
SLOW = 0.5


@dataclass(frozen=True, slots=True)
class LaneStatus:
    """The progress of one lane, which is an independent share of a job.

    Attributes
    ----------
    lane : int
        The index of the lane.
    pairs : int or None
        The number of (query, key) pairs that the lane has computed and saved. None if the job is finished.
    computed_s : float or None
        The time spent on these pairs, in seconds. None if the job is finished.
    done : bool
        Whether the lane is complete.
    running : str or None
        The process that is computing the lane, if any.
    running_since, committed_at : float or None
        When that process started, and when the lane last saved its progress. Both are values of ``time.time()`` on the
        machine that computed the lane.
    rate : float or None
        The recent speed, in pairs per second.
    left_by : str or None
        The process that ended before completing the lane, if no other process has taken over.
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
    """The saved progress of a durable job, returned by `status`. Print it for a summary.

    Attributes
    ----------
    out : str
        The output file.
    state : {"running", "stopped", "finished"}
        An unfinished job is "running" while at least one process works on it.
    pairs, done_pairs : int
        The number of visible (query, key) pairs in the job, and how many of them are done.
    flops : int
        The number of floating-point operations in the whole job.
    rate, left_s : float or None
        The recent speed of all running lanes in pairs per second, and the remaining time in seconds at that speed. If
        no lane is running, the speed of the fastest lane is used.
    computed_s : float or None
        The total time in seconds that all runs spent on the saved work. None if the job is finished.
    begun : float or None
        When the job started, as a value of ``time.time()``. None if the job is finished.
    device : str
        Where the job is computed.
    lanes : tuple of LaneStatus
        The progress of each lane.
    finishing : tuple of str
        The processes that are merging the lanes and completing the output file.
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
        """Whether a process is working on the job."""
        return self.state == "running"

    @property
    def finished(self) -> bool:
        """Whether the output is complete."""
        return self.state == "finished"

    @property
    def share(self) -> float:
        """The fraction of the job that is done, from 0 to 1."""
        return 1.0 if self.finished else self.done_pairs / max(1, self.pairs)

    @property
    def slow(self) -> tuple[int, ...]:
        """The running lanes that compute at less than ``SLOW`` times the usual rate of running lanes."""
        rates = {lane.lane: lane.rate for lane in self.lanes if lane.running and lane.rate is not None}
        usual = median(rates.values()) if rates else 0.0
        return tuple(lane for lane, rate in rates.items() if rate < SLOW * usual)

    def to_json(self) -> str:
        """Return the status as JSON text."""
        more = {"running": self.running, "finished": self.finished, "slow": self.slow}
        return json.dumps({**asdict(self), **more})

    def __str__(self) -> str:
        if self.finished:
            out = one_line(self.out)
            return f"{out}: finished, computed on {self.device}\n  check it: cqsa verify {out}"
        state = "running" if self.running else "not running"
        took = format_seconds(self.computed_s or 0.0)
        out = one_line(self.out)
        lines = [f"{out}: {self.share:.2%} done, {state}, after computing for {took} on {self.device}"]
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
            how = "repeat the call that started it" if needs_its_call(self.out) else f"cqsa resume {out}"
            lines.append(f"  resume it: {how}")
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<JobStatus {self.out!r}: {self.share:.2%} done, {self.state}>"

    def _repr_html_(self) -> str:
        lanes = [(lane.lane, *self._lane_facts(lane)) for lane in self.lanes if not self.finished]
        return html_table(repr(self)[1:-1], lanes, ("lane", "done", "saved", "by") if lanes else ())

    def _lane_counts(self) -> str:
        """Say how many lanes there are in each state."""
        counts = {
            "done": sum(lane.done for lane in self.lanes),
            "running": sum(bool(lane.running) for lane in self.lanes),
            "slow": len(self.slow),
            "left by processes that have ended": sum(bool(lane.left_by) for lane in self.lanes),
        }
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
            if lane.lane in self.slow:
                who += ", slowly"
        elif lane.left_by:
            who = f"left by {one_line(lane.left_by)}, which has ended"
        else:
            who = "not running"
        return f"{(lane.pairs or 0) / max(1, self.pairs):.2%} of the job", ago, who


def call_status(out: str) -> JobStatus:
    """Return the status of the call that writes ``out``, or has written it. Writes nothing.

    Raises ArgumentError if there is none, StorageError if its files cannot be read.
    """
    out = target_of(out)
    folder = JobFolder(out)
    retries = Retries(folder.path, "the job keeps beginning and ending while it is read")
    while True:  # another process may start or finish the job between these checks
        retries.count()
        passes = unfinished_passes(out)
        if passes is not None:
            return _passes_status(passes)
        unfinished = _job_status(folder)
        if unfinished is not None:
            return unfinished
        if os.path.exists(out):
            return finished_status(out)
        folder.require()  # raises ArgumentError, unless a job has just begun


def needs_its_call(out: str) -> bool:
    """Whether the record of the job of ``out`` lacks an input or a function, so that ``resume(out)`` must fail.

    False if there is no job, or if its record cannot be read: ``resume`` then says what is wrong.
    """
    try:
        request, inputs, _ = stored_request(out)
    except (ArgumentError, OSError):
        return False
    match request:
        case {"reduction": {"fingerprint": _}}:  # ``map_rows`` stores it in place of the caller's function
            return True
    return any(known.dataset is None for known in inputs.values())  # an array in memory


def require_finished(out: str) -> None:
    """Raise ArgumentError, with the progress, if ``out`` does not exist yet because its job is unfinished."""
    if os.path.lexists(out):
        return
    out = target_of(out)
    passes = unfinished_passes(out)
    if passes is None and not JobFolder(out).exists:
        return
    finish: str | Phrase = Phrase.of("with ", Call("resume", out))
    if needs_its_call(out):
        finish = "by repeating the call that started it"
    if passes:
        remedy = Phrase.of("Finish it ", finish, ".")
    else:
        partial = Call(
            "verify", out, (Choice("partial", True),), function="cqsa_arrays.verification.partial.verify_partial"
        )
        remedy = Phrase.of("Check what is done with ", partial, ", or finish it ", finish, ".")
    found = f"{out}, whose job is unfinished: {call_status(out).share:.2%} done"
    sentence = f"the job of {out} is unfinished ({call_status(out).share:.2%} done)"
    raise ArgumentError("path", found, "a finished output", remedy, sentence=sentence)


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
    """One try of ``status``. Raises FileNotFoundError if the job commits or ends meanwhile."""
    ledger = format1.unmigrated(folder)  # None unless the job has format 1
    job = ledger.job if ledger else require_job(folder)
    paths = job.paths(folder)
    has_output = paths.find_output() is not None or (ledger is not None and os.path.exists(ledger.output))
    if not has_output and was_finished(folder.out, job):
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
    runners = _runners(folder, paths, listing)  # live workers, by what they have claimed: "lane-3", "merge-0", "finish"
    lanes = tuple(
        _lane_status(records.get(lane) or LaneRecord("", lane), paths, listing, runners)  # empty if it has no commit
        for lane in range(job.lanes)
    )
    rate = _job_rate(lanes)
    done_pairs = sum(lane.pairs or 0 for lane in lanes)
    finishing = {str(worker) for item, worker in runners.items() if not item.startswith("lane-")}
    return JobStatus(
        out=folder.out,
        state="running" if runners else "stopped",
        pairs=job.pairs,
        done_pairs=done_pairs,
        flops=job.flops,
        rate=rate,
        left_s=(job.pairs - done_pairs) / rate if rate else None,
        computed_s=sum(lane.computed_s or 0.0 for lane in lanes),
        begun=job.begun,
        device=job.device,
        lanes=lanes,
        finishing=tuple(sorted(finishing)),
    )


def _job_rate(lanes: tuple[LaneStatus, ...]) -> float | None:
    """The total rate of the running lanes, or else the best rate. Rates add up only for lanes that run together."""
    running_rates = [lane.rate for lane in lanes if lane.running and lane.rate is not None]
    if running_rates:
        return sum(running_rates)
    return max((lane.rate for lane in lanes if lane.rate is not None), default=None)


def _lane_status(record: LaneRecord, paths: JobPaths, listing: Listing, runners: dict[str, WorkerFile]) -> LaneStatus:
    item = f"lane-{record.lane}"
    done = record.lane in listing.done
    worker = runners.get(item)
    left_by = None
    if worker is None and item in listing.claims and not done:
        left_by = str(read_claim(paths.directory, item, listing.claims[item]).process or "a process")
    return LaneStatus(
        lane=record.lane,
        pairs=record.last.pairs,
        computed_s=record.last.computed_s,
        done=done,
        running=str(worker) if worker else None,
        running_since=worker.process.since if worker and worker.process else None,
        committed_at=record.last.at or None,
        rate=record.rate,
        left_by=left_by,
    )


def _runners(folder: JobFolder, paths: JobPaths, listing: Listing) -> dict[str, WorkerFile]:
    """The live workers by the unfinished items that they have claimed.

    A worker on another machine counts as live only if its counter changes, which this waits two heartbeats for.
    """
    observer = Observer(folder)
    deadline = time.monotonic() + 2 * BEAT_S
    done = {"begin", *(f"lane-{lane}" for lane in listing.done), *(f"merge-{part}" for part in listing.merged)}
    claims = {item: read_claim(paths.directory, item, listing.claims[item]) for item in listing.claims.keys() - done}
    undecided = {claim.name for claim in claims.values()}
    live: set[str] = set()
    while undecided:
        undecided = {name for name in undecided if not observer.is_gone(name)}
        for name in undecided:
            process = observer.last_seen(name).process
            if observer.is_known_alive(name) or (process is not None and process.is_local):
                live.add(name)
        undecided -= live
        if not undecided or time.monotonic() > deadline:
            break
        time.sleep(POLL_S)
    return {item: observer.last_seen(claim.name) for item, claim in claims.items() if claim.name in live}


def finished_status(out: str) -> JobStatus:
    """Return the status of a finished job from the attributes of its output ``out``.

    Raises ArgumentError if the file is not the output of a job, StorageError if it is missing or unreadable.
    """
    attributes = describe(out, locking=False).attributes  # a finished output has no writer; its disk may lack locks
    try:
        plan = json.loads(str(attributes["plan"]))
        flops = int(plan["flops"])
        device = str(plan["device"])
        problem = plan["problem"]
        lanes = range(min(int(plan.get("lanes", 0)), MAX_LANES))  # a damaged file may claim any number
        if "pairs" in plan:
            pairs = int(plan["pairs"])
        else:  # an output of an earlier release: attention takes 2 operations per pair and coordinate of q and v
            query_dim = int(problem["q"]["shape"][3])
            value_dim = int(problem["v"]["shape"][3])
            pairs = flops // (2 * (query_dim + value_dim))
    except (LookupError, TypeError, ValueError, RecursionError, ZeroDivisionError, AttributeError) as error:
        found = f"{out}, which no job has written"
        sentence = f"{out} is not the output of a job"
        raise ArgumentError("out", found, "the output of a job", sentence=sentence) from error
    done = tuple(
        LaneStatus(lane, pairs=None, computed_s=None, done=True, running=None, running_since=None, committed_at=None)
        for lane in lanes
    )
    return JobStatus(
        out, "finished", pairs=pairs, done_pairs=pairs, flops=flops, rate=None, left_s=None, computed_s=None,
        begun=None, device=device, lanes=done,
    )  # fmt: skip


def _passes_status(record: PassesRecord) -> JobStatus:
    """Return the progress of all passes, with the lanes and the rate of the current one."""
    number = record.current_pass
    path = record.outputs[number]
    size = record.sizes[number]
    current = _job_status(JobFolder(path))
    if current is None:  # the job of this pass has not begun, or has just ended
        current = JobStatus(
            path, "stopped", pairs=0, done_pairs=0, flops=0, rate=None, left_s=None, computed_s=0.0, begun=None,
            device=str(record.request.get("device")), lanes=(),
        )  # fmt: skip
    # If an earlier pass has finished meanwhile, ``current_pass`` is now the next. The last output proves nothing,
    # because it may be an old file that is to be overwritten.
    if path != record.out and os.path.exists(path):
        return _passes_status(record)
    done_pairs = sum(earlier.pairs for earlier in record.sizes[:number])
    # Scale to the planned pairs: a pass that skips computes fewer.
    done_pairs += current.done_pairs * size.pairs // max(1, current.pairs)
    left_s = current.left_s
    if left_s is not None and current.rate and size.flops:
        # Estimate the later passes by their operations, because their pairs may cost more or less.
        later_flops = sum(later.flops for later in record.sizes[number + 1 :])
        # ``current.pairs / current.rate`` is the time that the whole current pass takes.
        left_s += later_flops / size.flops * current.pairs / current.rate
    pairs = sum(each.pairs for each in record.sizes)
    flops = sum(each.flops for each in record.sizes)
    return replace(current, out=record.out, pairs=pairs, done_pairs=done_pairs, flops=flops, left_s=left_s)
