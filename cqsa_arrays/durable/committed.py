"""The output according to the journals of its lanes: verify whole pages, and compose those on borders."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..storage import RawFile
from ..system.errors import START_OVER, StorageError
from ..system.workers import Workers
from .journal import PAGE, Entry, Extent, read_entries
from .record_file import damaged

WINDOW_BYTES = 1 << 20
# Entries for border pages span less than a page on either side. Longer entries hold strided vectors.
_SHORT = 2 * PAGE
# Reading this many bytes between two border pages is cheaper than another window.
_MAX_GAP_BYTES = 64 << 10
_RUN_ENTRIES = 1024
# Bytes that a thread checks at once, in the memory that the plan has for its writes.
_CHECK_BYTES = 512 << 10


class _StoredBytes(NamedTuple):
    """A journal entry that contains output bytes, from ``position`` to ``stop`` of the output."""

    position: int
    stop: int
    size_bytes: int
    stride: int
    repeats: int
    file: int
    offset: int


class CommittedOutput:
    """The committed parts of some journals, for an output whose elements lie in the bytes of ``place``.

    ``path_of(attempt)`` returns the path of a journal. ``size_bytes`` is the number of output bytes that the journals
    cover. Raises StorageError if a journal differs from what was committed, or refers to bytes outside ``place``.
    """

    def __init__(self, extents: Iterable[Extent], path_of: Callable[[str], str], place: Range) -> None:
        self.size_bytes = 0
        self._paths: list[str] = []
        whole, stored = array("q"), array("q")  # flat arrays: there may be millions of entries
        for number, extent in enumerate(extents):
            self._paths.append(path_of(extent.attempt))
            for entry in read_entries(self._paths[-1], extent):
                last = entry.position + entry.stride * max(0, entry.count - 1) + entry.size_bytes
                if (
                    not entry.size_bytes
                    or not place.start <= entry.position <= last <= place.stop
                    or (entry.count > 1 and entry.stride < entry.size_bytes)
                ):
                    raise damaged(self._paths[-1], f"it has an invalid entry that ends at byte {last} of the output")
                self.size_bytes += entry.size_bytes * max(1, entry.count)
                if entry.count:
                    stored.extend(_stored_bytes(entry, last, number))
                else:
                    whole.extend((entry.position, entry.size_bytes, entry.checksum))
        self.whole = np.array(whole, np.int64).reshape(-1, 3)
        table = np.array(stored, np.int64).reshape(-1, len(_StoredBytes._fields))
        table = table[np.argsort(table[:, 0], kind="stable")]
        lengths = table[:, 1] - table[:, 0]
        short = lengths <= _SHORT
        # By columns, or each search would copy the positions.
        self._short, self._long, self._longest = (
            np.asfortranarray(table[short]),
            np.asfortranarray(table[~short]),
            int(lengths.max(initial=0)),
        )

    def check(self, output: RawFile, threads: int, check_stop: Callable[[], None]) -> None:
        """Raise StorageError if a whole page of the output differs from what was committed."""

        def check(run: Range) -> None:
            for position, size_bytes, checksum in self.whole[order[run.slice]].tolist():
                check_stop()
                if output.checksum(position, size_bytes, piece_bytes=_CHECK_BYTES) != checksum:
                    raise StorageError(
                        f"{output.label}: bytes {position} to {position + size_bytes - 1} differ from what was"
                        " committed: the file is damaged. ", START_OVER,
                    )  # fmt: skip

        # Each thread reads one long run of the file at a time, so that the system reads ahead.
        order = np.argsort(self.whole[:, 0])
        with closing(Workers(threads, "check")) as workers:
            workers.run(Range(0, len(order)).split(min(_RUN_ENTRIES, len(order) // threads + 1)), check)

    def compose(self, output: RawFile, end: int, check_stop: Callable[[], None]) -> None:
        """Compose the pages on borders from the journals, and write them whole; the file has ``end`` bytes."""
        for pages in self._windows():
            check_stop()
            window = np.empty(min(pages.stop, end) - pages.start, np.uint8)
            output.read_into(window, pages.start)
            touched = self.apply_to(pages.start, window)
            for first, last in _runs(touched):
                output.write_from(window[first * PAGE : last * PAGE], pages.start + first * PAGE)

    def apply_to(self, start: int, window: np.ndarray) -> np.ndarray:
        """Copy the journals' bytes into ``window``, which is the output from byte ``start`` on.

        Returns a flag for each page of the window: whether any of its bytes were copied.
        """
        touched = np.zeros(-(-len(window) // PAGE), bool)
        found = np.concatenate(
            [
                table[slice(*np.searchsorted(table[:, 0], (start - most, start + len(window))))]
                for table, most in ((self._short, _SHORT), (self._long, self._longest))
            ]
        )
        found = found[found[:, 1] > start]
        with ExitStack() as stack:
            files: dict[int, RawFile] = {}
            for stored in map(_StoredBytes._make, found.tolist()):
                if stored.file not in files:
                    files[stored.file] = stack.enter_context(closing(RawFile(self._paths[stored.file], "journal")))
                _apply_entry(stored, files[stored.file], start, window, touched)
        return touched

    def _windows(self) -> Iterator[Range]:
        """Yield ranges of whole pages, of at most ``WINDOW_BYTES``, that hold all bytes of the journals."""
        spans = np.concatenate([self._short[:, :2], self._long[:, :2]])
        starts, stops = np.sort(spans[:, 0]) // PAGE * PAGE, -(-np.sort(spans[:, 1]) // PAGE) * PAGE
        gaps = np.flatnonzero(starts[1:] - stops[:-1] > _MAX_GAP_BYTES)
        for start, stop in zip(np.r_[starts[:1], starts[gaps + 1]], np.r_[stops[gaps], stops[-1:]], strict=True):
            yield from Range(int(start), int(stop)).split(WINDOW_BYTES)


def _stored_bytes(entry: Entry, stop: int, file: int) -> _StoredBytes:
    stride = entry.stride if entry.count > 1 else entry.size_bytes
    return _StoredBytes(entry.position, stop, entry.size_bytes, stride, entry.count, file, entry.offset)


def _apply_entry(stored: _StoredBytes, file: RawFile, start: int, window: np.ndarray, touched: np.ndarray) -> None:
    """Copy the vectors of one entry that overlap the window; the first and last may overlap it partly."""
    stop = start + len(window)
    if stored.repeats == 1:  # as at each border of a tile
        low, high = max(start, stored.position) - start, min(stop, stored.stop) - start
        file.read_into(window[low:high], stored.offset + start + low - stored.position)
        touched[low // PAGE : -(-high // PAGE)] = True
        return
    first = max(0, (start - stored.position - stored.size_bytes) // stored.stride + 1)
    last = min(stored.repeats, -(-(stop - stored.position) // stored.stride))
    if last <= first:
        return
    data = np.empty((last - first, stored.size_bytes), np.uint8)
    file.read_into(data, stored.offset + first * stored.size_bytes)
    begin = stored.position + first * stored.stride - start
    whole = np.arange(begin, begin + (last - first) * stored.stride, stored.stride)
    inside = (whole >= 0) & (whole + stored.size_bytes <= len(window))
    if inside.any():
        a, b = np.flatnonzero(inside)[[0, -1]]
        place = window[whole[a] : whole[b] + stored.size_bytes]
        strided = np.lib.stride_tricks.as_strided(place, (b - a + 1, stored.size_bytes), (stored.stride, 1))
        strided[:] = data[a : b + 1]
    for at, vector in zip(whole[~inside].tolist(), data[~inside], strict=True):
        low, high = max(0, at), min(len(window), at + stored.size_bytes)
        window[low:high] = vector[low - at : high - at]
    for at in whole.tolist():
        touched[max(0, at) // PAGE : -(-(at + stored.size_bytes) // PAGE)] = True


def _runs(touched: np.ndarray) -> list[tuple[int, int]]:
    """First and past-the-last page of each run of touched pages."""
    edges = np.flatnonzero(np.diff(np.concatenate([[0], touched.astype(np.int8), [0]])))
    return list(zip(edges[::2].tolist(), edges[1::2].tolist(), strict=True))
