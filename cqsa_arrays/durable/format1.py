"""Jobs of format 1, whose record is an SQLite ledger: read them, and migrate them to the current format.

Such a job is ``out.h5.job/ledger.sqlite``, the unfinished ``out.h5.part``, and a file ``<key>-states-<lane>`` for each
lane. A migration builds a job directory beside these, and changes none of them until one link makes that directory the
job. If it is killed before the link it starts again; after the link, only old files remain to be removed.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np

from ..engine.schedule import Schedule
from ..engine.statefile import StateFile
from ..planner import Group, Plan
from ..scoring.ranges import Range
from ..storage import PART_SUFFIX, OutputFile, RawFile, TokenSource
from ..storage.writing.creation import is_netcdf_name
from ..storage.writing.partfile import names_other_format
from ..system.arithmetic import ceil_div
from ..system.disks import remove_if_present, sync_directory
from ..system.errors import ArgumentError, JobBusyError, StorageError
from ..system.platforms import host
from .provenance.inputs import KnownInput, read_inputs
from .provenance.watch import RESTART_OR_TRUST, other_input_error
from .records.folder import JOB_FILE, OLD_FILE, JobFolder, JobPaths, Listing, remove_files
from .records.job_record import JobRecord, parse_job
from .records.journal import Journal, PagedFile
from .records.lane_record import LaneRecord, parse_lane_record
from .records.record_file import Fields, damaged, exists_now, link_once, write_record
from .records.state_files import make_states, open_states, remove_states
from .setup import Setup
from .workers.attempt import validated
from .workers.claims import ProcessInfo, claim_path
from .workers.stop import Stop
from .workers.waiting import Wait

logger = logging.getLogger("cqsa_arrays")
# Later releases with other kernels have the same version number.
VERSION_SUFFIX = "+format1"
# The attempt that stands for all runs under format 1. Its claim makes the next worker look for checkpoints.
CLAIM = 1
WORKER = "00000000"
ATTEMPT = f"{CLAIM}-{WORKER}"
UNKNOWN_PROCESS = ProcessInfo("", "", 0, 0, 0.0)
SAMPLED_TOKENS = 32
# Stands for the checksum of the rows in the last commit of a lane. They are not verified.
NO_CHECKSUM = -1
# How long to wait for a lock that another process holds only to look at the job.
LOCK_WAIT_S = 1.0
# Each lock is an open file, of which macOS allows 256. The locks of further lanes are only tried, and released.
MAX_HELD_LOCKS = 128


@dataclass(frozen=True, slots=True)
class Ledger:
    """A job of format 1, with its entries in today's terms. Methods raise StorageError if an entry is invalid."""

    folder: JobFolder
    entries: Fields
    job: JobRecord

    def inputs(self) -> dict[str, KnownInput]:
        """The inputs, without hashes. If a file is no longer at its absolute path, look for it beside the output."""
        inputs = {}
        try:
            for name, stored in self.job.inputs.items():
                # For an input in a file, source[0] is the path and source[2] the layout.
                source = self.job.request["sources"].get(name)
                layout = source[2] if source else "bhnd"[-len(stored["shape"]) :]
                inputs[name] = {key: value for key, value in stored.items() if key != "sample"} | {"layout": layout}
                if not source:
                    continue
                path = source[0]
                if not os.path.exists(path):
                    beside = os.path.join(os.path.dirname(self.folder.out), os.path.basename(path))
                    inputs[name]["path"] = beside if os.path.exists(beside) else path
            return read_inputs(inputs)
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            raise damaged(self.entries.path, f"its inputs are invalid ({error})") from error

    def listing(self) -> Listing:
        """The lanes that have a commit, and those that are done."""
        # The problem stores q as [shape, dtype]. ``Fields.rows`` validates the shape.
        query_fields = Fields({"q": self.job.problem.get("q", [])[:1]}, self.entries.path)
        [[batch, heads, _, _]] = query_fields.rows("q", 4)
        batch_groups = ceil_div(batch, self.job.chosen["batches"])
        head_groups = ceil_div(heads, self.job.chosen["heads"])
        groups = batch_groups * head_groups
        lanes = [lane for lane in range(self.job.lanes) if f"lane/{lane}" in self.entries.found]
        done = frozenset(lane for lane in lanes if self.checkpoint(lane).position.group == groups)
        return Listing(done, {lane: [(ATTEMPT, 1)] for lane in lanes})

    def checkpoint(self, lane: int, plan: Plan | None = None) -> LaneRecord:
        """The last commit of a lane that has one; with its states if the ``plan`` is given."""
        entry = self.entries.within(f"lane/{lane}")
        path = self.entries.path
        groups = entry.checked("groups", (list,))
        states = [[group, *state] for group in groups for state in self.entries.rows(f"states/{lane}/{group}", 5)]
        fields = {
            **entry.found, "key": self.job.key, "lane": lane, "attempt": ATTEMPT, "by": asdict(UNKNOWN_PROCESS),
            "position": [entry.found.get("position")], "states": states if plan else [], "journals": {},
        }  # fmt: skip
        record = parse_lane_record(Fields(fields, path), self.job.key, lane)
        if plan is None:
            return record
        record = validated(record, plan, path)
        if not record.versions or plan.cover_name == "cqs":
            return record
        # The ledger also lists the states of finished query tiles, which later tiles have overwritten.
        current = [(record.position.group, rows.start) for rows in plan.build_cover().finished_by(record.position.task)]
        return replace(record, versions={key: record.versions[key] for key in current if key in record.versions})

    def finished_rows(self, lane: int, plan: Plan) -> Iterator[tuple[int, Range, int]]:
        """Yield the group, tokens and CRC-32 of each block of rows that a lane has written to the output."""
        names = [name for name in self.entries.found if name.startswith(f"rows/{lane}/")]
        # The lane's entry must count exactly these blocks.
        self.entries.within(f"lane/{lane}").integer("finished", least=len(names), most=len(names))
        for name in names:
            match self.entries.found[name]:
                case [int(group), int(start), int(stop), int(checksum)] if (
                    0 <= group < len(plan.groups) and 0 <= start < stop <= plan.problem.query_tokens
                ):
                    yield group, Range(start, stop), checksum
                case _:
                    raise self.entries.wrong(name)

    def states_path(self, lane: int) -> str:
        return os.path.join(self.job.states or self.folder.path, f"{self.job.key}-states-{lane}")

    def open_states(self, plan: Plan, lane: int) -> StateFile:
        """Open the states of a lane. If lanes share rows, the file has a slot for every row of every group."""
        if not plan.lanes_share_rows:
            return open_states(self.states_path(lane), plan, lane)
        file = RawFile(self.states_path(lane), "states")
        tokens = plan.problem.query_tokens
        rows = len(plan.groups) * tokens
        row_bytes = plan.chosen.residency.state_row_bytes
        return StateFile(file, rows, row_bytes, lambda group, start: group * tokens + start, all_groups=True)

    @property
    def output(self) -> str:
        """The unfinished output. On a disk without hard links, a killed migration may have moved it."""
        moved = self.job.paths(self.folder).output
        return moved if os.path.exists(moved) else self.folder.out + PART_SUFFIX


def unmigrated(folder: JobFolder) -> Ledger | None:
    """Return the job of ``folder`` if it still has format 1. Raises StorageError if its ledger cannot be read."""
    return None if os.path.exists(folder.record) else _read_ledger(folder)


def require_hdf5_name(out: str) -> None:
    """Raise ArgumentError if a job of format 1, which wrote HDF5 under any name, has the name of another format."""
    if JobFolder(out).is_old and (names_other_format(out) or is_netcdf_name(out)):
        remedy = f"Rename {out}.part to {out}.h5.part and {out}.job to {out}.h5.job, and resume {out}.h5."
        found = f"{out}, whose unfinished output is an HDF5 file"
        sentence = f"the unfinished output of {out} is an HDF5 file, but the name now stands for another format"
        raise ArgumentError("out", found, "the name of one", remedy, sentence=sentence)


def _read_ledger(folder: JobFolder) -> Ledger | None:
    """Read the job of format 1 in ``folder``; None if it has no ledger. Raises StorageError if that is unreadable."""
    if not folder.is_old:
        return None
    import sqlite3  # some builds of Python lack it, and no other job needs it

    path = folder.ledger
    try:
        # Not read-only: SQLite must roll back a commit that was killed.
        with closing(sqlite3.connect(f"{Path(path).absolute().as_uri()}?mode=rw", uri=True, timeout=30)) as database:
            rows = database.execute("SELECT name, value, checksum FROM facts").fetchall()
        if any(checksum != zlib.crc32(f"{name}\0{text}".encode()) for name, text, checksum in rows):
            raise ValueError("a checksum does not match its entry")
        entries = Fields({str(name): json.loads(text) for name, text, _ in rows}, path)
    except (sqlite3.Error, ValueError, TypeError, RecursionError) as error:
        if not exists_now(path):  # another process has just migrated the job
            return None
        # A locked or inaccessible ledger is not damaged. The generic SQLITE_ERROR, as for a missing table, is damage.
        if isinstance(error, sqlite3.OperationalError) and error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
            raise StorageError(f"{path}: {error}. The committed work is kept.") from error
        raise damaged(path, str(error)) from error
    job = entries.within("job")
    # Adapt the entry to today's parser. Format 1 has not recorded its arithmetic.
    changes = {"format": 1, "arithmetic": "", "package": job.text("package") + VERSION_SUFFIX}
    return Ledger(folder, entries, parse_job(Fields({**job.found, **changes}, path)))


@contextmanager
def locked(folder: JobFolder, stop: Stop) -> Iterator[Ledger | None]:
    """Hold the locks of format 1, and yield the job; None if it is migrated. Remove its old files after the block.

    Waits for another migration. Raises JobBusyError if a process of that release computes the job.
    """
    with ExitStack() as locks:
        wait = Wait(folder.out, "another process, which holds the lock of the job")
        while not _lock(os.path.join(folder.path, "setup.lock"), locks):
            stop.check()
            wait.sleep(0)  # ``_lock`` has waited; this only logs a long wait
        ledger = _read_ledger(folder)
        states = [ledger.states_path(lane) for lane in range(ledger.job.lanes)] if ledger else []
        lane_locks = [f"{path}.lock" for path in states]
        if ledger:
            for path in lane_locks[:MAX_HELD_LOCKS]:
                _require_lock(folder, path, locks)
            for path in lane_locks[MAX_HELD_LOCKS:]:
                with ExitStack() as trial:
                    _require_lock(folder, path, trial)
            _require_lock(folder, os.path.join(folder.path, "finish.lock"), locks)
        # Read the ledger again: the last holder of a lock may have committed since.
        yield None if exists_now(folder.record) else _read_ledger(folder)
        sync_directory(folder.path)  # the new record must be on the disk before the old files go
        if not host.REMOVES_OPEN_FILES:
            locks.close()  # lock files must be closed to be removed; format 1 never ran on such a system
        remove_if_present(*states, *lane_locks, *(f"{path}-journal" for path in lane_locks))
        _remove_old_files(folder)


def _require_lock(folder: JobFolder, path: str, locks: ExitStack) -> None:
    """Like ``_lock``, but raises JobBusyError if another process holds it."""
    # The locks of lanes are in the scratch directory, which may be gone.
    if os.path.isdir(os.path.dirname(path)) and not _lock(path, locks):
        raise JobBusyError(f"{folder.out}: an earlier version of cqsa_arrays is computing this job")


def _lock(path: str, locks: ExitStack) -> bool:
    """Take a lock as format 1 does, until ``locks`` is closed. Return False if another process holds it."""
    import sqlite3

    with ExitStack() as stack:
        try:
            database = stack.enter_context(closing(sqlite3.connect(path, timeout=LOCK_WAIT_S, isolation_level=None)))
            database.execute("PRAGMA journal_mode = OFF")
            database.execute("BEGIN EXCLUSIVE")
        except sqlite3.Error as error:
            if error.sqlite_errorcode in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                return False
            raise StorageError(f"{path} cannot be locked: {error}.") from error
        locks.enter_context(stack.pop_all())
    return True


def discard(folder: JobFolder, stop: Stop) -> None:
    """Remove all files of a job of format 1. Raises ArgumentError while a process computes it."""
    try:
        with locked(folder, stop) as ledger:
            if ledger is not None:
                _clear(ledger.job.paths(folder))
    except JobBusyError:
        found = f"True for {folder.out}, which another process computes"
        expected = "a job that is not running"
        sentence = f"the job of {folder.out} is still being computed by another process"
        raise ArgumentError("restart", found, expected, "Stop that process first.", sentence=sentence) from None
    except StorageError as error:
        logger.info("dropping a job whose record cannot be read: %s", error)
        _remove_old_files(folder)
    remove_if_present(folder.out + PART_SUFFIX)


def migrate(ledger: Ledger, setup: Setup, job: JobRecord, plan: Plan, stop: Stop) -> None:
    """Convert the job of ``ledger``, which must be ``locked``, to the current format, with the record ``job``.

    All committed work is kept, and its checksums are verified.

    Raises StorageError if an input has changed, a file is damaged or the disk is full. The job then stays as it was.
    """
    _check_inputs(ledger, setup)
    folder = ledger.folder
    paths = job.paths(ledger.folder)
    with ExitStack() as undo:
        undo.callback(_clear, paths)
        output = setup.output.reopen(setup.out, job.mark, ledger.output, write=False)
        with closing(output.file):
            _clear(paths)
            os.makedirs(paths.directory, exist_ok=True)
            for lane in ledger.listing().checkpoints:
                _migrate_lane(ledger, lane, plan, output, stop)
        write_record(paths.record, job.to_dict())
        undo.pop_all()
    if not os.path.exists(paths.output):
        link_once(ledger.output, paths.output)
    for directory in (paths.scratch, paths.directory, folder.path):
        sync_directory(directory)
    link_once(paths.record, folder.record)


def _check_inputs(ledger: Ledger, setup: Setup) -> None:
    """Compare the inputs with what format 1 has recorded: file size, modification time and a hash of some tokens."""
    copied = []
    for name, source in setup.inputs.named.items():
        stored = Fields(ledger.job.inputs, ledger.entries.path).mapping(name)
        now = {**source.identity, "sample": _sampled_hash(source)}
        different = [key for key in now if key in ("size", "sample") and stored.get(key, now[key]) != now[key]]
        if different:
            place = str(now.get("path", "the array"))
            raise other_input_error(name, place, setup.out, different, of_file="dataset" in stored)
        begun_ns = stored.get("mtime_ns")
        if begun_ns == now.get("mtime_ns") or setup.watch.trusts_user:
            continue
        # Another time at the same path means that the file was written. At another path, it may be a copy.
        if stored.get("path") == now.get("path") and isinstance(begun_ns, int):
            raise StorageError(
                f"{name}: {now['path']} was written since the job of {setup.out} began, and its record has too few"
                " samples to notice a change. ", RESTART_OR_TRUST,
            )  # fmt: skip
        copied.append(name)
    if copied:
        logger.info(
            "%s: the job began with other files. These are assumed to be copies, because their sizes and the %d"
            " sampled tokens agree", ", ".join(copied), SAMPLED_TOKENS,
        )  # fmt: skip


def _sampled_hash(source: TokenSource) -> str:
    """The hash that format 1 records: of evenly spaced tokens in float64, from batch entries and heads in rotation."""
    batch, heads, tokens, dim = source.shape
    digest = hashlib.sha256()
    block = np.empty((1, 1, 1, dim))
    for i, token in enumerate(np.linspace(0, tokens - 1, SAMPLED_TOKENS).astype(int).tolist()):
        source.read(Range(i % batch, i % batch + 1), Range(i % heads, i % heads + 1), Range(token, token + 1), block)
        digest.update(block.tobytes())
    return digest.hexdigest()


def _migrate_lane(ledger: Ledger, lane: int, plan: Plan, output: OutputFile, stop: Stop) -> None:
    """Write the files that an attempt would have left, had it stopped at the lane's last commit."""
    paths = ledger.job.paths(ledger.folder)
    record = ledger.checkpoint(lane, plan)
    if record.versions:
        path = paths.states(lane, ATTEMPT)
        with closing(ledger.open_states(plan, lane)) as old, closing(make_states(path, plan, lane)) as new:
            new.copy_from(old, record.versions)
            new.sync()
        Path(f"{path}.over").touch()  # marks the attempt as ended, so that the next one can adopt its states
    journal_name = f"{CLAIM}-{lane:08x}"  # has the form of an attempt's name, but differs for each lane
    with closing(Journal(paths.journal(journal_name), journal_name)) as journal:
        for group, tokens, checksum in ledger.finished_rows(lane, plan):
            computed = _journal_rows(output, plan.groups[group], tokens, journal, stop)
            if checksum not in (computed, NO_CHECKSUM):
                raise damaged(ledger.output, f"rows {tokens.start} to {tokens.stop - 1} differ from what was committed")
        extent = journal.seal()
        journal.sync()
    record = replace(record, journals=(extent,) if extent.size_bytes else ())
    # A claim by a worker that does not exist: the next worker gets claim 2, and so looks for checkpoints.
    Path(claim_path(paths.directory, f"lane-{lane}", CLAIM)).write_bytes(json.dumps({"name": WORKER}).encode())
    is_done = record.position == Schedule.of(plan).end
    write_record(paths.done(lane) if is_done else paths.checkpoint(lane, ATTEMPT, 1), record.to_dict())


def _journal_rows(output: OutputFile, group: Group, tokens: Range, journal: Journal, stop: Stop) -> int:
    """Add rows that are in the output to ``journal``, and return their CRC-32 as format 1 computes it."""
    pages = PagedFile(None, journal)
    checksum = 0
    for rows in output.data_sets:
        for run in rows.runs(group.batch, group.query_heads, tokens):
            for part in Range(0, len(tokens)).split(rows.slice_tokens):
                stop.check()
                block = np.empty((len(part), *rows.row_shape), rows.dtype).view(np.uint8)
                position = run.position + part.start * rows.row_bytes
                output.file.read_into(block, position)
                checksum = zlib.crc32(block.data, checksum)
                if rows.is_whole_row(run):
                    pages.write_from(block, position)
                else:
                    position += run.pick.start * block.shape[2]
                    pages.write_strided(block[:, run.pick].copy(), position, rows.row_bytes)
    return checksum


def _clear(paths: JobPaths) -> None:
    """Remove the files of an unfinished migration, except for the output, which may have no other name."""
    remove_states(paths.scratch, paths.key)
    remove_files(paths.directory, re.compile(rf"(?!output)(?:{JOB_FILE.pattern})"))


def _remove_old_files(folder: JobFolder) -> None:
    """Remove the files of format 1 from the folder: the ledger after its states, and the setup lock last."""
    names = sorted(filter(OLD_FILE.fullmatch, os.listdir(folder.path)))  # the order of removal is alphabetical
    remove_if_present(*(os.path.join(folder.path, name) for name in names))
    sync_directory(folder.path)
