"""The command's process: its signals, its memory limits, its garbage collector, and closed or full streams."""

from __future__ import annotations

import atexit
import errno
import gc
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, TextIO

from ..system.errors import JobStopped, StopReason
from ..system.platforms import host

# The signals that stop a job, with their reasons, which decide the exit code. A second Ctrl-C ends a job at once.
REASONS: dict[int, StopReason] = {
    signal.SIGINT: StopReason.INTERRUPTED,
    **dict.fromkeys(host.ENDING_SIGNALS, StopReason.TERMINATED),
}
# ulimit -d counts the whole stack that a thread reserves, by default 8 MiB. Our threads use 0.1 MiB of it.
STACK_BYTES = 1 << 20
# Memory that Python and the libraries of a job reserve. With less, each would fail to load with its own message.
LIBRARIES_BYTES = 96 << 20
# ulimit -v also counts their code. If addresses run out during an import, even the error may not be reported.
LIBRARIES_ADDRESS_BYTES = 108 << 20
# Messages of errors that mean refused memory but are not MemoryError, as from loading libraries.
REFUSALS = ("failed to map segment", "cannot allocate memory")
# The collector waits for this many new objects while the command imports, which makes about 150,000.
IMPORT_THRESHOLD = 1_000_000


class Termination:
    """Makes signals such as SIGTERM raise SystemExit with ``code``, so that unfinished files are removed.

    A library may swallow the exception, in a callback or while it is imported. ``reason`` stays set, so that a job can
    check it before it starts. A signal that arrives while the command is already ending does not interrupt that.

    A scheduler's warning of its time limit counts as SIGTERM, unless the process ignores or handles that signal.
    """

    def __init__(self, code: int) -> None:
        self._code = code
        self.reason: str | None = None
        for number in host.ENDING_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP
                signal.signal(number, self._handle)
        for number in host.WARNING_SIGNALS:
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, _raise_sigterm)
                # SIGXCPU comes again every second, and Python removes its handlers before it has finished exiting.
                atexit.register(signal.signal, number, signal.SIG_IGN)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self.reason = REASONS[number]
        if not _is_ending():
            raise SystemExit(self._code)


def _raise_sigterm(number: int, frame: FrameType | None) -> None:
    """Pass a signal on to the current handler of SIGTERM. While a job runs, that handler commits first."""
    signal.raise_signal(signal.SIGTERM)


def _is_ending() -> bool:
    """Whether this thread is cleaning up after an earlier signal, or reporting that its job has stopped."""
    error = sys.exception()
    while error is not None:
        if isinstance(error, (SystemExit, JobStopped)):
            return True
        error = error.__context__
    return False


def limit_reservations() -> None:
    """Limit the memory that threads and OpenBLAS reserve. Raises MemoryError if the libraries of a job would not fit.

    OpenBLAS, which NumPy loads, reserves 40 MiB for every processor. Jobs do not use it: they have their own kernels.
    If NumPy is already loaded, another program has called the command in its own process, and nothing is changed.
    """
    if "numpy" not in sys.modules:
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
        threading.stack_size(STACK_BYTES)
        host.private_pages(LIBRARIES_BYTES).close()
        host.try_addresses(LIBRARIES_ADDRESS_BYTES)


@contextmanager
def sparing_collector() -> Iterator[Callable[[], None]]:
    """Keep the garbage collector from searching the modules, while they are imported and when the process exits.

    Call the yielded function after the imports: a job's garbage may hold large arrays, and must not wait.
    Python does not finalize the cycles among frozen objects, so the command must close every file that it writes.
    """
    usual_threshold, *_ = gc.get_threshold()

    def resume_collecting() -> None:
        gc.freeze()
        gc.set_threshold(usual_threshold)

    gc.set_threshold(IMPORT_THRESHOLD)
    try:
        yield resume_collecting
    finally:
        gc.freeze()


def memory_was_refused(error: BaseException | None) -> bool:
    """Return whether ``error`` or one of its causes means that the system refused memory.

    >>> memory_was_refused(MemoryError()), memory_was_refused(ImportError("x.so: failed to map segment"))
    (True, True)
    """
    while error is not None:
        if isinstance(error, MemoryError) or getattr(error, "errno", None) == errno.ENOMEM:
            return True
        if any(text in str(error).lower() for text in REFUSALS):
            return True
        error = error.__cause__ or error.__context__
    return False


def refusal_message(error: BaseException) -> str:
    """Return a message about refused memory: what was asked for, if that is known, and what to do."""
    details = " ".join(str(error).split()) if isinstance(error, MemoryError) else ""
    return f"{details or 'the system refused memory'}. Raise the memory limit of this process, or lower --memory."


def replace_closed_streams() -> None:
    """Open the null device for each standard stream that is closed, as daemons and some schedulers leave them.

    Otherwise the next file that is opened would get the descriptor of that stream, and libraries would print into it.
    """
    for name in ("stdin", "stdout", "stderr"):  # in this order: open() takes the lowest free descriptor
        if getattr(sys, name) is None:
            mode = "r" if name == "stdin" else "w"
            null = open(os.devnull, mode, encoding="utf-8", errors="backslashreplace")  # noqa: SIM115 - never closed
            setattr(sys, name, null)


def flush_streams() -> None:
    """Flush standard output and error, and discard what cannot be written.

    Otherwise Python would try again when it exits, and replace our exit code.
    """
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            with suppress(OSError):  # a stream without a file descriptor
                null = os.open(os.devnull, os.O_WRONLY)
                os.dup2(null, stream.fileno())
                os.close(null)


class PipedOutput:
    """The text ``stream``, which raises BrokenPipeError once its reader has ended. Windows reports EINVAL instead."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with _as_broken_pipe():
            return self._stream.write(text)

    def flush(self) -> None:
        with _as_broken_pipe():
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def _as_broken_pipe() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno == errno.EINVAL:
            raise BrokenPipeError(errno.EPIPE, "the reader has ended") from error
        raise
