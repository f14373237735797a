"""Use the journals of the lanes to verify the whole pages of the output, and to compose its border pages.

A border page is one that no single write has covered. Its bytes are in the journals until the job is finished.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing

import numpy as np

from ...scoring.ranges import Range
from ...storage import RawFile
from ...system.arithmetic import ceil_div, round_up
from ...system.errors import START_OVER, StorageError
from ...system.workers import Workers
from .journal import PAGE, Entry, JournalExtent, read_entries
from .record_file import damaged

WINDOW_BYTES = 512 << 10
# Reading this many bytes between two border pages is cheaper than another window.
_MAX_GAP_BYTES = 64 << 10
# A thread checks at most this many consecutive entries as one item of work.
_RUN_ENTRIES = 1024
# Bytes that a thread checks at once, in the memory that the plan has for its writes.
_CHECK_BYTES = 512 << 10
# Columns of the table of entries.
_POSITION = Entry._fields.index("position")
_STOP = Entry._fields.index("stop")


class CommittedOutput:
    """The committed parts of some journals, for an output whose elements lie in the bytes of ``place``.

    ``path_of(attempt)`` returns the path of a journal. ``size_bytes`` is the number of output bytes that the journals
    cover. Raises StorageError if a journal differs from what was committed, or refers to bytes outside ``place``.
    """

    def __init__(self, extents: Iterable[JournalExtent], path_of: Callable[[str], str], place: Range) -> None:
        self.size_bytes = 0
        self._paths: list[str] = []
        # Flat arrays, because there may be millions of entries.
        page_entries = array("q")
        vector_entries = array("q")
        for journal_number, extent in enumerate(extents):
            path = path_of(extent.attempt)
            self._paths.append(path)
            for entry in read_entries(path, extent):
                if entry.position < place.start or entry.stop > place.stop or not 0 < entry.size_bytes <= entry.stride:
                    raise damaged(path, f"it has an invalid entry that ends at byte {entry.stop} of the output")
                # An entry either holds vectors of border pages, or has none and stands for one run of whole pages.
                self.size_bytes += entry.size_bytes * max(1, entry.vectors)
                if entry.vectors:
                    vector_entries.extend((*entry, journal_number))
                else:
                    page_entries.extend((entry.position, entry.size_bytes, entry.checksum))
        # A row for each run of whole pages: position, size in bytes, checksum.
        self.page_runs = np.array(page_entries, np.int64).reshape(-1, 3)
        # A row for each entry with vectors: the fields of ``Entry``, then the number of its journal. The rows are
        # sorted by position. The table is column-major, because each search would otherwise copy a column.
        table = np.array(vector_entries, np.int64).reshape(-1, len(Entry._fields) + 1)
        self._vector_entries = np.asfortranarray(table[np.argsort(table[:, _POSITION], kind="stable")])
        # ``_entries_within`` looks back this far for entries that begin before its range.
        self._longest_entry_bytes = int((table[:, _STOP] - table[:, _POSITION]).max(initial=0))

    def check(self, output: RawFile, threads: int, check_stop: Callable[[], None]) -> None:
        """Raise StorageError if a whole page of the output differs from what was committed."""

        def check_run(run: Range) -> None:
            for position, size_bytes, checksum in self.page_runs[order[run.slice]].tolist():
                check_stop()
                if output.checksum(position, size_bytes, piece_bytes=_CHECK_BYTES) != checksum:
                    raise StorageError(
                        f"{output.label}: bytes {position} to {position + size_bytes - 1} differ from what was"
                        " committed: the file is damaged. ", START_OVER,
                    )  # fmt: skip

        # Each thread reads one long run of the file at a time, so that the system reads ahead.
        order = np.argsort(self.page_runs[:, 0])
        with closing(Workers(threads, "check")) as workers:
            run_entries = min(_RUN_ENTRIES, len(order) // threads + 1)
            workers.run(Range(0, len(order)).split(run_entries), check_run)

    def compose(self, output: RawFile, end: int, check_stop: Callable[[], None]) -> None:
        """Compose the border pages from the journals, and write them whole; the file has ``end`` bytes."""
        for pages in self._windows():
            check_stop()
            window = np.empty(min(pages.stop, end) - pages.start, np.uint8)
            output.read_into(window, pages.start)
            touched = self.apply_to(pages.start, window)
            # Write each run of touched pages. The flags change where a run starts and where it stops.
            bounded = np.concatenate(([False], touched, [False]))
            edges = bounded[1:] != bounded[:-1]
            for first, last in (np.flatnonzero(edges) * PAGE).reshape(-1, 2).tolist():
                output.write_from(window[first:last], pages.start + first)

    def apply_to(self, start: int, window: np.ndarray) -> np.ndarray:
        """Copy the journals' bytes into ``window``, which is the output from byte ``start`` on.

        Returns a flag for each page of the window: whether an entry reaches into it.
        """
        touched = np.zeros(ceil_div(len(window), PAGE), bool)
        entries = self._entries_within(start, start + len(window))
        # Vectors are copied whole, so the window needs a margin for those that cross one of its ends.
        margin = max((entry.size_bytes for entry, _ in entries), default=0)
        padded = np.empty(len(window) + 2 * margin, np.uint8)
        padded[margin : margin + len(window)] = window
        entries_by_journal: defaultdict[int, list[Entry]] = defaultdict(list)
        for entry, journal_number in entries:
            entries_by_journal[journal_number].append(entry)
        # One journal is open at a time: a window may have entries of more lanes than a process may have open files.
        for journal_number, journal_entries in entries_by_journal.items():
            with closing(RawFile(self._paths[journal_number], "journal")) as journal:
                for entry in journal_entries:
                    shift = entry.position - start  # where the entry's first vector is in the window; may be negative
                    # The vectors from ``first`` up to ``last``, exclusive, overlap the window.
                    first = max(0, (-shift - entry.size_bytes) // entry.stride + 1)
                    last = min(entry.vectors, -((shift - len(window)) // entry.stride))
                    if first >= last:  # the window lies between two vectors
                        continue
                    vectors = np.empty((last - first, entry.size_bytes), np.uint8)
                    journal.read_into(vectors, entry.offset + first * entry.size_bytes)
                    offset = margin + shift + first * entry.stride
                    target = np.ndarray(vectors.shape, np.uint8, padded, offset, strides=(entry.stride, 1))
                    target[:] = vectors
                    first_page = max(0, shift) // PAGE
                    stop_page = -((start - entry.stop) // PAGE)  # rounded up
                    touched[first_page:stop_page] = True
        window[:] = padded[margin : margin + len(window)]
        return touched

    def _entries_within(self, start: int, stop: int) -> list[tuple[Entry, int]]:
        """The entries with vectors that reach into these bytes of the output, each with the number of its journal."""
        low, high = self._vector_entries[:, _POSITION].searchsorted((start - self._longest_entry_bytes, stop))
        candidates = self._vector_entries[low:high]
        return [(Entry(*row[:-1]), row[-1]) for row in candidates[candidates[:, _STOP] > start].tolist()]

    def _windows(self) -> Iterator[Range]:
        """Yield ranges of whole pages, of at most ``WINDOW_BYTES``, that hold all bytes of the journals."""
        # The bounds of all entries, rounded outward to pages. Starts and stops are each sorted.
        starts = self._vector_entries[:, _POSITION] // PAGE * PAGE
        stops = round_up(np.sort(self._vector_entries[:, _STOP]), PAGE)
        # Entries are joined into runs, which end only at large gaps.
        gaps = np.flatnonzero(starts[1:] - stops[:-1] > _MAX_GAP_BYTES)
        run_starts = np.r_[starts[:1], starts[gaps + 1]]
        run_stops = np.r_[stops[gaps], stops[-1:]]
        for start, stop in zip(run_starts, run_stops, strict=True):
            yield from Range(int(start), int(stop)).split(WINDOW_BYTES)
