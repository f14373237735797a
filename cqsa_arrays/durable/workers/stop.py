"""Ask a run to stop after its next commit."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import FrameType

from ...system.errors import JobStopped, StopReason

# The clock lags by up to a tick, which is 16 ms on Windows before Python 3.13. A limit rather ends that much early.
_TICK_S = time.get_clock_info("monotonic").resolution


class Stop:
    """A request to stop a run at the next commit, made by a thread or signal handler, or by a time limit.

    The limit of ``max_time_s`` seconds counts from ``began`` (``time.monotonic()``), by default from now. It includes
    the time before the first part of the work, except while it is ``paused``. Unless the limit is 0, a run computes at
    least one part, so that a job resumed repeatedly with a very short limit still finishes. ``signals`` maps signal
    numbers to reasons to stop.
    """

    def __init__(
        self, max_time_s: float | None = None, began: float | None = None, signals: Mapping[int, str] | None = None
    ) -> None:
        self.max_time_s = max_time_s
        self.signals = signals or {}
        self._reason: str | None = None
        self._deadline: float | None = None
        if max_time_s is not None:
            start = time.monotonic() if began is None else began
            self._deadline = start + max_time_s - _TICK_S
        # Whether the run has computed a part, after which the time limit applies. A limit of 0 applies at once.
        self.worked = max_time_s == 0

    def ask(self, reason: str) -> None:
        """Ask the run to stop for ``reason``; the first reason counts."""
        self._reason = self._reason or reason

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Do not count the time of this block against the limit. The blocks of several threads may overlap."""
        if self._deadline is None:
            yield
            return
        left_s = self._deadline - time.monotonic()
        yield
        self._deadline = max(self._deadline, time.monotonic() + left_s)

    def reason_within(self, ahead_s: float) -> str | None:
        """The reason to stop now if the next part takes ``ahead_s`` seconds; None to continue."""
        if self._reason is None and self._deadline is not None and self.worked:
            return StopReason.TIME_LIMIT if time.monotonic() + ahead_s >= self._deadline else None
        return self._reason

    def check(self) -> None:
        """Raise JobStopped if asked to stop; ignores the time limit. For work that is not committed, such as checks."""
        if self._reason is not None:
            raise JobStopped(self._reason)


@contextmanager
def stopped_by(signals: Mapping[int, str], stop: Stop) -> Iterator[None]:
    """Let each of ``signals`` ask ``stop`` to stop, with its reason. Restore the previous handlers at the end.

    After the first signal, Ctrl-C does what it did before, so that a user can end the run at once. The others may be
    repeated: a scheduler and a batch script can both send one, and the last commit must not be cut short.

    Ignored signals stay ignored. Does nothing outside the main thread, where Python does not allow signal handlers.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    previous_handlers = {number: signal.getsignal(number) for number in signals if is_main_thread}

    def ask(number: int, frame: FrameType | None) -> None:
        stop.ask(signals[number])
        if signal.SIGINT in previous_handlers:
            signal.signal(signal.SIGINT, previous_handlers[signal.SIGINT])

    for number, handler in previous_handlers.items():
        if handler is not signal.SIG_IGN:
            signal.signal(number, ask)
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
