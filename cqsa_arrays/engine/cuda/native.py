"""Compiled loops that copy rows between host arrays and the device without holding Python's lock.

Data passes through page-locked staging buffers: while the device copies some slots, the processor fills or empties
others. The loops call the driver, and the C library, by function address. Arguments are vectors of 64-bit integers:

    functions  the CUDA context, then addresses in the order of ``DRIVER_FUNCTIONS`` and ``host.copy_loop_functions``
    staging    address, bytes of a slot, and for each slot an event, recorded after the last copy that uses the slot
    block      address, inner count, outer stride, inner stride, bytes of a row, bytes of all rows, address on the
               device, and the index of the block's first slice in its request
    request    address and number of: its blocks, the events to wait for, the events to record after the last copy; the
               number of slices, the next slice to copy, the slices done (plus one once the events are recorded), the
               driver's error, and the number of copy threads that are done with the request
    ring       the number of requests posted so far, then slots with the addresses of the latest ones: request n is in
               slot n modulo the number of slots; address 0 tells the threads to end

Row r is at ``address + r // inner count * outer stride + r % inner count * inner stride``; on the device rows are
contiguous.
"""

from __future__ import annotations

import numba as nb
from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from ...system.compiled import cached_on_disk

DRIVER_FUNCTIONS = (
    "cuCtxSetCurrent", "cuMemcpyHtoDAsync_v2", "cuMemcpyDtoHAsync_v2", "cuEventRecord", "cuEventSynchronize",
    "cuStreamWaitEvent",
)  # fmt: skip
# Indices into the vectors above.
_CONTEXT, _SET_CONTEXT, _TO_DEVICE, _TO_HOST, _RECORD, _SYNCHRONIZE, _STREAM_WAIT = range(7)
_SEM_WAIT, _SEM_TRYWAIT, _SEM_POST, _MEMCPY = range(7, 11)
_ADDRESS, _INNER, _OUTER_STRIDE, _INNER_STRIDE, _ROW_BYTES, _BYTES, _DEVICE, _FIRST_SLICE = range(8)
_BLOCK_BYTES = 8 * 8
_BLOCKS, _AFTER, _ARRIVED, _SLICES, _NEXT_SLICE, _SLICES_DONE, _ERROR, _THREADS_DONE = 0, 2, 4, 6, 7, 8, 9, 10
# A slice index beyond the last slice of any request.
_NO_MORE = 1 << 62
_VECTOR = nb.int64[::1]
_I64, _I32 = ir.IntType(64), ir.IntType(32)


@intrinsic
def add_atomic(typing_context, address, number):
    """Add to the integer at ``address``, and return what was there before."""

    def codegen(context, builder, signature, values):
        return builder.atomic_rmw("add", builder.inttoptr(values[0], _I64.as_pointer()), values[1], "seq_cst")

    return types.int64(types.int64, types.int64), codegen


@intrinsic
def load_atomic(typing_context, address):
    """The integer at ``address``, whoever has written it."""

    def codegen(context, builder, signature, values):
        return builder.load_atomic(builder.inttoptr(values[0], _I64.as_pointer()), "seq_cst", 8)

    return types.int64(types.int64), codegen


@intrinsic
def store_atomic(typing_context, address, number):
    """Write an integer to ``address``."""

    def codegen(context, builder, signature, values):
        builder.store_atomic(values[1], builder.inttoptr(values[0], _I64.as_pointer()), "seq_cst", 8)

    return types.void(types.int64, types.int64), codegen


@intrinsic
def call_c(typing_context, function, arguments):
    """Call the C function at the address ``function`` with a tuple of integers; return its int result."""

    def codegen(context, builder, signature, values):
        given = [builder.extract_value(values[1], i) for i in range(len(arguments))]
        kind = ir.FunctionType(_I32, [_I64] * len(given))
        return builder.sext(builder.call(builder.inttoptr(values[0], kind.as_pointer()), given), _I64)

    return types.int64(types.int64, arguments), codegen


@nb.njit
def _item(vector, index):
    """Return an element of the vector at the address ``vector``."""
    return load_atomic(vector + 8 * index)


@nb.njit
def _copy_rows(functions, block, first, count, memory, to_block):
    """Copy bytes ``first`` .. ``first + count`` of the block's rows to ``memory``, or back if ``to_block``."""
    end, row_bytes = first + count, _item(block, _ROW_BYTES)
    address, inner_count = _item(block, _ADDRESS), _item(block, _INNER)
    outer_stride, inner_stride = _item(block, _OUTER_STRIDE), _item(block, _INNER_STRIDE)
    while first < end:
        row, skipped = first // row_bytes, first % row_bytes
        size = min(row_bytes - skipped, end - first)
        outer, inner = row // inner_count, row % inner_count
        at = address + outer * outer_stride + inner * inner_stride + skipped
        call_c(functions[_MEMCPY], (at, memory, size) if to_block else (memory, at, size))
        memory += size
        first += size


@nb.njit
def _send_slices(functions, staging, request, stream):
    """Put slices of a request on ``stream`` until none is left or one fails."""
    if _item(request, _NEXT_SLICE) >= _item(request, _SLICES):
        return  # before any driver call: the driver has one lock for all threads
    status = call_c(functions[_SET_CONTEXT], (functions[_CONTEXT],))
    for e in range(_item(request, _AFTER + 1)):
        event = _item(_item(request, _AFTER), e)
        status = status or call_c(functions[_STREAM_WAIT], (stream, event, 0))
    blocks, block_count = _item(request, _BLOCKS), _item(request, _BLOCKS + 1)
    slot_bytes, slices, turn = staging[1], _item(request, _SLICES), 0
    while status == 0:
        index, block = add_atomic(request + 8 * _NEXT_SLICE, 1), blocks
        if index >= slices:
            break
        last = blocks + _BLOCK_BYTES * (block_count - 1)
        while block < last and _item(block + _BLOCK_BYTES, _FIRST_SLICE) <= index:
            block += _BLOCK_BYTES
        first, slot = (index - _item(block, _FIRST_SLICE)) * slot_bytes, turn % (len(staging) - 2)
        memory, event = staging[0] + slot * slot_bytes, staging[2 + slot]
        count = min(slot_bytes, _item(block, _BYTES) - first)
        status = call_c(functions[_SYNCHRONIZE], (event,))
        if status == 0:
            _copy_rows(functions, block, first, count, memory, False)
            status = call_c(functions[_TO_DEVICE], (_item(block, _DEVICE) + first, memory, count, stream))
            status = status or call_c(functions[_RECORD], (event, stream))
        if status == 0 and add_atomic(request + 8 * _SLICES_DONE, 1) + 1 == slices:
            for e in range(_item(request, _ARRIVED + 1)):
                status = status or call_c(functions[_RECORD], (_item(_item(request, _ARRIVED), e), stream))
            if status == 0:
                add_atomic(request + 8 * _SLICES_DONE, 1)
        turn += 1
    if status != 0:
        store_atomic(request + 8 * _ERROR, status)
        store_atomic(request + 8 * _NEXT_SLICE, _NO_MORE)


@cached_on_disk
@nb.njit(nogil=True)
def send(functions, staging, request, stream, polls):
    """Put slices of a request on ``stream``, beside other threads; return 0 or the driver's error.

    When no slice is left, poll at most ``polls`` times until the other threads are done.
    """
    _send_slices(functions, staging, request, stream)
    while polls > 0 and _item(request, _ERROR) == 0 and _item(request, _SLICES_DONE) <= _item(request, _SLICES):
        polls -= 1
    return _item(request, _ERROR)


@cached_on_disk
@nb.njit(nogil=True)
def serve(functions, staging, ring, semaphore, stream, polls):
    """Copy the requests posted on ``ring``, beside other threads, until address 0 is posted.

    Each thread has its own ``semaphore``. It polls for its first request at most ``polls`` times before it sleeps.
    """
    taken = 0
    while True:
        while polls > 0 and call_c(functions[_SEM_TRYWAIT], (semaphore, 0)) != 0:
            polls -= 1
        while polls <= 0 and call_c(functions[_SEM_WAIT], (semaphore, -1)) != 0:
            pass  # interrupted by a signal
        polls = 0
        request = load_atomic(ring.ctypes.data + 8 * (1 + taken % (len(ring) - 1)))
        if request == 0:
            break
        _send_slices(functions, staging, request, stream)
        add_atomic(request + 8 * _THREADS_DONE, 1)
        taken += 1


@cached_on_disk
@nb.njit
def post(functions, ring, semaphores, request):
    """Post a request to the threads that serve the ring; 0 ends them."""
    posted = ring[0]
    store_atomic(ring.ctypes.data + 8 * (1 + posted % (len(ring) - 1)), request)
    ring[0] = posted + 1
    for semaphore in semaphores:
        call_c(functions[_SEM_POST], (semaphore, 1, 0))


@cached_on_disk
@nb.njit(nogil=True)
def receive(functions, staging, block, stream, ready, blocking_event):
    """Fill ``block`` from the device, after the event ``ready`` unless that is 0; return 0 or the driver's error.

    The thread sleeps on ``blocking_event`` until ``ready``.
    """
    status = call_c(functions[_SET_CONTEXT], (functions[_CONTEXT],))
    if ready != 0:
        status = status or call_c(functions[_STREAM_WAIT], (stream, ready, 0))
        status = status or call_c(functions[_RECORD], (blocking_event, stream))
        status = status or call_c(functions[_SYNCHRONIZE], (blocking_event,))
    slot_bytes, slots = staging[1], len(staging) - 2
    slices = (block[_BYTES] + slot_bytes - 1) // slot_bytes
    for index in range(slices + slots - 1):
        if index < slices and status == 0:
            first, slot = index * slot_bytes, index % slots
            memory, count = staging[0] + slot * slot_bytes, min(slot_bytes, block[_BYTES] - first)
            status = call_c(functions[_TO_HOST], (memory, block[_DEVICE] + first, count, stream))
            status = status or call_c(functions[_RECORD], (staging[2 + slot], stream))
        oldest = index - slots + 1
        if oldest >= 0 and status == 0:
            first, slot = oldest * slot_bytes, oldest % slots
            status = call_c(functions[_SYNCHRONIZE], (staging[2 + slot],))
            if status == 0:
                memory, count = staging[0] + slot * slot_bytes, min(slot_bytes, block[_BYTES] - first)
                _copy_rows(functions, block.ctypes.data, first, count, memory, True)
    return status


LOOPS = (
    (send, nb.int64(_VECTOR, _VECTOR, nb.int64, nb.int64, nb.int64)),
    (serve, nb.void(_VECTOR, _VECTOR, _VECTOR, nb.int64, nb.int64, nb.int64)),
    (post, nb.void(_VECTOR, _VECTOR, _VECTOR, nb.int64)),
    (receive, nb.int64(_VECTOR, _VECTOR, _VECTOR, nb.int64, nb.int64, nb.int64)),
)
