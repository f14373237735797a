"""What Linux lets this process use of memory and processors: limits of a container or batch job, and ulimit."""

from __future__ import annotations

import os
import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import product
from pathlib import Path, PurePosixPath

from ..arithmetic import ceil_div

PROCESS = Path("/proc/self")
MOUNTS = Path("/sys/fs/cgroup")

# Files that hold a limit, in version 2 and 1. Above memory.high a group is slowed so much that a job would never end.
_LIMITS = ("memory.max", "memory.high", "memory.limit_in_bytes")
# Files that hold a quota of processor time and its period, in version 2 and 1.
_QUOTAS = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))
# Line of version 1's memory.stat: includes the limits of parent groups that a container does not see.
_HIERARCHICAL = "hierarchical_memory_limit"


def memory_bytes() -> int:
    """Memory of the machine, or the limit of the container, batch job or service in which this process runs."""
    return _limited_bytes(PROCESS, MOUNTS)


@lru_cache(maxsize=4)
def _limited_bytes(process: Path, mounts: Path) -> int:
    """Cached, because it takes half a millisecond. These limits are set before a process starts."""
    texts = []
    for folder in _control_groups("memory"):
        texts += ["".join(_lines(folder / name)) for name in _LIMITS]
        texts += [line.removeprefix(_HIERARCHICAL) for line in _lines(folder / "memory.stat")]
    limits = [int(text) for text in texts if text.strip().isdigit()]  # not "max", nor a missing file
    return min([os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *filter(None, limits)])


def available_bytes() -> int:
    """Memory that the machine has free or can reclaim, such as the page cache; 0 if the system does not say."""
    sizes = dict(line.split()[:2] for line in _lines(PROCESS.parent / "meminfo"))
    return int(sizes.get("MemAvailable:", 0)) << 10


def processors() -> int:
    """Processors that this process may use: those it is allowed, or the quota of its container, rounded up."""
    try:
        allowed = len(os.sched_getaffinity(0))
    except (AttributeError, OSError):  # a sandbox
        allowed = os.cpu_count() or 1
    return min(allowed, _quota(PROCESS, MOUNTS) or allowed)


@lru_cache(maxsize=4)
def _quota(process: Path, mounts: Path) -> int | None:
    """The smallest quota of processor time, in processors; None if there is none."""
    quotas = []
    for folder, names in product({mounts / "cpu", *_control_groups("cpu")}, _QUOTAS):
        text = " ".join(line for name in names for line in _lines(folder / name))  # "250000 100000": 2.5 processors
        numbers = [int(word) for word in text.split() if word.isdigit()]
        if len(numbers) == 2 and numbers[1]:
            quota, period = numbers
            quotas.append(ceil_div(quota, period))
    return max(1, min(quotas)) if quotas else None


def own_limits() -> dict[str, int]:
    """The limits of this process (``ulimit -v`` and ``-d``), by the field of /proc/self/status that each applies to."""
    size = resource.getrlimit(resource.RLIMIT_AS)[0]
    data = resource.getrlimit(resource.RLIMIT_DATA)[0]
    return {field: limit for field, limit in (("VmSize", size), ("VmData", data)) if limit != resource.RLIM_INFINITY}


def own_usage() -> dict[str, int]:
    """The bytes that count towards each of ``own_limits``."""
    return {field: status_bytes(field) or 0 for field in own_limits()}


def status_bytes(field: str) -> int | None:
    """Return a field of /proc/self/status, converted from KiB to bytes; None if the system does not report it."""
    for line in _lines(PROCESS / "status"):
        name, _, size = line.partition(":")
        if name == field:
            return int(size.split()[0]) << 10
    return None


def mount_point(escaped: str) -> str:
    """Decode a path in the system's tables of mounts, in which spaces and backslashes are octal escapes."""
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), escaped)


def _control_groups(controller: str) -> Iterator[Path]:
    """Yield the visible groups of version 1 and 2 that limit this process's "memory" or "cpu": its own, and parents."""
    for line in _lines(PROCESS / "cgroup"):
        hierarchy, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        # Map each mount point to the group that is mounted there: the usual places, and those in mountinfo.
        if hierarchy == "0" and not controllers:  # version 2
            mounts = dict.fromkeys((MOUNTS, MOUNTS / "unified"), "/") | _mounts("cgroup2", "")
        elif controller in controllers.split(","):
            mounts = dict.fromkeys((MOUNTS / controller, MOUNTS / controllers), "/") | _mounts("cgroup", controller)
        else:
            continue
        process_group = PurePosixPath("/" + path.lstrip("/"))
        for mount, root in mounts.items():
            # If a container has no namespace of its own, the path begins with the group that is mounted.
            inside = process_group.relative_to(root if process_group.is_relative_to(root) else "/")
            if ".." not in inside.parts:  # leads to groups that this container does not see
                yield from (mount / group for group in (inside, *inside.parents))
            yield mount


def _mounts(kind: str, controller: str) -> dict[Path, str]:
    """The mount points of file systems of this ``kind``, with the ``controller`` if any, and the group of each."""
    mounts = {}
    for line in _lines(PROCESS / "mountinfo"):
        mount_text, _, system_text = line.partition(" - ")
        mount_fields = mount_text.split()
        system_fields = system_text.split()
        if len(mount_fields) < 5 or len(system_fields) < 3:
            continue
        root, point = mount_fields[3:5]
        system_kind, _, options = system_fields[:3]
        if system_kind == kind and (not controller or controller in options.split(",")):
            mounts[Path(mount_point(point))] = mount_point(root)
    return mounts


def _lines(path: Path) -> list[str]:
    with suppress(OSError):
        return os.fsdecode(path.read_bytes()).splitlines()
    return []
