"""Progress of a run, counted in visible (query, key) pairs."""

from __future__ import annotations

import sys
import threading
import time
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Protocol

from ..system.forks import LazyModule
from ..system.platforms import host
from ..system.units import format_seconds

if TYPE_CHECKING:
    import tqdm
else:
    tqdm = LazyModule("tqdm")

LINE_S = 60.0
"""Seconds between two progress lines if standard error is not a terminal."""


class Progress(Protocol):
    """Receives the progress of a run. Several threads may call it."""

    def advance(self, pairs: int) -> None:
        """Add ``pairs`` visible (query, key) pairs to those that are done."""

    def close(self) -> None:
        """End the display: the run has finished or failed."""


class Silent:
    """Shows no progress."""

    def advance(self, pairs: int) -> None:
        pass

    def close(self) -> None:
        pass


def in_notebook() -> bool:
    """Whether this runs in a Jupyter kernel, whose front end shows standard error although it is not a terminal."""
    ipython = sys.modules.get("IPython")
    shell = getattr(ipython, "get_ipython", lambda: None)()
    return hasattr(shell, "kernel")


@lru_cache(maxsize=1)
def _bar_class() -> Any:
    """A subclass of tqdm with its own lock, renewed after a fork: another thread may have held it at that moment."""

    class Bar(tqdm.tqdm):
        """``tqdm`` with a separate lock."""

    def renew_lock() -> None:
        Bar.set_lock(threading.RLock())

    renew_lock()
    host.at_fork(after_in_child=renew_lock)
    return Bar


class ProgressBar:
    """A progress bar on standard error, with rate and time left. The ``pairs`` are ``flops`` of the ``unit`` in all.

    If standard error is neither a terminal nor a notebook, a line is printed from time to time instead. Notebooks show
    the same text bar: widgets would need another package, and are not made for updates from worker threads.
    """

    def __init__(self, pairs: int, flops: int, done_pairs: int = 0, what: str = "attend", unit: str = "FLOP") -> None:
        self._lock, self._done_pairs = threading.Lock(), done_pairs
        self._flops_per_pair = flops / max(1, pairs)
        form = "{l_bar}{bar}| {n_fmt}/{total_fmt}{unit} [{elapsed}<{remaining}, {rate_fmt}]"
        self._bar = _bar_class()(
            total=flops, initial=int(done_pairs * self._flops_per_pair), desc=what, unit=unit, unit_scale=True,
            # With None, tqdm asks standard error whether it is a terminal. Daemons have no standard error to ask.
            disable=True if sys.stderr is None else False if in_notebook() else None, bar_format=form, smoothing=0.1,
        )  # fmt: skip
        self._lines = ProgressLines(what, flops, done_pairs * self._flops_per_pair, f"{unit}/s")

    def reach(self, done_pairs: int) -> None:
        """Advance to ``done_pairs`` in all, but never go back. For one thread."""
        self.advance(max(0, done_pairs - self._done_pairs))

    def advance(self, pairs: int) -> None:
        with self._lock:
            self._done_pairs += pairs
            self._bar.update(pairs * self._flops_per_pair)
            if self._bar.disable:
                self._lines.advance(pairs * self._flops_per_pair)

    def close(self) -> None:
        self._bar.close()


class ShareBar:
    """Like ``ProgressBar``, for work without a unit and for one thread. It is silent unless ``shown``."""

    def __init__(self, what: str, shown: bool) -> None:
        self._share, self._lines, self._bar = 0.0, ProgressLines(what, 1, 0, ""), None
        if shown and sys.stderr is not None:
            form = "{l_bar}{bar}| [{elapsed}<{remaining}]"
            self._bar = _bar_class()(total=10_000, desc=what, disable=False if in_notebook() else None, bar_format=form)

    def reach(self, share: float) -> None:
        """Report that ``share`` of the work, from 0 to 1, is done."""
        self.advance(share - self._share)

    def advance(self, share: float) -> None:
        """Add ``share`` to what is done."""
        if self._bar is not None and share > 0:
            self._share += share
            self._bar.update(round(min(1, self._share) * self._bar.total) - self._bar.n)
            if self._bar.disable:
                self._lines.advance(share)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()


class ProgressLines:
    """Progress for logs: a line on standard error at most every ``LINE_S`` seconds.

    A line has the percentage done, the rate in ``rate_unit`` and the time left. ``done`` is the amount that was done
    before this run.
    """

    def __init__(self, what: str, total: float, done: float, rate_unit: str) -> None:
        self._what, self._rate_unit = what, rate_unit
        self._total, self._done, self._before = max(1.0, total), done, done
        self._started = self._last = time.monotonic()

    def advance(self, amount: float) -> None:
        """Add ``amount`` to what is done, and print a line if it is time."""
        self._done += amount
        now = time.monotonic()
        if now - self._last >= LINE_S:
            self._last = now
            if sys.stderr is not None:
                with suppress(OSError):  # a closed log must not end the job
                    print(self._line(now - self._started), file=sys.stderr, flush=True)

    def _line(self, elapsed_s: float) -> str:
        rate = (self._done - self._before) / elapsed_s if elapsed_s else 0.0  # the clock of Windows is coarse
        left = f", {format_seconds(max(0.0, self._total - self._done) / rate)} left" if rate > 0 else ""
        speed = f", {rate / 1e9:.3g} G{self._rate_unit}" if self._rate_unit else ""
        return f"{self._what}: {self._done / self._total:.1%} done{speed}{left}"
