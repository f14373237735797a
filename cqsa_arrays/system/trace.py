"""Timelines of runs, in the format that https://ui.perfetto.dev and chrome://tracing open.

Like a logger, the recorder belongs to the process. Any module marks what it does with ``span``, which takes less than a
microsecond while nothing is recorded, and never changes a result.
"""

from __future__ import annotations

import json
import logging
import os
import re
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .atomic_files import write_atomically
from .platforms import host

logger = logging.getLogger("cqsa_arrays")
# A longer run keeps only this many of its last spans. They take about 70 MiB while they are written.
MAX_SPANS = 100_000
# Name, thread or track, and start and end in nanoseconds.
Span = tuple[str, int | str, int, int]
now = host.now_ns
_FILE_PREFIX = b'{"traceEvents"'
# The format is common to many profilers, but not the order of its fields.
_OWN_START = re.compile(rb'{"traceEvents": \[(\]|{"ph": "M", "name": "thread_name", "pid": \d+, "tid": 1, "args")')
_OWN_END = b'], "displayTimeUnit": "ms"}'


class Recorder:
    """The last spans of all threads."""

    def __init__(self) -> None:
        self.spans: deque[Span] = deque(maxlen=MAX_SPANS)
        self.threads: dict[int | str, str] = {}
        self.began = now()

    def add(self, name: str, start: int, end: int, track: str | None) -> None:
        """Record a span of this thread, or of a ``track`` that is not a thread, such as a GPU."""
        key = track or threading.get_ident()
        if key not in self.threads:
            self.threads[key] = track or threading.current_thread().name
        self.spans.append((name, key, start, end))


# Several calls may record at the same time. Readers iterate over a copy, so nobody needs a lock.
_recorders: set[Recorder] = set()
host.at_fork(after_in_child=_recorders.clear)


@contextmanager
def span(name: str) -> Iterator[None]:
    """Record how long the block takes."""
    start = now()
    try:
        yield
    finally:
        for recorder in _recorders.copy():
            recorder.add(name, start, now(), None)


def add_span(name: str, start: int, track: str, end: int | None = None) -> None:
    """Record what ``track``, such as a GPU, has done from ``start`` until ``end`` or now. Times are from ``now``."""
    for recorder in _recorders.copy():
        recorder.add(name, start, end or now(), track)


def is_recording() -> bool:
    """Whether spans are recorded."""
    return bool(_recorders)


@contextmanager
def recorded(path: str | os.PathLike[str] | None) -> Iterator[None]:
    """Write a timeline of the block to ``path``, also if it ends with an error; without a path, do nothing.

    If the file cannot be written, a warning is logged: the result of the block is worth more.
    """
    if path is None:
        yield
        return
    recorder = Recorder()
    _recorders.add(recorder)
    try:
        yield
    finally:
        _recorders.discard(recorder)
        try:
            write_atomically(Path(path), json.dumps(_timeline(recorder)).encode())
        except OSError as error:
            logger.warning("the timeline cannot be written to %s: %s", os.fspath(path), error.strerror)


def is_timeline(path: str | os.PathLike[str]) -> bool:
    """Return whether ``path`` begins like a timeline of any program."""
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return file.read(len(_FILE_PREFIX)) == _FILE_PREFIX


def is_own_timeline(path: str | os.PathLike[str]) -> bool:
    """Return whether ``recorded`` has written the file ``path``."""
    with open(path, "rb") as file:
        if not _OWN_START.match(file.read(128)):
            return False
        file.seek(max(os.path.getsize(path) - len(_OWN_END), 0))
        return file.read() == _OWN_END


def _timeline(recorder: Recorder) -> dict[str, object]:
    """Return the spans as "Trace Event Format": times in microseconds, and a name for each thread."""
    spans = list(recorder.spans)
    threads = dict(recorder.threads)
    process = os.getpid()
    thread_ids = {thread: index for index, thread in enumerate(threads, 1)}
    names = [
        {"ph": "M", "name": "thread_name", "pid": process, "tid": thread_ids[thread], "args": {"name": name}}
        for thread, name in threads.items()
    ]
    events = [
        {
            "ph": "X", "name": name, "pid": process, "tid": thread_ids[thread], "ts": (begin - recorder.began) / 1000,
            "dur": (end - begin) / 1000,
        }
        for name, thread, begin, end in spans
    ]  # fmt: skip
    return {"traceEvents": [*names, *events], "displayTimeUnit": "ms"}
