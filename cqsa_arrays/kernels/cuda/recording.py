"""Puts work on the current stream, and records it if asked, so that it can be repeated with other arrays.

Choosing a kernel and packing its arguments takes longer than a small launch, and depends only on the shapes, strides
and alignment of the arrays. A ``Recording`` keeps the result, with each address as an offset into one of the arrays.
A CUDA graph would not serve: it is bound to the addresses with which it was captured.

Code that may be recorded must allocate with ``empty``, and use ``launch``, ``upload``, ``submit`` or ``apply`` for all
its work. That work may not depend on elements, and uploaded tables may not hold addresses. The address of an empty
view may lie outside its array, so kernels get 0 for it. ``tests/gpu/test_gpu_replayed_work.py`` finds work that a
replay would lose.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import cupy
import numpy as np

from ...system.addresses import address_range, ranges_overlap
from ...system.gpu_capture import is_rehearsal, refuse_in_capture
from .records import address_words
from .uploads import MAX_PAGEABLE_BYTES, copy_from_host, pooled_size, staging_bytes

# Launches may depend on the remainders of addresses by this number, and on nothing else of them.
ALIGNMENT_BYTES = 16
# Queues one piece of work for a list of arrays and their addresses: first the given ones, then the allocated ones.
_Work = Callable[[Sequence[Any], np.ndarray], None]
# Returns a further argument of a kernel that follows from the first, such as its tensor maps.
Derived = Callable[[np.ndarray], np.ndarray]


class _Place(NamedTuple):
    """An address, as an ``offset`` from the first element of the array with this ``number``."""

    number: int
    offset: int


@dataclass(slots=True, eq=False)
class Recording:
    """The work of a function of some arrays. Any thread may ``replay`` it.

    It refers to no device memory, unless it is the result of ``with_stored_uploads``.
    """

    layouts: list[tuple[object, ...]]
    # An address within overlapping arrays may belong to any of them, so they must keep these distances.
    distances: list[tuple[int, _Place]]
    allocated_bytes: list[int] = field(default_factory=list)
    work: list[_Work] = field(default_factory=list)
    size_bytes: int = 0  # of the arguments and tables that it keeps on the host
    has_uploads: bool = False

    def suits(self, arrays: Sequence[Any]) -> bool:
        """Whether the recorded function would queue the same work for ``arrays``, apart from the addresses."""
        for number, place in self.distances:
            if arrays[number].data.ptr - arrays[place.number].data.ptr != place.offset:
                return False
        return _layouts_of(arrays) == self.layouts

    def replay(self, arrays: Sequence[Any]) -> None:
        """Put the work on the current stream. If it ``has_uploads``, keep the recording until that work is done."""
        all_arrays = list(arrays)
        for size_bytes in self.allocated_bytes:
            all_arrays.append(cupy.empty(size_bytes, "u1"))
        addresses = np.array([array.data.ptr for array in all_arrays], np.int64)
        for work in self.work:
            work(all_arrays, addresses)

    def with_staged_uploads(self, max_bytes: int) -> Recording | None:
        """Return a recording whose uploads do not wait for the stream; None if it would exceed ``max_bytes``."""
        uploads = [work for work in self.work if isinstance(work, _Upload) and work.source.nbytes > MAX_PAGEABLE_BYTES]
        tables = {id(work.source): work.source for work in uploads}  # the tiles of a mask share some
        table_bytes = sum(table.nbytes for table in tables.values())
        size_bytes = self.size_bytes - sum(work.source.nbytes for work in uploads) + pooled_size(table_bytes)
        if size_bytes > max_bytes:
            return None

        free = staging_bytes(table_bytes)
        staged = {}
        for key, table in tables.items():
            staged[key] = free[: table.nbytes]
            staged[key][:] = table.reshape(-1).view(np.uint8)
            free = free[table.nbytes :]
        all_work: list[_Work] = []
        for work in self.work:
            if isinstance(work, _Upload) and id(work.source) in staged:
                all_work.append(_Upload(staged[id(work.source)], work.target))
            else:
                all_work.append(work)
        return replace(self, work=all_work, size_bytes=size_bytes)

    def with_stored_uploads(self, allocate: Callable[[int], cupy.cuda.MemoryPointer]) -> Recording:
        """Copy the uploaded tables to device memory from ``allocate``. Return a recording that reads them there."""
        if not self.has_uploads:
            return self
        store = allocate(sum(work.source.nbytes for work in self.work if isinstance(work, _Upload)))
        all_work: list[_Work] = []
        for work in self.work:
            if isinstance(work, _Upload):
                copy_from_host(work.source, store.ptr)
                all_work.append(_StoredUpload(store, work.source.nbytes, work.target))
                store = store + work.source.nbytes  # ``+=`` would move the pointer that was just kept
            else:
                all_work.append(work)
        cupy.cuda.get_current_stream().synchronize()  # so that the tables can be freed, and other streams can replay
        return replace(self, work=all_work, has_uploads=False)


class _Recorder:
    """Makes the ``recording`` of a function of ``arrays``."""

    def __init__(self, arrays: Sequence[Any]) -> None:
        self._arrays = list(arrays)  # they stay alive, so that no two allocations have the same address
        self._ranges = [address_range(array) for array in arrays]
        distances = [
            (number, _Place(earlier, arrays[number].data.ptr - arrays[earlier].data.ptr))
            for number in range(len(arrays))
            for earlier in range(number)
            if ranges_overlap(self._ranges[number], self._ranges[earlier])
        ]
        self.recording = Recording(_layouts_of(arrays), distances)
        self.is_complete = True

    def add_allocation(self, array: Any) -> None:
        self._arrays.append(array)
        self._ranges.append(address_range(array))
        self.recording.allocated_bytes.append(array.nbytes)

    def place_of(self, address: int) -> _Place:
        """Return the place of ``address``. If it is in no known array, the recording is incomplete."""
        numbers = [number for number, occupied in enumerate(self._ranges) if address in occupied]
        if not numbers:
            self.is_complete = False
            return _Place(0, 0)
        return _Place(numbers[0], address - self._arrays[numbers[0]].data.ptr)


_RECORDER: ContextVar[_Recorder | None] = ContextVar("recorder", default=None)


def record(function: Callable[[], None], arrays: Sequence[Any]) -> Recording | None:
    """Call ``function``, which queues work on ``arrays``. Return that work; None if it also uses other memory."""
    recorder = _Recorder(arrays)
    token = _RECORDER.set(recorder)
    try:
        function()
    finally:
        _RECORDER.reset(token)
    return recorder.recording if recorder.is_complete else None


def give_up() -> None:
    """Say that the work of the caller cannot be repeated, for example because the host has read elements."""
    recorder = _RECORDER.get()
    if recorder is not None:
        recorder.is_complete = False


def _layouts_of(arrays: Sequence[Any]) -> list[tuple[object, ...]]:
    return [(array.shape, array.strides, array.dtype, array.data.ptr % ALIGNMENT_BYTES) for array in arrays]


def empty(shape: int | tuple[int, ...], dtype: Any) -> Any:
    """Return ``cupy.empty``. Each replay allocates its own."""
    array = cupy.empty(shape, dtype)
    recorder = _RECORDER.get()
    if recorder is not None:
        recorder.add_allocation(array)
    return array


def launch(
    function: cupy.RawKernel, blocks: int, threads: int, arguments: Sequence[np.ndarray], shared_bytes: int = 0,
    derived: Derived | None = None,
) -> None:  # fmt: skip
    """Launch a kernel. Each argument is an array of one record, whose fields of type uint64 are addresses or 0."""
    if is_rehearsal():
        return
    # Without fields: otherwise CuPy has NumPy describe every field at every launch.
    opaque = [argument.view((np.void, argument.itemsize)) for argument in arguments]
    if derived is not None:
        opaque.append(derived(arguments[0]))
    function((blocks,), (threads,), tuple(opaque), shared_mem=shared_bytes)

    recorder = _RECORDER.get()
    if recorder is not None:
        templates = [_Argument.of(argument, recorder) for argument in arguments]
        recorder.recording.work.append(_Launch(function, blocks, threads, templates, shared_bytes, derived))
        recorder.recording.size_bytes += sum(argument.nbytes for argument in arguments)


class _Argument(NamedTuple):
    """An argument of a kernel as 64-bit ``words``. Those at ``indices`` are offsets into the arrays ``numbers``."""

    words: np.ndarray
    indices: np.ndarray
    numbers: np.ndarray
    dtype: np.dtype

    @classmethod
    def of(cls, argument: np.ndarray, recorder: _Recorder) -> _Argument:
        words = np.frombuffer(argument.tobytes(), np.int64).copy()
        indices = address_words(argument.dtype)
        indices = indices[words[indices] != 0]
        places = [recorder.place_of(address) for address in words[indices].tolist()]
        words[indices] = [place.offset for place in places]
        numbers = np.array([place.number for place in places], np.intp)
        return cls(words, indices, numbers, np.dtype((np.void, argument.itemsize)))


@dataclass(frozen=True, slots=True)
class _Launch:
    function: cupy.RawKernel
    blocks: int
    threads: int
    arguments: list[_Argument]
    shared_bytes: int
    derived: Derived | None

    def __call__(self, arrays: Sequence[Any], addresses: np.ndarray) -> None:
        arguments = []
        for template in self.arguments:
            words = template.words.copy()
            words[template.indices] += addresses[template.numbers]
            arguments.append(words.view(template.dtype))
        if self.derived is not None:
            arguments.append(self.derived(arguments[0]))
        self.function((self.blocks,), (self.threads,), tuple(arguments), shared_mem=self.shared_bytes)


def submit(function: Callable[..., None], *addresses: int) -> None:
    """Call ``function(*addresses)``, which queues work on this device memory and refers to no other."""
    if is_rehearsal():
        return
    function(*addresses)
    recorder = _RECORDER.get()
    if recorder is not None:
        places = [recorder.place_of(address) for address in addresses]
        recorder.recording.work.append(partial(_submit_again, function, places))


def _submit_again(
    function: Callable[..., None], places: list[_Place], arrays: Sequence[Any], addresses: np.ndarray
) -> None:
    function(*[arrays[place.number].data.ptr + place.offset for place in places])


def upload(address: int, source: np.ndarray) -> None:
    """Start copying a contiguous host array to ``address``. It must live until that is done, and never change."""
    refuse_in_capture("uploads tables of its mask, score, bias or positions")
    copy_from_host(source, address)
    recorder = _RECORDER.get()
    if recorder is not None:
        recorder.recording.work.append(_Upload(source, recorder.place_of(address)))
        recorder.recording.has_uploads = True
        recorder.recording.size_bytes += source.nbytes


@dataclass(frozen=True, slots=True)
class _Upload:
    source: np.ndarray
    target: _Place

    def __call__(self, arrays: Sequence[Any], addresses: np.ndarray) -> None:
        copy_from_host(self.source, arrays[self.target.number].data.ptr + self.target.offset)


@dataclass(frozen=True, slots=True)
class _StoredUpload:
    source: cupy.cuda.MemoryPointer
    size_bytes: int
    target: _Place

    def __call__(self, arrays: Sequence[Any], addresses: np.ndarray) -> None:
        target = arrays[self.target.number].data + self.target.offset
        target.copy_from_device_async(self.source, self.size_bytes)


class _View(NamedTuple):
    place: _Place | None  # None if it is empty
    shape: tuple[int, ...]
    dtype: np.dtype
    strides: tuple[int, ...]


def apply(function: Callable[..., None], *arrays: Any) -> None:
    """Call ``function(*arrays)``, which queues CuPy's own operations on these arrays and refers to no others."""
    if is_rehearsal():
        return
    function(*arrays)
    recorder = _RECORDER.get()
    if recorder is not None:
        views = []
        for array in arrays:
            place = recorder.place_of(array.data.ptr) if array.size else None
            views.append(_View(place, array.shape, array.dtype, array.strides))
        recorder.recording.work.append(partial(_apply_again, function, views))


def _apply_again(
    function: Callable[..., None], views: list[_View], arrays: Sequence[Any], addresses: np.ndarray
) -> None:
    arguments = []
    for view in views:
        if view.place is None:
            arguments.append(cupy.empty(view.shape, view.dtype))
        else:
            memory = arrays[view.place.number].data + view.place.offset
            arguments.append(cupy.ndarray(view.shape, view.dtype, memory, view.strides))
    function(*arguments)


def fill(array: Any, value: float) -> None:
    """Set all elements of ``array``."""
    apply(partial(_fill, value), array)


def _fill(value: float, array: Any) -> None:
    array[...] = value
