"""Measure how much resident memory some work adds to the process, by the high-water mark that Linux keeps."""

from __future__ import annotations

from pathlib import Path

_STATUS, _CLEAR = Path("/proc/self/status"), Path("/proc/self/clear_refs")


class PeakMemory:
    """Measures the peak memory since its creation, on Linux only.

    It resets the high-water mark first. ``getrusage`` cannot do that, and would hide an increase below an older peak.
    """

    def __init__(self) -> None:
        try:
            _CLEAR.write_text("5")  # proc(5): resets the mark, VmHWM, to the memory that is resident now
            self._before = _status_bytes("VmRSS")
        except OSError:
            self._before = None

    def increase_bytes(self) -> int | None:
        """Return the peak resident memory since creation, minus that at creation; None if it cannot be measured."""
        if self._before is None or (peak := _status_bytes("VmHWM")) is None:
            return None
        return max(0, peak - self._before)  # Linux counts resident pages only roughly


def _status_bytes(field: str) -> int | None:
    """Return a field of /proc/self/status, converted from KiB to bytes; None if the system does not report it."""
    fields = dict(line.split(":", 1) for line in _STATUS.read_text().splitlines())
    return int(fields[field].split()[0]) << 10 if field in fields else None
