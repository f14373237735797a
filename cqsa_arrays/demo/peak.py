"""Measure how much resident memory some work adds to the process, by the high-water mark that Linux keeps."""

from __future__ import annotations

from ..system.platforms import host


class PeakMemory:
    """Measures the peak memory since its creation, on Linux only.

    It resets the high-water mark first. ``getrusage`` cannot do that, and would hide an increase below an older peak.
    """

    def __init__(self) -> None:
        self._before = host.reset_peak_memory()

    def increase_bytes(self) -> int | None:
        """Return the peak resident memory since creation, minus that at creation; None if it cannot be measured."""
        if self._before is None:
            return None
        peak = host.peak_memory_bytes()
        if peak is None:
            return None
        return max(0, peak - self._before)  # Linux counts resident pages only roughly
