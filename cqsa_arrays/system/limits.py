"""What this process may use of memory and processors: limits of the machine, a container or batch job, and ulimit."""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path, PurePosixPath

from .workers import stack_bytes

PROCESS = Path("/proc/self")
MOUNTS = Path("/sys/fs/cgroup")

# Files that hold a limit. Above memory.high the system slows a group down so much that a job would never end.
_LIMITS_V2, _LIMITS_V1 = ("memory.max", "memory.high"), ("memory.limit_in_bytes",)
# Files that hold a quota of processor time and its period, in version 2 and 1.
_QUOTAS = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))
# Line of version 1's memory.stat: includes the limits of parent groups that a container does not see.
_HIERARCHICAL = "hierarchical_memory_limit"


@dataclass(frozen=True, slots=True)
class Hierarchy:
    """A tree of control groups. ``root`` is the group that is mounted at ``mount``, ``own`` the group of this process.

    Both are paths from the top of the tree. If a container has no namespace of its own, ``own`` begins with ``root``.
    """

    mount: Path
    root: PurePosixPath
    own: PurePosixPath
    files: tuple[str, ...]

    @property
    def folders(self) -> Iterator[Path]:
        """The groups that limit this process, as far as they are visible: its own and all its parents."""
        inside = self.own.relative_to(self.root) if self.own.is_relative_to(self.root) else self.own.relative_to("/")
        if ".." not in inside.parts:  # leads to groups that this container does not see
            for group in (inside, *inside.parents):
                yield self.mount / group
        yield self.mount

    @property
    def limit_bytes(self) -> int | None:
        """The smallest limit; None if there is none."""
        found = [_number("".join(_lines(folder / name))) for folder in self.folders for name in self.files]
        for folder in self.folders:
            lines = [line.partition(" ") for line in _lines(folder / "memory.stat")]
            found += [_number(value) for name, _, value in lines if name == _HIERARCHICAL]
        return min((limit for limit in found if limit), default=None)


def machine_bytes() -> int:
    """Memory of the machine, or the limit of the container, batch job or service in which this process runs."""
    return _limited_bytes(PROCESS, MOUNTS)


@lru_cache(maxsize=4)
def _limited_bytes(process: Path, mounts: Path) -> int:
    """Cached, because it takes half a millisecond. These limits are set before a process starts."""
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([total, *(limit for each in hierarchies("memory") if (limit := each.limit_bytes))])


def processors() -> int:
    """Processors that this process may use: those it is allowed, or the quota of its container, rounded up."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(allowed, _quota(PROCESS, MOUNTS) or allowed)


@lru_cache(maxsize=4)
def _quota(process: Path, mounts: Path) -> int | None:
    """The smallest quota of processor time, in processors; None if there is none."""
    folders = {mounts / "cpu", *(folder for each in hierarchies("cpu") for folder in each.folders)}
    texts = [
        " ".join(line for name in names for line in _lines(folder / name)) for folder in folders for names in _QUOTAS
    ]
    found = []
    for text in texts:  # such as "250000 100000" for 2.5 processors
        numbers = [int(word) for word in text.split() if word.isdigit()]
        if len(numbers) == 2 and numbers[1]:
            found.append(-(-numbers[0] // numbers[1]))
    return max(1, min(found)) if found else None


def own_limits() -> dict[str, int]:
    """The limits of this process (``ulimit -v`` and ``-d``), by the field of /proc/self/status that each applies to."""
    if sys.platform != "linux":  # elsewhere they are not enforced, or usage is not reported
        return {}
    size, data = resource.getrlimit(resource.RLIMIT_AS)[0], resource.getrlimit(resource.RLIMIT_DATA)[0]
    if size == data == resource.RLIM_INFINITY:
        return {}
    return {field: limit for field, limit in (("VmSize", size), ("VmData", data)) if limit != resource.RLIM_INFINITY}


def room_bytes() -> int | None:
    """Memory that this process can still allocate under its own limits; None if it has none.

    Rounded down to sixteenths of a limit: the size of libraries varies, but the same call must give the same plan.
    """
    if not (limits := own_limits()):
        return None
    used = dict(line.partition(":")[::2] for line in _lines(PROCESS / "status"))
    left = []
    for field, limit in limits.items():
        step = max(1, limit // 16)
        kilobytes = used.get(field, "0 kB").split()[0]
        left.append(max(0, limit - (int(kilobytes) << 10)) // step * step)
    return min(left, default=None)


def has_room_for_compiler() -> bool:
    """Whether the limits of this process leave ample memory and stack for compiled code that it can also do without."""
    room = room_bytes()
    return machine_bytes() >= 512 << 20 and (room is None or room >= 768 << 20) and stack_bytes() >= 1 << 20


def hierarchies(controller: str) -> Iterator[Hierarchy]:
    """Yield the trees of control groups, of version 1, 2 or both, that may limit this process's "memory" or "cpu"."""
    mounts = _mounts(controller)
    for line in _lines(PROCESS / "cgroup"):
        number, _, rest = line.partition(":")
        controllers, _, own = rest.partition(":")
        files: tuple[str, ...]
        if number == "0" and not controllers:
            usual, kind, files = (MOUNTS, MOUNTS / "unified"), "cgroup2", _LIMITS_V2
        elif controller in controllers.split(","):
            usual, kind, files = (MOUNTS / controller, MOUNTS / controllers), controller, _LIMITS_V1
        else:
            continue
        for mount, root in {**dict.fromkeys(usual, PurePosixPath("/")), **mounts.get(kind, {})}.items():
            yield Hierarchy(mount, root, PurePosixPath("/" + own.lstrip("/")), files)


def _mounts(controller: str) -> dict[str, dict[Path, PurePosixPath]]:
    """Mount points of version 2 ("cgroup2") and of version 1's ``controller``, with the group mounted there."""
    found: dict[str, dict[Path, PurePosixPath]] = {}
    for line in _lines(PROCESS / "mountinfo"):
        left, _, right = line.partition(" - ")
        fields, described = left.split(), right.split()
        if len(fields) < 5 or len(described) < 3:
            continue
        if described[0] == "cgroup2":
            kind = "cgroup2"
        elif described[0] == "cgroup" and controller in described[2].split(","):
            kind = controller
        else:
            continue
        found.setdefault(kind, {})[Path(_unescaped(fields[4]))] = PurePosixPath(_unescaped(fields[3]))
    return found


def _unescaped(path: str) -> str:
    """Decode a path of mountinfo, in which spaces are octal escapes."""
    return path.replace("\\040", " ")


def _lines(path: Path) -> list[str]:
    with suppress(OSError):
        return path.read_text(errors="surrogateescape").splitlines()
    return []


def _number(text: str) -> int | None:
    """Parse a limit; None for "max" and for a missing file."""
    return int(text) if text.strip().isdigit() else None
