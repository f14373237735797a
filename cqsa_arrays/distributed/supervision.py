"""Follow a job from the caller's process: show its progress, and decide whether tasks of dead workers are replaced."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass

from ..calls.resumable.control import status
from ..engine.progress import ProgressBar, is_bar_due
from ..system.errors import CqsaError

# How often the progress bar reads the job's records.
POLL_S = 3.0


@dataclass(frozen=True, slots=True)
class TaskHistory:
    """How many workers have died with a task or those it replaces, since the job had committed ``done_pairs``."""

    deaths: int
    done_pairs: int


class Supervisor:
    """Watches the job that writes ``out``. A task may lose ``retries`` workers while the job commits nothing."""

    def __init__(self, out: str, retries: int) -> None:
        self._out = out
        self.retries = retries or 0
        self._progress: bool | None = False
        self._began = time.monotonic()
        self._bar: ProgressBar | None = None
        self._updated_at = 0.0
        self._pairs_at_start: int | None = None  # None once the workers have committed more

    def new_history(self) -> TaskHistory:
        """Return the history of a task that starts now."""
        return TaskHistory(0, self._done_pairs())

    def after_deaths(self, history: TaskHistory, deaths: int) -> TaskHistory | None:
        """Decide whether to replace a task that the cluster has given up after ``deaths`` more workers died.

        Return the history of its successor, or None to give up. If the job has committed work, the count starts again.
        """
        if self.retries:
            done_pairs = self._done_pairs()
            if done_pairs > history.done_pairs:
                return TaskHistory(0, done_pairs)
        deaths += history.deaths
        return TaskHistory(deaths, history.done_pairs) if deaths <= self.retries else None

    def show_progress(self, progress: bool | None = True) -> None:
        """Open a progress bar when the call's ``progress`` asks for it. ``poll`` advances it."""
        self._progress = progress
        self._open_bar_if_due()

    def _open_bar_if_due(self) -> None:
        if not is_bar_due(self._progress, self._began):
            return
        with suppress(CqsaError):  # the job changes while it is read; the next poll tries again
            now = status(self._out)
            self._bar = ProgressBar(now.pairs, now.flops, now.done_pairs)
            self._pairs_at_start = now.done_pairs

    def poll(self) -> None:
        """Show what has been committed. May be called at any rate."""
        if self._bar is None:
            self._open_bar_if_due()
        if self._bar is None or time.monotonic() - self._updated_at < POLL_S:
            return
        done_pairs = self._done_pairs()
        if self._pairs_at_start is not None and done_pairs > self._pairs_at_start:
            self._bar.start_at(done_pairs)  # until their first commit, workers have also queued, started and compiled
            self._pairs_at_start = None
        self._bar.reach(done_pairs)
        self._updated_at = time.monotonic()

    def close(self) -> None:
        if self._bar is not None:
            self._bar.reach(self._done_pairs())
            self._bar.close()

    def _done_pairs(self) -> int:
        with suppress(CqsaError):  # the job has not begun, or changes while it is read
            return status(self._out).done_pairs
        return 0
