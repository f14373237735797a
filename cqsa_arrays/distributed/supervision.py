"""Follow a job from the caller's process: show its progress, and decide whether tasks of dead workers are replaced."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass

from ..calls.resumable.control import status
from ..engine import ProgressBar
from ..system.errors import CqsaError

# How often the progress bar reads the job's records.
LOOK_S = 3.0


@dataclass(frozen=True, slots=True)
class TaskHistory:
    """The workers that have died with a task and its predecessors, since the job had committed ``done_pairs``."""

    deaths: int
    done_pairs: int


class Supervisor:
    """Watches the job that writes ``out``. A task may lose ``retries`` workers while the job commits nothing."""

    def __init__(self, out: str, retries: int) -> None:
        self._out, self.retries = out, retries or 0
        self._bar: ProgressBar | None = None
        self._shown_pairs, self._looked = 0, 0.0

    def new_history(self) -> TaskHistory:
        """Return the history of a task that starts now."""
        return TaskHistory(0, self._done_pairs())

    def after_deaths(self, history: TaskHistory, deaths: int) -> TaskHistory | None:
        """Return the history of the successor of a task that the cluster has given up; None if there is to be none."""
        if self.retries and (done_pairs := self._done_pairs()) > history.done_pairs:
            return TaskHistory(0, done_pairs)
        deaths += history.deaths
        return TaskHistory(deaths, history.done_pairs) if deaths <= self.retries else None

    def show_progress(self) -> None:
        """Open a progress bar, which ``look`` advances."""
        now = status(self._out)
        self._bar, self._shown_pairs = ProgressBar(now.pairs, now.flops, now.done_pairs), now.done_pairs

    def look(self) -> None:
        """Show what has been committed since the last look. May be called at any rate."""
        if time.monotonic() - self._looked >= LOOK_S:
            self._advance()

    def close(self) -> None:
        if self._bar is not None:
            self._advance()
            self._bar.close()

    def _advance(self) -> None:
        if self._bar is not None:
            new_pairs = max(0, self._done_pairs() - self._shown_pairs)
            self._bar.advance(new_pairs)
            self._shown_pairs, self._looked = self._shown_pairs + new_pairs, time.monotonic()

    def _done_pairs(self) -> int:
        with suppress(CqsaError):  # the job has not begun, or changes while it is read
            return status(self._out).done_pairs
        return 0
