"""Signals that end a command. The first one makes a job commit its progress and stop; a second one ends it at once."""

from __future__ import annotations

import signal
from types import FrameType

# Reasons to stop a job. They are printed, and decide the exit code.
INTERRUPTED_BY, TERMINATED_BY = "interrupted", "terminated"
REASONS: dict[int, str] = {signal.SIGINT: INTERRUPTED_BY, signal.SIGTERM: TERMINATED_BY, signal.SIGHUP: TERMINATED_BY}


class Termination:
    """Makes SIGTERM and SIGHUP raise SystemExit with ``code``, so that unfinished files are removed.

    A library may swallow the exception, in a callback or while it is imported. ``reason`` stays set, so that a job can
    check it before it starts.
    """

    def __init__(self, code: int) -> None:
        self._code = code
        self.reason: str | None = None
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP
                signal.signal(number, self._handle)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self.reason = REASONS[number]
        raise SystemExit(self._code)
