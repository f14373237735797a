"""Workers and the parts of a job that they claim.

Claims only avoid duplicate work. Results stay correct if two processes hold the same claim.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cache
from typing import Self

from ..system.errors import StorageError
from .folder import NAME, JobFolder, Listing
from .record_file import GONE, NO_LINKS, gone_or_failed

# A worker increments its counter every BEAT_S seconds. It is considered gone if an observer sees no change for STALE_S.
BEAT_S, STALE_S = 2.0, 20.0
UNKNOWN = -1
_MOST_BYTES = 4096
_TRIES = 9


@dataclass(frozen=True, slots=True)
class ProcessInfo:
    """A process. ``machine`` is equal for processes that can look each other up by pid, "" if that is unknown."""

    host: str
    machine: str
    pid: int
    started: int
    since: float

    def __str__(self) -> str:
        return f"process {self.pid} on {self.host}"

    @property
    def is_local(self) -> bool:
        """Whether the process runs on this machine."""
        return self.machine == _machine() != ""

    @property
    def is_dead(self) -> bool:
        """Whether the process is certainly dead: it ran on this machine and no longer exists."""
        return self.is_local and _start_ticks(self.pid) not in (UNKNOWN, self.started)


def this_process() -> ProcessInfo:
    """Describe the current process."""
    return ProcessInfo(socket.gethostname(), _machine(), os.getpid(), _start_ticks(os.getpid()), time.time())


@cache
def _machine() -> str:
    """An identifier of this boot of this machine and of the pid namespace; "" on systems that do not provide one."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return f"{file.read().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def _start_ticks(pid: int) -> int:
    """When the process ``pid`` started, in clock ticks since boot; 0 if there is no such process, or UNKNOWN."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            state, *rest = file.read().rpartition(b")")[2].split()
        if state not in (b"Z", b"X"):
            return int(rest[18])
        # Other threads of a zombie may still be in a system call, which a kill does not interrupt.
        return UNKNOWN if len(os.listdir(f"/proc/{pid}/task")) > 1 else 0
    except (FileNotFoundError, ProcessLookupError):
        return 0 if os.path.exists("/proc/self/stat") and not _is_there(pid) else UNKNOWN
    except (OSError, ValueError, IndexError):  # out of file descriptors, or other users' processes are hidden
        return UNKNOWN


def _is_there(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except (OSError, OverflowError):
        return True
    return True


def worker_path(folder: str, name: str) -> str:
    """The path of a worker's file."""
    return os.path.join(folder, f"worker-{name}")


def read_worker(folder: str, name: str) -> tuple[ProcessInfo | None, bytes]:
    """Return the process of a worker (None if its file is invalid) and the content of its file.

    Raises FileNotFoundError if the worker has ended.
    """
    try:
        with open(worker_path(folder, name), "rb") as file:
            text = file.read(_MOST_BYTES)
    except OSError as error:
        raise gone_or_failed(worker_path(folder, name), error) from error
    return _parse_process(text), text


_KINDS = {"host": str, "machine": str, "pid": int, "started": int, "since": float}


def _parse_process(text: bytes) -> ProcessInfo | None:
    try:
        found = json.loads(text)
        return ProcessInfo(**{name: kind(found[name]) for name, kind in _KINDS.items()})
    except (ValueError, TypeError, KeyError, RecursionError, OverflowError):
        return None


class Worker:
    """This process as other workers see it: a file in the job's folder with a counter that a thread increments."""

    def __init__(self, folder: JobFolder) -> None:
        self._job_folder, self.folder, self.name = folder, folder.path, secrets.token_hex(4)
        self._who, self._beats, self._end = this_process(), 0, threading.Event()
        self._thread = threading.Thread(target=self._beat, name="cqsa-heartbeat", daemon=True)
        self._last, self._gap_s, self._mount = time.monotonic(), 0.0, UNKNOWN

    def __enter__(self) -> Self:
        for again in range(_TRIES, -1, -1):
            self._job_folder.make()
            try:
                self.make_file()
                break
            except OSError as error:
                if not (isinstance(error, FileNotFoundError) and again):  # another process has just removed the folder
                    raise StorageError(f"{self.folder}: {error.strerror}. The job keeps its files there.") from error
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._end.set()
        self._thread.join()
        with suppress(OSError):
            os.remove(self.path)

    def _beat(self) -> None:
        while not self._end.wait(BEAT_S):
            self._beats += 1
            with suppress(OSError):  # try again; if the disk keeps failing, the next commit reports the error
                self._write(self.path, 0)
                self._gap_s = max(self._gap_s, time.monotonic() - self._last)
                self._last = time.monotonic()

    @property
    def was_paused(self) -> bool:
        """Whether this process was paused for so long that others may have considered it gone."""
        return max(self._gap_s, time.monotonic() - self._last) >= STALE_S / 2

    @property
    def path(self) -> str:
        """The path of this worker's file."""
        return worker_path(self.folder, self.name)

    @property
    def text(self) -> bytes:
        """The content of this worker's file and of its claims."""
        facts = {"name": self.name, **asdict(self._who), "mount": self._mount, "beats": f"{self._beats:012}"}
        return json.dumps(facts).encode()

    def make_file(self) -> None:
        """Create this worker's file. Raises OSError."""
        temporary, self._mount = f"{self.path}.new-{self.name}", os.stat(self.folder).st_dev
        self._write(temporary, os.O_CREAT)
        try:
            os.rename(temporary, self.path)  # a process killed before this leaves no file that looks like a live worker
        except FileNotFoundError:
            if not os.path.exists(self.path):  # else the rename succeeded, but its reply was lost
                raise

    def _write(self, path: str, flags: int) -> None:
        """Overwrite the file with text of the same length. Closing it makes a network file system send the change."""
        descriptor = os.open(path, os.O_WRONLY | flags, 0o666)
        try:
            os.write(descriptor, self.text)
            if flags:  # after a power loss, others would have to wait STALE_S for a claim that names no worker
                os.fsync(descriptor)
        finally:
            os.close(descriptor)


@dataclass(slots=True)
class Observer:
    """Tells which workers are gone, by the changes of their counters on this process's own clock."""

    folder: str
    clock: Callable[[], float] = time.monotonic
    _seen: dict[str, tuple[bytes, float, int]] = field(default_factory=dict)

    def is_gone(self, name: str) -> bool:
        """Whether the worker has ended, is dead, or has not changed its counter for STALE_S ("": unknown worker)."""
        text = b""
        if name:
            try:
                who, text = read_worker(self.folder, name)
            except FileNotFoundError:
                return True
            if who is not None and who.is_dead:
                return True
        now = self.clock()
        before, since, moves = self._seen.get(name, (None, now, 0))
        if before != text:
            self._seen[name] = text, now, moves + (before is not None)
            return False
        return now - since >= STALE_S

    def is_known_alive(self, name: str) -> bool:
        """Whether the worker's counter has changed since this observer first read it."""
        return name in self._seen and self._seen[name][2] > 0


class Claims:
    """Claims parts of a job for a ``worker``: "begin", "lane-<i>" or "finish". Claim files are in ``directory``."""

    def __init__(self, directory: str, worker: Worker, observer: Observer) -> None:
        self._directory, self._worker, self._observer = directory, worker, observer

    @property
    def worker(self) -> str:
        """The name of the worker that claims."""
        return self._worker.name

    @property
    def may_be_lost(self) -> bool:
        """Whether others may have considered the worker gone, and claimed its lanes."""
        return self._worker.was_paused

    @property
    def observer(self) -> Observer:
        """The observer that decides which workers are gone."""
        return self._observer

    def within(self, directory: str) -> Claims:
        """Claims of the same worker in another directory."""
        return Claims(directory, self._worker, self._observer)

    def take(self, what: str, picture: Listing) -> bool:
        """Claim ``what`` unless another worker that is not known to be gone holds it; return whether that worked."""
        highest = picture.claims.get(what, 0)
        held_by = self.holder(what, highest) if highest else ""
        if highest and held_by != self.worker and not self._observer.is_gone(held_by):
            return False
        return self._create(what, highest + 1)

    def _create(self, what: str, number: int) -> bool:
        """Create a claim: a hard link to the worker's file, or a copy of it on disks without links."""
        path = self._path(what, number)
        try:
            os.link(self._worker.path, path)
        except FileExistsError:
            with suppress(FileNotFoundError):
                return os.path.samefile(self._worker.path, path)  # the link was created, but its reply was lost
            return False
        except OSError as error:
            if error.errno in GONE and not os.path.exists(self._worker.path):
                self._worker.make_file()  # others have removed it while this process was paused
                return False
            if error.errno not in NO_LINKS:
                raise
            return self._write(path)
        return True

    def _write(self, path: str) -> bool:
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
        except FileExistsError:
            return False
        try:
            os.write(descriptor, self._worker.text)
        finally:
            os.close(descriptor)
        return True

    def holder(self, what: str, number: int) -> str:
        """The name of the worker that holds the claim; "" if the claim does not name one yet."""
        return holder(self._path(what, number))

    def is_mine(self, what: str, number: int) -> bool:
        """Whether claim ``number`` is still the newest one."""
        return not os.path.exists(self._path(what, number + 1))

    def _path(self, what: str, number: int) -> str:
        return claim_path(self._directory, what, number)


def claim_path(directory: str, what: str, number: int) -> str:
    """The path of a claim."""
    return os.path.join(directory, f"{what}.claim-{number}")


def holder(claim: str) -> str:
    """The name of the worker in the file ``claim``; "" if there is none."""
    try:
        found = json.loads(_text_of(claim)).get("name")
    except (ValueError, AttributeError, RecursionError):
        return ""
    return found if isinstance(found, str) and re.fullmatch(NAME, found) else ""


def claimed_by(directory: str, what: str, number: int) -> ProcessInfo | None:
    """The process that made a claim, dead or alive; None if unknown."""
    return _parse_process(_text_of(claim_path(directory, what, number)))


def writes_no_more(directory: str, what: str, number: int) -> bool:
    """Whether the process that made a claim is dead, and none of its writes can overtake those of this process.

    Another mount of a network file system has a cache of its own, which may send pages long after their writer's death.
    """
    who = _parse_process(text := _text_of(claim_path(directory, what, number)))
    return who is not None and who.is_dead and json.loads(text).get("mount") == os.stat(directory).st_dev


def _text_of(claim: str) -> bytes:
    with suppress(OSError), open(claim, "rb") as file:
        return file.read(_MOST_BYTES)
    return b""
