"""The device memory that scores read: slots for the numbers of each launch, and tables that all launches share."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import cupy
import numpy as np

from ...scoring.expressions.long_tables import has_long_tables
from ...scoring.expressions.tree import PADDING
from ...scoring.ranges import Range
from ...scoring.scores.score import Score
from ...system.gpu_capture import refuse_in_capture
from . import recording
from .score import code_of, table_shape
from .uploads import set_and_wait

# The last entry of a table is repeated up to the length of the longest, by copies of at most this many entries.
_TAIL_ENTRIES = 1 << 13


class DeviceTables:
    """The tables of ``score`` in the flat device ``array``. Unless it ``is_loaded``, the first launch uploads them."""

    def __init__(self, score: Score, array: Any, *, is_loaded: bool = False) -> None:
        self._score = score
        self._array = array
        self._is_loaded = is_loaded
        self._copied: cupy.cuda.Event | None = None
        self._sources: list[np.ndarray] = []  # they must live until their copies are done
        self._ready_streams: set[int] = set()

    def on_current_stream(self) -> Any:
        """Return the array (tables, length). Work that the current stream gets from now on may read it."""
        stream = cupy.cuda.get_current_stream()
        if not self._is_loaded:
            self._upload(stream)
            self._is_loaded = True
        elif self._copied is not None and stream.ptr not in self._ready_streams:
            stream.wait_event(self._copied)
        self._ready_streams.add(stream.ptr)
        return self._array.reshape(table_shape(self._score))

    def _upload(self, stream: cupy.cuda.Stream) -> None:
        if has_long_tables(self._score.formula):  # a queued copy would keep them alive after the call
            refuse_in_capture("uploads the tables of its score")
            recording.give_up()
            upload_and_wait(self._score, self._array)
            return
        for target, source in _copies(self._score, self._array):
            self._sources.append(source)
            recording.upload(target.data.ptr, source)
        self._copied = cupy.cuda.Event(disable_timing=True)
        self._copied.record(stream)


def upload_and_wait(score: Score, array: Any) -> None:
    """Copy the tables of ``score`` to the flat device ``array``. Any stream may then read them."""
    for target, source in _copies(score, array):
        set_and_wait(target, source)


def _copies(score: Score, array: Any) -> Iterator[tuple[Any, np.ndarray]]:
    """Yield the parts of ``array`` with their contents. The tables are not copied on the host."""
    _, length = table_shape(score)
    for number, table in enumerate(code_of(score).by_token):
        row = array[number * length : (number + 1) * length]
        numbers = table.padded(array.dtype.name)[PADDING:-PADDING]
        yield row[: len(table)], numbers
        tail = np.full(min(length - len(table), _TAIL_ENTRIES), numbers[-1])
        for entries in Range(len(table), length).split(_TAIL_ENTRIES):
            yield row[entries.slice], tail[: len(entries)]


class ScoreMemory(NamedTuple):
    """Launches take the ``slots`` in turn, for the result of ``numbers_of``. ``tables`` is None without any."""

    slots: deque[Any]
    tables: DeviceTables | None = None

    @classmethod
    def of(cls, score: Score, arrays: Sequence[Any], slot_count: int) -> ScoreMemory:
        """Divide the flat array of ``NumberLayout.size(slot_count)`` elements in ``arrays``, if there is one."""
        if not len(arrays):
            return cls(deque())
        [array] = arrays
        table_count, length = table_shape(score)
        tables_start = array.size - table_count * length
        slots = deque(array[:tables_start].reshape(slot_count, tables_start // slot_count))
        return cls(slots, DeviceTables(score, array[tables_start:]) if table_count else None)
