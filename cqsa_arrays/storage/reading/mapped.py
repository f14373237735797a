"""Read a file through windows of a memory map.

Touching a mapped page of a file that was truncated, or of a failing disk, ends the process with SIGBUS. So no code of
this process touches one: the system copies from the window (``process_vm_readv``), and returns an error instead.
"""

from __future__ import annotations

import mmap
import os
from contextlib import suppress

import numpy as np

from ...scoring.ranges import Range
from ...system.platforms import host
from ..base.rawfile import RawFile


def read_mapped(file: RawFile, array: np.ndarray, position: int, window_bytes: int) -> None:
    """Do what ``file.read_into`` does, mapping at most ``window_bytes`` at a time. Needs ``host.can_copy_from_map``.

    In a map of the whole file, one fault could make 2 MiB resident, and page tables would grow with the file.
    """
    address = array.ctypes.data
    end = position + array.nbytes
    page_start = position - position % mmap.PAGESIZE
    step_bytes = max(1, window_bytes // mmap.PAGESIZE) * mmap.PAGESIZE
    windows = (pages & Range(position, end) for pages in Range(page_start, end).split(step_bytes))
    is_copied = all(
        host.copy_from_map(file.descriptor, window.start, len(window), address + window.start - position)
        for window in windows
    )
    with suppress(OSError):
        # A copy from a truncated file can succeed, because the rest of its last page reads as zeros. So check the size,
        # which changes before the pages do.
        if is_copied and os.fstat(file.descriptor).st_size >= end:
            file.count_read(array.nbytes)
            return
    file.read_into(array, position)  # an ordinary read raises an error that names the cause
