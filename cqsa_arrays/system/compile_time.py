"""The time that this process has spent on compiling and loading code. Estimates of the time left leave it out."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

_total_s = 0.0


def compile_time_s() -> float:
    """Return the seconds spent so far in blocks of ``compiling`` that have ended."""
    return _total_s


@contextmanager
def compiling() -> Iterator[None]:
    """Count the time of this block. Blocks that are nested, or that overlap in several threads, count once."""
    global _total_s
    total_before_s = _total_s
    began = time.monotonic()
    try:
        yield
    finally:
        _total_s = max(_total_s, total_before_s + time.monotonic() - began)
