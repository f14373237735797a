"""Progress of a run, counted in visible (query, key) pairs."""

from __future__ import annotations

import os
import sys
import threading
import time
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Protocol, TextIO

from ..system.compile_time import compile_time_s
from ..system.lazy_loading import LazyModule
from ..system.platforms import host
from ..system.units import format_seconds

if TYPE_CHECKING:
    import tqdm
else:
    tqdm = LazyModule("tqdm")

LINE_S = 60.0
"""Seconds between two progress lines if standard error is not a terminal."""
DELAY_S = 5.0
"""Seconds that a call runs before it shows a bar, if its ``progress`` is None."""
# The values of TQDM_DISABLE that leave tqdm's bars on.
_NOT_DISABLED = ("", "0", "f", "false", "n", "no", "none", "off")


class Progress(Protocol):
    """Receives the progress of a run. Several threads may call it. ``progress_of_call`` chooses one."""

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


def is_watched() -> bool:
    """Whether standard error is a terminal or a notebook, and the user has not turned off tqdm's bars."""
    if sys.stderr is None or os.environ.get("TQDM_DISABLE", "").strip().lower() not in _NOT_DISABLED:
        return False
    return in_notebook() or _is_terminal(sys.stderr)


def _is_terminal(stream: TextIO) -> bool:
    with suppress(AttributeError, OSError, ValueError):  # a program has replaced the stream, or closed it
        return stream.isatty()
    return False


def is_bar_due(progress: bool | None, began: float) -> bool:
    """Whether a call with this ``progress`` shows a bar by now. It ``began`` at this ``time.monotonic()``."""
    return _delay_s(progress, began) == 0


def _delay_s(progress: bool | None, began: float) -> float | None:
    """Return how long a call with this ``progress`` still waits before it shows a bar; None if it shows none."""
    if progress is None and is_watched():
        return max(0.0, began + DELAY_S - time.monotonic())
    return 0.0 if progress else None


def progress_of_call(progress: bool | None, began: float, pairs: int, flops: int, done_pairs: int = 0) -> Progress:
    """Return the display of a run of ``pairs``, in a call with this ``progress`` that ``began`` at this time."""
    delay_s = _delay_s(progress, began)
    return Silent() if delay_s is None else ProgressBar(pairs, flops, done_pairs, delay_s=delay_s)


class _ProgressStream:
    """Passes progress on to ``stream``, and drops what cannot be written, as after the terminal has closed.

    Text that stayed in a buffer would fail again at the next ``print``, and make Python exit with 120. So this bypasses
    the buffer of Python's own stream. A program's stream must see the text, and gets it while its terminal is open.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        buffer = getattr(stream, "buffer", None) if stream is sys.__stderr__ else None
        self._raw = getattr(buffer, "raw", None)
        self._was_terminal = _is_terminal(stream)

    def write(self, text: str) -> None:
        with suppress(OSError, ValueError):
            if self._raw is not None:
                self._raw.write(text.encode(self._stream.encoding, "replace"))
            elif not self._was_terminal or _is_terminal(self._stream):
                self._stream.write(text)

    def flush(self) -> None:
        with suppress(AttributeError, OSError, ValueError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@lru_cache(maxsize=1)
def _bar_class() -> Any:
    """A subclass of tqdm with its own lock, renewed after a fork: another thread may have held it at that moment."""

    class Bar(tqdm.tqdm):
        """``tqdm`` with a separate lock. Its clock stands still while code is compiled."""

        monitor_interval = 0  # a short call needs no thread; each update looks at the clock instead

        def __init__(self, **settings: Any) -> None:
            # tqdm asks for the width of another stream than its default only with ``dynamic_ncols``.
            fits_terminal = "TQDM_NCOLS" not in os.environ
            stream = _ProgressStream(sys.stderr)
            super().__init__(file=stream, dynamic_ncols=fits_terminal, disable=_disable_bar(), miniters=0, **settings)
            self._compile_time_s = compile_time_s()

        def display(self, msg: str | None = None, pos: int | None = None) -> bool:
            with suppress(Exception):  # tqdm fails on some values of its own variables, such as TQDM_ASCII=1
                return super().display(msg, pos)
            return False

        def update(self, n: float | None = 1) -> bool | None:
            if not self.disable:
                total_s = compile_time_s()
                paused_s = min(total_s - self._compile_time_s, time.time() - self.last_print_t)
                self._compile_time_s = total_s
                self.start_t += paused_s
                self.last_print_t += paused_s
            return super().update(n)

    def renew_lock() -> None:
        Bar.set_lock(threading.RLock())

    renew_lock()
    host.at_fork(after_in_child=renew_lock)
    return Bar


def _disable_bar() -> bool | None:
    """Return tqdm's argument ``disable``. With None, tqdm shows a bar only if standard error is a terminal."""
    if sys.stderr is None:  # a daemon has no standard error that tqdm could ask
        return True
    return False if in_notebook() else None


class ProgressBar:
    """A progress bar on standard error, with rate and time left. All ``pairs`` together are ``flops`` of ``unit``.

    If standard error is neither a terminal nor a notebook, a line is printed from time to time instead. Notebooks show
    the same text bar: widgets would need another package, and are not made for updates from worker threads.
    """

    def __init__(
        self, pairs: int, flops: int, done_pairs: int = 0, what: str = "attend", unit: str = "FLOP", delay_s: float = 0
    ) -> None:
        self._lock = threading.Lock()
        self._done_pairs = done_pairs
        self._flops_per_pair = flops / max(1, pairs)
        self._bar = _bar_class()(
            total=flops,
            initial=int(done_pairs * self._flops_per_pair),
            desc=what,
            unit=unit,
            unit_scale=True,
            bar_format="{l_bar}{bar}| {n_fmt}/{total_fmt}{unit} [{elapsed}<{remaining}, {rate_fmt}]",
            smoothing=0.1,
            delay=delay_s,
        )
        self._lines = ProgressLines(what, flops, done_pairs * self._flops_per_pair, f"{unit}/s")

    def reach(self, done_pairs: int) -> None:
        """Advance to a total of ``done_pairs``, but never go back. Only one thread may call this."""
        self.advance(max(0, done_pairs - self._done_pairs))

    def start_at(self, done_pairs: int) -> None:
        """Like ``reach``, but leave these pairs and the time until now out of the rate."""
        self._done_pairs = done_pairs
        done = done_pairs * self._flops_per_pair
        self._lines.start_at(done)
        if not self._bar.disable:
            self._bar.reset()
            self._bar.n = self._bar.last_print_n = self._bar.initial = done
            self._bar.refresh()

    def advance(self, pairs: int) -> None:
        with self._lock:
            self._done_pairs += pairs
            self._bar.update(pairs * self._flops_per_pair)
            if self._bar.disable:
                self._lines.advance(pairs * self._flops_per_pair)

    def close(self) -> None:
        self._bar.close()


class ShareBar:
    """Like ``ProgressBar``, for work without a unit. ``shown`` is the ``progress`` of its call.

    The call ``began`` at that ``time.monotonic()``, by default now. Unless the bar ``stays``, it is erased at the end.
    It does not appear within ``min_delay_s``, nor after ``close``. Any thread may ``advance`` it.
    """

    STEPS = 10_000

    def __init__(
        self, what: str, shown: bool | None, *, began: float | None = None, stays: bool = True, min_delay_s: float = 0
    ) -> None:
        self._lock = threading.Lock()
        self._share = 0.0
        self._lines = ProgressLines(what, total=1, done=0, rate_unit="")
        self._bar: Any = None
        delay_s = _delay_s(shown, time.monotonic() if began is None else began)
        if sys.stderr is not None and delay_s is not None:
            self._bar = _bar_class()(
                total=self.STEPS,
                desc=what,
                leave=stays,
                delay=max(delay_s, min_delay_s),
                bar_format="{l_bar}{bar}| [{elapsed}<{remaining}]",
            )

    def reach(self, share: float) -> None:
        """Report that ``share`` of the work, from 0 to 1, is done."""
        self.advance(share - self._share)

    def advance(self, share: float) -> None:
        """Add ``share`` to what is done."""
        with self._lock:
            share = min(share, 1 - self._share)
            if share <= 0 or self._bar is None:
                return
            self._share += share
            if self._bar.disable:
                self._lines.advance(share)
            else:
                self._bar.update(round(self._share * self.STEPS) - self._bar.n)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()
            self._bar = None


class ProgressLines:
    """Progress for logs: a line on standard error at most every ``LINE_S`` seconds.

    A line has the percentage done, the rate in ``rate_unit`` and the time left. ``done`` is the amount that was done
    before this run. Time spent on compiling does not count.
    """

    def __init__(self, what: str, total: float, done: float, rate_unit: str) -> None:
        self._what = what
        self._rate_unit = rate_unit
        self._total = max(1.0, total)
        self.start_at(done)

    def start_at(self, done: float) -> None:
        """Measure the rate from now, when ``done`` is done."""
        self._done = self._done_before = done
        self._started = self._last = _working_time_s()

    def advance(self, amount: float) -> None:
        """Add ``amount`` to what is done, and print a line if it is time."""
        self._done += amount
        now = _working_time_s()
        if max(0.0, now - self._last) >= LINE_S:
            self._last = now
            if sys.stderr is not None:
                stream = _ProgressStream(sys.stderr)  # a closed log must not end the job
                stream.write(f"{self._line(now - self._started)}\n")
                stream.flush()

    def _line(self, elapsed_s: float) -> str:
        # The clock of Windows is coarse.
        rate = (self._done - self._done_before) / elapsed_s if elapsed_s > 0 else 0.0
        left = f", {format_seconds(max(0.0, self._total - self._done) / rate)} left" if rate > 0 else ""
        speed = f", {rate / 1e9:.3g} G{self._rate_unit}" if self._rate_unit else ""
        return f"{self._what}: {self._done / self._total:.1%} done{speed}{left}"


def _working_time_s() -> float:
    """Read a clock that leaves out the time of compiling. It steps back when a compilation ends."""
    return time.monotonic() - compile_time_s()
