"""What this process may use of memory and processors: limits of the machine, a container or batch job, and ulimit."""

from __future__ import annotations

import os
import re

from .platforms import host
from .workers import stack_bytes

THREADS_VARIABLE = "OMP_NUM_THREADS"
# OpenMP allows a list, whose later numbers are for nested regions.
_THREAD_COUNTS = re.compile(r"\s*(\d{1,9})\s*(,\s*\d+\s*)*", re.ASCII)


def machine_bytes() -> int:
    """Memory of the machine, or the limit of the container, batch job or service in which this process runs."""
    return host.memory_bytes()


def available_bytes() -> int:
    """Memory that the machine has free or can reclaim, such as the page cache; 0 if the system does not say."""
    return host.available_bytes()


def processors() -> int:
    """Processors that this process may use: those it is allowed, or the quota of its container, rounded up."""
    return host.processors()


def thread_limit() -> int | None:
    """The threads that OMP_NUM_THREADS allows, as pools of workers set it; None if it is unset or invalid."""
    text = os.environ.get(THREADS_VARIABLE)
    match = _THREAD_COUNTS.fullmatch(text) if text else None
    if match is None:
        return None
    return int(match[1]) or None


def room_bytes() -> int | None:
    """Memory that this process can still allocate under its own limits; None if it has none.

    Rounded down to sixteenths of a limit: the size of libraries varies, but the same call must give the same plan.
    """
    limits = host.own_limits()
    if not limits:
        return None
    usage = host.own_usage()
    free_bytes = []
    for name, limit in limits.items():
        step = max(1, limit // 16)
        free_bytes.append(max(0, limit - usage[name]) // step * step)
    return min(free_bytes)


def has_room_for_compiler() -> bool:
    """Whether the limits of this process leave ample memory and stack for optional compiled code."""
    room = room_bytes()
    has_memory = machine_bytes() >= 512 << 20 and (room is None or room >= 768 << 20)
    return has_memory and stack_bytes() >= 1 << 20
