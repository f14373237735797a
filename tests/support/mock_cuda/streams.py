"""Streams, events and graphs. Work runs only when the host waits for it, or for work that depends on it.

A capture covers a single stream.
"""

import ctypes
import itertools
import threading
import time
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field

from support.mock_cuda.abi import CudaError, Handles, Int, Status, put, require
from support.mock_cuda.devices import current

_NON_BLOCKING, _DISABLE_TIMING = 1, 2  # flags of a stream, of an event
_NOT_CAPTURING, _CAPTURING, _INVALIDATED = 0, 1, 2  # cudaStreamCaptureStatus
_GLOBAL, _RELAXED = 0, 2  # cudaStreamCaptureMode; 1 is "thread local"
_SPINNING_POLLS = 1000  # with nothing queued in between, so many polls of one work are a loop that waits for it
_PER_THREAD = 2  # the handle of a thread's default stream; 0 and 1 are the legacy default stream


@dataclass(eq=False)
class Capture:
    """The actions of a graph. A forbidden call makes it invalid."""

    mode: int
    thread: int = field(default_factory=threading.get_ident)
    actions: list = field(default_factory=list)
    is_valid: bool = True

    def refuse(self, status, reason):
        self.is_valid = False
        raise CudaError(status, f"{reason} in a capture")


@dataclass(eq=False)
class Work:
    device: int
    action: object
    dependencies: list
    number: int = field(default_factory=itertools.count().__next__)
    finished_at: float | None = None
    pointers: frozenset = frozenset()  # the words in the arguments of a launch
    written: range = range(0)  # the addresses that a copy writes
    capture: Capture | None = None  # it is a node of this graph, and does not run


@dataclass(eq=False)
class Queue:
    """A stream or an event, and the last work that was queued or recorded on it."""

    device: int
    flags: int = 0
    last: Work | None = None
    capture: Capture | None = None  # of a stream


_streams, _events, _legacy = Handles(), Handles(), {}
_graphs = Handles()
_pending = defaultdict(set)  # by device
_polls = Counter()  # of each work, since anything was queued
_races = None  # a list while ``recorded_races`` is open


def legacy_stream(device):
    return _legacy.setdefault(device, Queue(device))


def stream_of(handle):
    if handle == _PER_THREAD:
        return _streams.setdefault((threading.get_ident(), current.device), Queue(current.device))
    return legacy_stream(current.device) if handle < _PER_THREAD else _streams[handle]


def forbid_in_strict_capture(reason):
    """Refuse what CUDA calls "potentially unsafe", unless the capture or this thread is in relaxed mode."""
    if current.capture_mode == _RELAXED:
        return
    for capture in [stream.capture for stream in list(_streams.values()) if stream.capture]:
        is_own = capture.thread == threading.get_ident()
        if (is_own and capture.mode != _RELAXED) or capture.mode == current.capture_mode == _GLOBAL:
            capture.refuse(Status.STREAM_CAPTURE_UNSUPPORTED, reason)


def enqueue(stream, action=None, after=(), *, pointers=frozenset(), written=range(0)):
    """Queue ``action``. The legacy default stream and the blocking streams of its device wait for each other."""
    if stream.capture:
        if any(work and work.capture is not stream.capture for work in after):
            stream.capture.refuse(Status.STREAM_CAPTURE_ISOLATION, "a wait for other work")
        if action:
            stream.capture.actions.append(action)
        return Work(stream.device, None, [], capture=stream.capture)
    legacy, dependencies = legacy_stream(stream.device), [stream.last, *after]
    if stream is legacy:
        blocking = (one for one in list(_streams.values()) if not one.flags & _NON_BLOCKING)
        for one in blocking:
            if one.device == stream.device:
                if one.capture:
                    one.capture.refuse(Status.STREAM_CAPTURE_IMPLICIT, "work on the default stream")
                dependencies.append(one.last)
    elif not stream.flags & _NON_BLOCKING:
        dependencies.append(legacy.last)
    stream.last = work = Work(stream.device, action, dependencies, pointers=pointers, written=written)
    if _races is not None and (pointers or written):
        _races.extend(_races_of(work))
    _pending[stream.device].add(work)
    _polls.clear()
    return work


@contextmanager
def recorded_races():
    """Yield a list that describes each copy and launch that use the same bytes, without either waiting for the other.

    The mock runs such a pair in one order only, which may happen to be the right one. A launch counts as using the
    bytes to which its arguments point. A launch of CuPy's copy kernel also counts as a copy.
    """
    global _races
    _races = []
    try:
        yield _races
    finally:
        _races = None


def _races_of(new):
    awaited = set()
    stack = [new]
    while stack:
        earlier = set(_unfinished(stack.pop().dependencies)) - awaited
        awaited |= earlier
        stack += earlier
    for other in _pending[new.device] - awaited:
        for copy, launch in ((new, other), (other, new)):
            if copy.written and any(pointer in copy.written for pointer in launch.pointers):
                yield f"copy {copy.number} of {len(copy.written)} bytes and launch {launch.number} are not ordered"


def finish(*works):
    """Run ``works`` and what they wait for. Independent work runs in the reverse of the order in which it came."""
    for work in works:
        if work and work.capture:
            work.capture.refuse(Status.STREAM_CAPTURE_UNSUPPORTED, "a wait of the host")
    stack = _unfinished(works)
    while stack:
        if missing := _unfinished(stack[-1].dependencies):
            stack += missing
        elif not (work := stack.pop()).finished_at:
            action, work.action, work.dependencies, work.finished_at = work.action, None, [], time.perf_counter()
            _pending[work.device].remove(work)
            if action:
                action()


def finish_device(device):
    finish(*_pending[device])


def _unfinished(works):
    return sorted((work for work in works if work and not work.finished_at), key=lambda work: work.number)


def _poll(work):
    """Polling ends no work, unless the host does nothing else. That would hide a missing wait for the work."""
    if work and work.capture:
        work.capture.refuse(Status.CAPTURED_EVENT, "a query of an event that was recorded")
    if work and not work.finished_at:
        _polls[work] += 1
        if _polls[work] < _SPINNING_POLLS:
            raise CudaError(Status.NOT_READY)
    finish(work)


def cudaDeviceSynchronize():
    for stream in list(_streams.values()):
        if stream.capture and stream.device == current.device:
            stream.capture.refuse(Status.STREAM_CAPTURE_UNSUPPORTED, "a wait for the device")
    finish_device(current.device)


def cudaStreamCreateWithFlags(to, flags: Int):
    _streams.create(to, Queue(current.device, flags))


def cudaStreamCreate(to):
    cudaStreamCreateWithFlags(to, 0)


def cudaStreamDestroy(stream):
    if not _streams[stream].flags & _NON_BLOCKING:
        enqueue(legacy_stream(_streams[stream].device))
    _streams.destroy(stream)


def cudaStreamGetFlags(stream, to):
    put(to, stream_of(stream).flags, Int)


def cudaStreamGetDevice(stream, to):
    put(to, stream_of(stream).device, Int)


def cudaStreamIsCapturing(stream, to):
    capture = stream_of(stream).capture
    if capture is None:
        put(to, _NOT_CAPTURING, Int)
    else:
        put(to, _CAPTURING if capture.is_valid else _INVALIDATED, Int)


def cuThreadExchangeStreamCaptureMode(mode):
    previous = current.capture_mode
    current.capture_mode = Int.from_address(mode).value
    put(mode, previous, Int)


def cudaStreamBeginCapture(stream, mode: Int):
    require(stream_of(stream).capture is None, Status.ILLEGAL_STATE)
    stream_of(stream).capture = Capture(mode)


def cudaStreamEndCapture(stream, to):
    capture = stream_of(stream).capture
    require(capture, Status.ILLEGAL_STATE)
    stream_of(stream).capture = None
    require(capture.is_valid, Status.STREAM_CAPTURE_INVALIDATED)
    _graphs.create(to, capture)


def cudaGraphInstantiate(to, graph):
    _graphs.create(to, _graphs[graph])


def cudaGraphLaunch(graph, stream):
    for action in _graphs[graph].actions:
        enqueue(stream_of(stream), action)


def cudaGraphDestroy(graph):
    _graphs.destroy(graph)


def cudaStreamSynchronize(stream):
    finish(enqueue(stream_of(stream)))


def cudaStreamQuery(stream):
    if capture := stream_of(stream).capture:
        capture.refuse(Status.STREAM_CAPTURE_UNSUPPORTED, "a query of the stream")
    _poll(stream_of(stream).last)


def cudaStreamWaitEvent(stream, event):
    enqueue(stream_of(stream), after=[_events[event].last])


def cudaEventCreateWithFlags(to, flags: Int):
    _events.create(to, Queue(current.device, flags))


def cudaEventCreate(to):
    cudaEventCreateWithFlags(to, 0)


def cudaEventDestroy(event):
    _events.destroy(event)


def cudaEventRecord(event, stream):
    event, stream = _events[event], stream_of(stream)
    require(event.device == stream.device, Status.INVALID_HANDLE, "event and stream of different devices")
    event.last = enqueue(stream)


def cudaEventQuery(event):
    forbid_in_strict_capture("a query of an event")
    _poll(_events[event].last)


def cudaEventSynchronize(event):
    finish(_events[event].last)


def cudaEventElapsedTime(to, start, end):
    """The time that the emulator took."""
    start, end = _events[start], _events[end]
    require(start.last and end.last and not (start.flags | end.flags) & _DISABLE_TIMING, Status.INVALID_HANDLE)
    require(start.last.finished_at and end.last.finished_at, Status.NOT_READY)
    put(to, 1000 * (end.last.finished_at - start.last.finished_at), ctypes.c_float)


cudaGraphExecDestroy = cudaGraphDestroy
cudaStreamCreateWithPriority = cudaStreamCreateWithFlags
cuEventRecord, cuEventSynchronize, cuStreamWaitEvent = cudaEventRecord, cudaEventSynchronize, cudaStreamWaitEvent
