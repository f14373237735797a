"""The output according to the journals of its lanes: verify whole pages, and compose those on borders."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from functools import cache

import numpy as np

from ..scoring.ranges import Range
from ..storage import RawFile
from ..system.errors import START_OVER, StorageError
from ..system.workers import Workers
from .journal import PAGE, Entry, Extent, read_entries
from .record_file import damaged

WINDOW_BYTES = 512 << 10
# Reading this many bytes between two border pages is cheaper than another window.
_MAX_GAP_BYTES = 64 << 10
_RUN_ENTRIES = 1024
# Bytes that a thread checks at once, in the memory that the plan has for its writes.
_CHECK_BYTES = 512 << 10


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
            self._paths.append(path := path_of(extent.attempt))
            for entry in read_entries(path, extent):
                if entry.position < place.start or entry.stop > place.stop or not 0 < entry.size_bytes <= entry.stride:
                    raise damaged(path, f"it has an invalid entry that ends at byte {entry.stop} of the output")
                self.size_bytes += entry.size_bytes * max(1, entry.vectors)
                if entry.vectors:
                    stored.extend((*entry, number))
                else:
                    whole.extend((entry.position, entry.size_bytes, entry.checksum))
        self.whole = np.array(whole, np.int64).reshape(-1, 3)
        # A row for each entry with vectors, and the number of its journal. By columns, or each search would copy one.
        table = np.array(stored, np.int64).reshape(-1, len(Entry._fields) + 1)
        self._stored = np.asfortranarray(table[np.argsort(table[:, 0], kind="stable")])
        self._longest = int((table[:, 1] - table[:, 0]).max(initial=0))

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
            edges = np.diff(self.apply_to(pages.start, window), prepend=False, append=False)
            for first, last in (np.flatnonzero(edges) * PAGE).reshape(-1, 2).tolist():
                output.write_from(window[first:last], pages.start + first)

    def apply_to(self, start: int, window: np.ndarray) -> np.ndarray:
        """Copy the journals' bytes into ``window``, which is the output from byte ``start`` on.

        Returns a flag for each page of the window: whether an entry reaches into it.
        """
        stop, touched = start + len(window), np.zeros(-(-len(window) // PAGE), bool)
        rows = self._stored[slice(*self._stored[:, 0].searchsorted((start - self._longest, stop)))]
        entries = [(Entry(*row[:-1]), row[-1]) for row in rows[rows[:, 1] > start].tolist()]
        margin = max((entry.size_bytes for entry, _ in entries), default=0)  # for vectors that cross an end
        padded = np.pad(window, margin)
        with ExitStack() as stack:
            journal = cache(lambda number: stack.enter_context(closing(RawFile(self._paths[number], "journal"))))
            for entry, number in entries:
                at, size_bytes, stride = entry.position - start, entry.size_bytes, entry.stride
                first = max(0, (-at - size_bytes) // stride + 1)
                last = min(entry.vectors, -((at - len(window)) // stride))
                if first < last:
                    vectors = np.empty((last - first, size_bytes), np.uint8)
                    journal(number).read_into(vectors, entry.offset + first * size_bytes)
                    np.ndarray(vectors.shape, np.uint8, padded, margin + at + first * stride, (stride, 1))[:] = vectors
                    touched[max(0, at) // PAGE : -((start - entry.stop) // PAGE)] = True
        window[:] = padded[margin : margin + len(window)]
        return touched

    def _windows(self) -> Iterator[Range]:
        """Yield ranges of whole pages, of at most ``WINDOW_BYTES``, that hold all bytes of the journals."""
        starts, stops = self._stored[:, 0] // PAGE * PAGE, -(-np.sort(self._stored[:, 1]) // PAGE) * PAGE
        gaps = np.flatnonzero(starts[1:] - stops[:-1] > _MAX_GAP_BYTES)
        for start, stop in zip(np.r_[starts[:1], starts[gaps + 1]], np.r_[stops[gaps], stops[-1:]], strict=True):
            yield from Range(int(start), int(stop)).split(WINDOW_BYTES)
