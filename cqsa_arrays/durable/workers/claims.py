"""Workers and the parts of a job that they claim.

Claims only avoid duplicate work. Results stay correct if two processes hold the same claim.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import NamedTuple, Self

from ...system.atomic_files import write_atomically
from ...system.errors import StorageError, thread_error
from ...system.platforms import host
from ..records.folder import NAME, WORKER, JobFolder, Listing
from ..records.record_file import GONE, Fields, failed, link_once, read_file
from .retries import Retries

# A worker increments its counter every BEAT_S seconds. It is considered gone if an observer sees no change for STALE_S.
BEAT_S = 2.0
STALE_S = 20.0
_UNKNOWN_MOUNT = -1
_MAX_FILE_BYTES = 4096
_MAX_CREATE_RETRIES = 9


@dataclass(frozen=True, slots=True)
class ProcessInfo:
    """A process. ``machine`` is equal for processes that can look each other up by pid, "" if that is unknown."""

    host: str
    machine: str
    pid: int
    started: int
    since: float

    @classmethod
    def parse(cls, fields: Fields) -> Self:
        """The inverse of ``asdict``. Raises StorageError if a field is invalid."""
        pid = fields.integer("pid")
        started = fields.integer("started", host.UNKNOWN_START)
        return cls(fields.text("host"), fields.text("machine"), pid, started, fields.number("since"))

    def __str__(self) -> str:
        return f"process {self.pid} on {self.host}"

    @property
    def is_local(self) -> bool:
        """Whether the process runs on this machine."""
        this_machine = host.machine_id()
        return this_machine != "" and self.machine == this_machine

    @property
    def is_dead(self) -> bool:
        """Whether the process is certainly dead: it ran on this machine and no longer exists."""
        if not self.is_local:
            return False
        started = host.process_start(self.pid)
        if started == host.NO_PROCESS:
            return True
        # Another start time means that the pid now belongs to another process.
        return started != self.started and host.UNKNOWN_START not in (started, self.started)


def this_process() -> ProcessInfo:
    """Describe the current process."""
    pid = os.getpid()
    return ProcessInfo(socket.gethostname(), host.machine_id(), pid, host.process_start(pid), time.time())


class WorkerFile(NamedTuple):
    """The ``text`` of a worker's file or of a claim, and those of its fields that are valid."""

    text: bytes = b""
    name: str = ""
    process: ProcessInfo | None = None
    mount: object = None

    @classmethod
    def read(cls, path: str) -> Self:
        """Read the file. Raises FileNotFoundError if it is gone, StorageError if it cannot be read."""
        content = cls(read_file(path, _MAX_FILE_BYTES))
        with suppress(StorageError, ValueError, AttributeError, RecursionError):
            fields = Fields(json.loads(content.text), path)
            content = content._replace(name=fields.text("name", NAME), mount=fields.found.get("mount"))
            content = content._replace(process=ProcessInfo.parse(fields))
        return content

    def __str__(self) -> str:
        return str(self.process or "another process")


class _Sighting(NamedTuple):
    """A worker's file, the time at which an observer first read this content, and whether it has read another."""

    file: WorkerFile
    since: float
    has_changed: bool


@dataclass(slots=True)
class Observer:
    """Tells which workers are gone. It times the changes of their counters with this process's own clock."""

    folder: JobFolder
    clock: Callable[[], float] = time.monotonic
    # By the name of the worker.
    _seen: dict[str, _Sighting] = field(default_factory=dict)

    def is_gone(self, name: str) -> bool:
        """Whether the worker has ended, is dead, or has not changed its counter for STALE_S ("": unknown worker)."""
        try:
            file = WorkerFile.read(os.path.join(self.folder.path, f"worker-{name}")) if name else WorkerFile()
        except FileNotFoundError:
            return True
        if file.process is not None and file.process.is_dead:
            return True
        now = self.clock()
        before = self._seen.setdefault(name, _Sighting(file, now, has_changed=False))
        if before.file.text != file.text:
            self._seen[name] = _Sighting(file, now, has_changed=True)
            return False
        return now - before.since >= STALE_S

    def is_known_alive(self, name: str) -> bool:
        """Whether the worker's counter has changed since this observer first read it."""
        return name in self._seen and self._seen[name].has_changed

    def last_seen(self, name: str) -> WorkerFile:
        """The worker's file as ``is_gone`` last read it."""
        return self._seen[name].file

    def live_workers(self) -> list[str]:
        """The names of the workers that are not known to be gone."""
        matches = map(WORKER.fullmatch, self.folder.names())
        return [match[1] for match in matches if match and not self.is_gone(match[1])]


class Worker:
    """This process as other workers see it: a file in the job's folder with a counter that a thread increments."""

    def __init__(self, observer: Observer) -> None:
        self.observer = observer
        self.folder = observer.folder
        self.name = secrets.token_hex(4)
        self.path = os.path.join(self.folder.path, f"worker-{self.name}")
        self._process = this_process()
        self._beats = 0
        self._stop_beating = threading.Event()
        self._thread = threading.Thread(target=self._beat, name="cqsa-heartbeat", daemon=True)
        self._last_beat = time.monotonic()
        self._longest_gap_s = 0.0
        self._mount = _UNKNOWN_MOUNT
        self._refused_claims: dict[str, Retries] = {}  # by path

    def __enter__(self) -> Self:
        for retries_left in range(_MAX_CREATE_RETRIES, -1, -1):
            self.folder.make()
            try:
                self.make_file()
                break
            except OSError as error:
                # Try again if another process has just removed the folder.
                if not isinstance(error, FileNotFoundError) or retries_left == 0:
                    raise failed(self.folder.path, error) from error
        try:
            self._thread.start()
        except RuntimeError as error:  # without a heartbeat, others would take this worker's lanes
            self._remove_file()
            raise thread_error("a new thread for the job's heartbeat") from error
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop_beating.set()
        self._thread.join()
        self._remove_file()

    def _remove_file(self) -> None:
        with suppress(OSError):
            host.remove(self.path)

    def _beat(self) -> None:
        while not self._stop_beating.wait(BEAT_S):
            self._beats += 1
            with suppress(OSError):  # try again; if the disk keeps failing, the next commit reports the error
                self.write(self.path, 0)
                self._longest_gap_s = max(self._longest_gap_s, time.monotonic() - self._last_beat)
                self._last_beat = time.monotonic()

    @property
    def was_paused(self) -> bool:
        """Whether this process was paused for so long that others may have considered it gone."""
        return max(self._longest_gap_s, time.monotonic() - self._last_beat) >= STALE_S / 2

    def make_file(self) -> None:
        """Create this worker's file. Raises OSError."""
        self._mount = os.stat(self.folder.path).st_dev
        # A process that is killed meanwhile leaves no file that looks like a live worker.
        write_atomically(self.path, self._content(), sync=True)

    def _content(self) -> bytes:
        facts = {"name": self.name, **asdict(self._process), "mount": self._mount, "beats": f"{self._beats:012}"}
        return json.dumps(facts).encode()

    def write(self, path: str, flags: int) -> None:
        """Write this worker's file or a claim. ``flags`` are those that create the file, or 0 for a heartbeat.

        The text always has the same length. The file is closed each time, which makes a network file system send it.
        """
        descriptor = host.open_file(path, os.O_WRONLY | flags, 0o666)
        try:
            os.write(descriptor, self._content())
            if flags:  # after a power loss, others would have to wait STALE_S for a claim that names no worker
                host.sync_file(descriptor)
        finally:
            os.close(descriptor)

    def claim(self, directory: str, what: str, listing: Listing) -> int:
        """Claim "begin", "lane-<i>", "merge-<i>" or "finish" by a file in ``directory``, and return its number.

        Return 0 if another worker holds it and is not known to be gone, or makes the same claim first. Raises
        StorageError if the same claim fails again and again, although no listing shows it.
        """
        highest = listing.claims.get(what, 0)
        if highest:
            holder = read_claim(directory, what, highest).name
            if holder != self.name and not self.observer.is_gone(holder):
                return 0
        number = highest + 1
        path = claim_path(directory, what, number)
        if self._link(path):
            return number
        self._refused_claims.setdefault(path, Retries(path, "the file cannot be created")).count()
        return 0

    def _link(self, path: str) -> bool:
        """Create a claim: a hard link to the worker's file, or a copy of it on disks without links."""
        try:
            return link_once(self.path, path, lambda _, target: self.write(target, os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            return False
        except OSError as error:
            if error.errno not in GONE or os.path.exists(self.path):
                raise
        self.make_file()  # others have removed it while this process was paused
        return False


def claim_path(directory: str, what: str, number: int) -> str:
    """The path of a claim."""
    return os.path.join(directory, f"{what}.claim-{number}")


def read_claim(directory: str, what: str, number: int) -> WorkerFile:
    """The worker that made a claim, dead or alive. It has no name if the claim does not name one yet."""
    with suppress(OSError):
        return WorkerFile.read(claim_path(directory, what, number))
    return WorkerFile()
