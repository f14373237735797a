"""Token sources for arrays in memory and memory maps."""

from __future__ import annotations

import mmap
import os
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import round_up
from ...system.caches import lazy_attribute
from ...system.disks import absolute_path
from ...system.maps import advise
from ..base.dtypes import SLICE_BYTES, block_rows, check_widening, copy_elements, dtype_name
from ..base.layout import Layout
from ..base.overlap import share_elements
from ..base.strides import compact_slices
from ..sources.source import COPIED, USED_IN_PLACE, MemorySource, PlainRuns, Source, TokenSource

WINDOW_BYTES = 2 << 20
"""Pages are released in units of this size. A page fault also maps the pages around it, up to a huge page if the page
cache uses them."""

ADVICE_BYTES = 128 << 10
"""Bytes per call of madvise for read-ahead. Linux reads at most one read-ahead window (128 KiB by default) per call."""

_KERNEL_DTYPES = frozenset(map(np.dtype, ("float32", "float64", "bool")))


class HostSource(MemorySource):
    """A TokenSource over a NumPy ``array`` in memory, in ``layout``. Only the blocks that are read are copied."""

    copied_from: Sequence[np.ndarray] = ()  # the caller's arrays, if ``array`` is a copy of them
    column_unit = 1

    def __init__(self, array: np.ndarray, layout: Layout, label: str) -> None:
        view = layout.logical(array)
        self.array = view
        self.layout = layout
        self.shape = view.shape
        self.dtype = view.dtype
        self._label = label
        self.vectors_together = view.strides[3] == view.itemsize or self.shape[3] == 1
        self.in_place = self.vectors_together and self.dtype in _KERNEL_DTYPES and view.flags.aligned

    @lazy_attribute
    def description(self) -> str:
        return f"{self._label}, in memory, {USED_IN_PLACE if self.in_place else COPIED}"

    @lazy_attribute
    def content_key(self) -> Hashable | None:
        return self.array.ctypes.data, self.array.strides, self.shape, self.dtype, self.token_major

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self._label)
        block = self.array[batch.slice, heads.slice, tokens.slice]
        if _has_fortran_order(block):  # each head would take a pass over the memory of all, unless that stays cached
            for rows in Range(0, len(tokens)).split(block_rows(block[:, :, 0].nbytes)):
                copy_elements(out[:, :, rows.slice], block[:, :, rows.slice])
        else:
            copy_elements(out, block)
        self.bytes_read += block.nbytes

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        block = self.array[batch.slice, heads.slice, tokens.slice, columns.slice]
        self.bytes_read += block.nbytes
        return block

    def plain_runs(self, batch: Range, heads: Range, tokens: Range) -> PlainRuns | None:
        """See ``PlainRuns``."""
        block = self.array[batch.slice, heads.slice, tokens.slice]
        first_run = block[0].swapaxes(0, 1) if self.token_major else block[0, 0]
        if not first_run.flags.c_contiguous:
            return None
        return PlainRuns(-1, block.ctypes.data, block.strides[:2], self._count_read)

    def _count_read(self, size_bytes: int) -> None:
        self.bytes_read += size_bytes

    def overlaps(self, array: np.ndarray) -> bool:
        owned = self.array, *self.copied_from
        return isinstance(array, np.ndarray) and any(share_elements(own, array) for own in owned)


def _has_fortran_order(block: np.ndarray) -> bool:
    """Whether the heads or batch entries of a block lie between its tokens, and these between its coordinates."""
    _, _, token_stride, column_stride = map(abs, block.strides)
    return block.size > 0 and block.itemsize < token_stride < column_stride


class MappedInput(Source):
    """An ``array`` that is any view of the np.memmap ``owner``. Subclasses read its tokens or its boxes.

    Elements are copied out of the map in slices of about 1 MiB, and the pages of each slice are released afterwards, so
    that the map can be much larger than memory. Pages of a copy-on-write map (mode "c") are kept: they may hold changes
    that are stored nowhere else. If the file is truncated while it is mapped, the system ends the process.
    A short call reads the map in place instead.
    """

    def __init__(self, array: np.ndarray, label: str, owner: np.memmap) -> None:
        self.array = array
        self.dtype = array.dtype
        self._owner = owner
        self.is_shared: bool = owner.mode != "c"
        kept = "" if self.is_shared else ", copy-on-write: its pages stay in memory"
        self.description = f"{label}, memory map, copied block by block{kept}"
        self.identity = _map_identity(array, owner)
        self.is_writable = owner.mode in ("r+", "w+")

    @lazy_attribute
    def _pages(self) -> MappedPages:
        return MappedPages(self._owner)

    def overlaps(self, array: np.ndarray) -> bool:
        return isinstance(array, np.ndarray) and share_elements(self.array, array)

    def _copy(self, view: np.ndarray, out: np.ndarray) -> None:
        """Copy a ``view`` of the array to ``out``."""
        for where in compact_slices(view.shape, view.strides, view.itemsize):
            elements = view[where]
            copy_elements(out[where], elements)
            if self.is_shared:
                self._pages.release(elements)
            self.bytes_read += elements.nbytes

    def _prefetch(self, view: np.ndarray) -> Iterator[None]:
        for where in compact_slices(view.shape, view.strides, view.itemsize):
            self._pages.prefetch(view[where])
            yield


class MemmapSource(MappedInput, TokenSource):
    """A TokenSource over ``array``, which is any view of the np.memmap ``owner``."""

    column_unit = 1

    def __init__(self, array: np.ndarray, layout: Layout, label: str, owner: np.memmap) -> None:
        super().__init__(array, label, owner)
        self.layout = layout
        self.shape = layout.logical_shape(array.shape)
        self.array = layout.logical(array)
        self._given = array
        self._label = label
        _, head_stride, token_stride, _ = map(abs, self.array.strides)
        heads_together = self.shape[1] if head_stride < token_stride else 1
        self.cell = 1, heads_together, 1, self.shape[3]
        # Bytes from one token to the next, but at least the size of the vectors read together for one token.
        self._row_bytes: int = max(token_stride, heads_together * self.shape[3] * self.dtype.itemsize)

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """Bytes of the map that are in memory while one slice is copied: the slice and a window on either side."""
        return min(self.shape[2], block_rows(self._row_bytes)) * self._row_bytes + 2 * WINDOW_BYTES

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self._label)
        self._copy(self.array[batch.slice, heads.slice, tokens.slice], out)

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        view = self.array[batch.slice, heads.slice, tokens.slice, columns.slice]
        block = np.empty(view.shape, view.dtype)
        self._copy(view, block)
        return block

    def column_staging_bytes(self, columns: int) -> int:
        return SLICE_BYTES + 2 * WINDOW_BYTES

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        return self._prefetch(self.array[batch.slice, heads.slice, tokens.slice])

    def suits_kernels(self, compute_dtype: np.dtype) -> bool:
        """Whether a kernel for ``compute_dtype`` can read the map as it is."""
        array = self.array
        return self.dtype == compute_dtype and array.strides[3] == array.itemsize and array.flags.aligned

    def unmarked_array(self, tokens: int) -> np.ndarray:
        """Return the first ``tokens`` in its layout, as a view that counts as memory. It must suit the kernels."""
        key = (slice(None),) * self.layout.name.index("n") + (slice(tokens),)
        return np.asarray(self._given[key].data)

    @property
    def map_bytes(self) -> int:
        """The size of the whole map, of which its array may be a small part."""
        return self._owner.nbytes + 2 * mmap.ALLOCATIONGRANULARITY

    def resident_bytes(self, tokens: Range) -> int:
        """Return the most bytes of the map that are in memory once these ``tokens`` are read in place."""
        batch, heads, _, _ = self.shape
        runs = batch * heads
        run_bytes = len(tokens) * self._row_bytes
        batch_stride, head_stride, _, _ = map(abs, self.array.strides)
        span_bytes = (batch - 1) * batch_stride + (heads - 1) * head_stride + run_bytes
        return min(runs * (run_bytes + 2 * WINDOW_BYTES), span_bytes + 2 * WINDOW_BYTES, self.map_bytes)

    def release(self, tokens: Range) -> None:
        """Unmap the pages of these ``tokens``, unless they may hold changes that are stored nowhere else."""
        if self.is_shared:
            self._pages.release(self.array[:, :, tokens.slice])


class MappedPages:
    """The pages of the np.memmap ``owner``. The methods take views of it."""

    def __init__(self, owner: np.memmap) -> None:
        assert isinstance(owner.base, mmap.mmap)
        self._map: mmap.mmap = owner.base
        self._address: int = np.frombuffer(self._map, np.uint8).ctypes.data

    def release(self, array: np.ndarray) -> None:
        """Unmap the pages of ``array``. If the map is shared, the page cache keeps the contents, also changed ones."""
        pages = self._pages_of(array, WINDOW_BYTES)
        advise(self._map, "MADV_DONTNEED", pages.start, len(pages))

    def prefetch(self, array: np.ndarray) -> None:
        """Have the system read the pages of ``array``."""
        for pages in self._pages_of(array, mmap.PAGESIZE).split(ADVICE_BYTES):
            advise(self._map, "MADV_WILLNEED", pages.start, len(pages))

    def _pages_of(self, array: np.ndarray, unit: int) -> Range:
        """The bytes of the map that hold ``array``, with addresses rounded outward to multiples of ``unit``."""
        low, high = np.lib.array_utils.byte_bounds(array)
        first = low // unit * unit
        past = round_up(high, unit)
        return Range(first - self._address, past - self._address) & Range(0, len(self._map))


def base_memmap(array: np.ndarray) -> np.memmap | None:
    """The np.memmap that ``array`` is a view of, or None.

    >>> base_memmap(np.zeros(3)) is None
    True
    """
    base: object = array
    while isinstance(base, np.ndarray):
        if isinstance(base, np.memmap) and isinstance(base.base, mmap.mmap):
            return base
        base = base.base
    return None


def memory_owner(array: np.ndarray) -> object:
    """Return what holds the memory of ``array``: an array, an np.memmap, an mmap, or an object of another library.

    >>> x = np.zeros(3)
    >>> memory_owner(np.lib.stride_tricks.sliding_window_view(np.frombuffer(x.data), 2)) is x
    True
    """
    owner: Any = array
    while True:
        base = owner.obj if isinstance(owner, memoryview) else getattr(owner, "base", None)
        if base is None or (isinstance(owner, np.memmap) and isinstance(base, mmap.mmap)):
            return owner
        owner = base


def is_mapped(array: np.ndarray) -> bool:
    """Whether ``array`` is known to be a view of a memory map."""
    return array.base is not None and isinstance(memory_owner(array), (np.memmap, mmap.mmap))


def _map_identity(array: np.ndarray, owner: np.memmap) -> dict[str, object]:
    identity: dict[str, object] = {"shape": list(array.shape), "dtype": dtype_name(array.dtype)}
    if owner.filename is None:
        return identity
    try:
        status = os.stat(owner.filename)
    except OSError:  # the file was removed after it was mapped, as temporary files are
        return identity
    return identity | {
        "path": absolute_path(owner.filename),
        "size": status.st_size,
        "mtime_ns": status.st_mtime_ns,
        "offset": owner.offset + array.ctypes.data - owner.ctypes.data,
        "strides": list(array.strides),
    }
