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

Driver functions return 0 on success. So ``status = status or call_c(...)`` makes a call only if none has failed yet.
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
# Indices into ``functions``.
_CONTEXT, _SET_CONTEXT, _TO_DEVICE, _TO_HOST, _RECORD, _SYNCHRONIZE, _STREAM_WAIT = range(7)
_SEM_WAIT, _SEM_TRYWAIT, _SEM_POST, _MEMCPY = range(7, 11)
# Indices into ``staging``.
_MEMORY, _SLOT_BYTES, _FIRST_EVENT = range(3)
# Indices into a ``block``, and its size.
_ADDRESS, _INNER, _OUTER_STRIDE, _INNER_STRIDE, _ROW_BYTES, _BYTES, _DEVICE, _FIRST_SLICE = range(8)
_BLOCK_BYTES = 8 * 8
# Indices into a ``request``.
_BLOCKS, _BLOCK_COUNT, _AFTER, _AFTER_COUNT, _ARRIVED, _ARRIVED_COUNT = range(6)
_SLICES, _NEXT_SLICE, _SLICES_DONE, _ERROR, _THREADS_DONE = range(6, 11)
# A slice index beyond the last slice of any request.
_NO_MORE = 1 << 62
_VECTOR = nb.int64[::1]
_I64 = ir.IntType(64)
_I32 = ir.IntType(32)


@intrinsic
def add_atomic(typing_context, address, number):
    """Add to the integer at ``address``, and return what was there before."""

    def codegen(context, builder, signature, values):
        return builder.atomic_rmw("add", builder.inttoptr(values[0], _I64.as_pointer()), values[1], "seq_cst")

    return types.int64(types.int64, types.int64), codegen


@intrinsic
def load_atomic(typing_context, address):
    """Return the integer at ``address``, which another thread may have written."""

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
        operands = [builder.extract_value(values[1], i) for i in range(len(arguments))]
        function_type = ir.FunctionType(_I32, [_I64] * len(operands))
        pointer = builder.inttoptr(values[0], function_type.as_pointer())
        return builder.sext(builder.call(pointer, operands), _I64)

    return types.int64(types.int64, arguments), codegen


@nb.njit
def _item(vector, index):
    """Return an element of the vector at the address ``vector``."""
    return load_atomic(vector + 8 * index)


@nb.njit
def _copy_rows(functions, block, first, count, memory, to_block):
    """Copy bytes ``first`` .. ``first + count`` of the block's rows to ``memory``, or back if ``to_block``."""
    end = first + count
    row_bytes = _item(block, _ROW_BYTES)
    address = _item(block, _ADDRESS)
    inner_count = _item(block, _INNER)
    outer_stride = _item(block, _OUTER_STRIDE)
    inner_stride = _item(block, _INNER_STRIDE)
    while first < end:
        row, offset = first // row_bytes, first % row_bytes
        size = min(row_bytes - offset, end - first)
        outer, inner = row // inner_count, row % inner_count
        in_block = address + outer * outer_stride + inner * inner_stride + offset
        call_c(functions[_MEMCPY], (in_block, memory, size) if to_block else (memory, in_block, size))
        memory += size
        first += size


@nb.njit
def _send_slices(functions, staging, request, stream):
    """Put slices of a request on ``stream`` until none is left or one fails.

    A slice is the part of a block that fits one staging slot. Several threads run this for the same request, each with
    its own slots, and claim slices by an atomic counter.
    """
    if _item(request, _NEXT_SLICE) >= _item(request, _SLICES):
        return  # before any driver call: the driver has one lock for all threads
    status = call_c(functions[_SET_CONTEXT], (functions[_CONTEXT],))
    for number in range(_item(request, _AFTER_COUNT)):
        event = _item(_item(request, _AFTER), number)
        status = status or call_c(functions[_STREAM_WAIT], (stream, event, 0))
    blocks = _item(request, _BLOCKS)
    block_count = _item(request, _BLOCK_COUNT)
    slot_bytes = staging[_SLOT_BYTES]
    slices = _item(request, _SLICES)
    turn = 0  # the slices that this thread has sent; it takes its slots in turn
    while status == 0:
        # Claim the next slice, and find its block.
        index = add_atomic(request + 8 * _NEXT_SLICE, 1)
        if index >= slices:
            break
        block = blocks
        last_block = blocks + _BLOCK_BYTES * (block_count - 1)
        while block < last_block and _item(block + _BLOCK_BYTES, _FIRST_SLICE) <= index:
            block += _BLOCK_BYTES
        first = (index - _item(block, _FIRST_SLICE)) * slot_bytes

        # Wait until the next staging slot is free, fill it, and queue its copy.
        slot = turn % (len(staging) - _FIRST_EVENT)
        memory = staging[_MEMORY] + slot * slot_bytes
        event = staging[_FIRST_EVENT + slot]
        count = min(slot_bytes, _item(block, _BYTES) - first)
        status = call_c(functions[_SYNCHRONIZE], (event,))
        if status == 0:
            _copy_rows(functions, block, first, count, memory, False)
            status = call_c(functions[_TO_DEVICE], (_item(block, _DEVICE) + first, memory, count, stream))
            status = status or call_c(functions[_RECORD], (event, stream))

        # The thread that completes the last slice records the events of the request. It then counts once more, which
        # tells waiting threads that the events are recorded.
        if status == 0 and add_atomic(request + 8 * _SLICES_DONE, 1) + 1 == slices:
            for number in range(_item(request, _ARRIVED_COUNT)):
                status = status or call_c(functions[_RECORD], (_item(_item(request, _ARRIVED), number), stream))
            if status == 0:
                add_atomic(request + 8 * _SLICES_DONE, 1)
        turn += 1
    if status != 0:  # report the error, and keep the other threads from claiming slices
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

    The wait for ``ready`` may be long, so the thread sleeps on ``blocking_event`` instead of spinning. The block then
    comes in slices of one staging slot each: the device fills some slots while the thread empties another.
    """
    status = call_c(functions[_SET_CONTEXT], (functions[_CONTEXT],))
    if ready != 0:
        status = status or call_c(functions[_STREAM_WAIT], (stream, ready, 0))
        status = status or call_c(functions[_RECORD], (blocking_event, stream))
        status = status or call_c(functions[_SYNCHRONIZE], (blocking_event,))
    slot_bytes = staging[_SLOT_BYTES]
    slots = len(staging) - _FIRST_EVENT
    slices = (block[_BYTES] + slot_bytes - 1) // slot_bytes
    # Each turn queues the copy of one slice to a slot, and empties the slot of the slice ``slots - 1`` before it.
    for index in range(slices + slots - 1):
        if index < slices and status == 0:
            first = index * slot_bytes
            slot = index % slots
            memory = staging[_MEMORY] + slot * slot_bytes
            count = min(slot_bytes, block[_BYTES] - first)
            status = call_c(functions[_TO_HOST], (memory, block[_DEVICE] + first, count, stream))
            status = status or call_c(functions[_RECORD], (staging[_FIRST_EVENT + slot], stream))
        oldest = index - slots + 1
        if oldest >= 0 and status == 0:
            first = oldest * slot_bytes
            slot = oldest % slots
            status = call_c(functions[_SYNCHRONIZE], (staging[_FIRST_EVENT + slot],))
            if status == 0:
                memory = staging[_MEMORY] + slot * slot_bytes
                count = min(slot_bytes, block[_BYTES] - first)
                _copy_rows(functions, block.ctypes.data, first, count, memory, True)
    return status


LOOPS = (
    (send, nb.int64(_VECTOR, _VECTOR, nb.int64, nb.int64, nb.int64)),
    (serve, nb.void(_VECTOR, _VECTOR, _VECTOR, nb.int64, nb.int64, nb.int64)),
    (post, nb.void(_VECTOR, _VECTOR, _VECTOR, nb.int64)),
    (receive, nb.int64(_VECTOR, _VECTOR, _VECTOR, nb.int64, nb.int64, nb.int64)),
)
