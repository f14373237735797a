"""Device memory, page-locked memory, copies and fills. Addresses are never used twice, so a stale pointer faults."""

import ctypes
import mmap
import struct
from functools import partial

from support.mock_cuda import peak_bytes
from support.mock_cuda.abi import Int, Status, Word, libc, put, require
from support.mock_cuda.devices import current, device_at, visible_devices
from support.mock_cuda.streams import enqueue, finish, finish_device, forbid_in_strict_capture, legacy_stream, stream_of

# Device addresses lie in a range that the host cannot access. Their bytes lie this much further on.
BACKING_OFFSET = 1 << 38
_FLAGS = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x4000  # MAP_NORESERVE
_BASE = _next_address = libc.mmap(0, 2 * BACKING_OFFSET, 0, _FLAGS, -1, 0)
_POISONED_BYTES = 64 << 20  # of a new allocation; the rest takes no RAM until it is used
_PINNED, _PAGEABLE = -1, -2  # owners other than a device
_TO_DEVICE, _TO_HOST, _ON_DEVICE, _INFERRED = 1, 2, 3, 4  # cudaMemcpyKind

_allocations = {}  # size and owner by address
_stream_ordered = set()  # the addresses from cudaMallocAsync that are in use


def ranges_of(device):
    """The start and end of each allocation."""
    return [(start, start + size) for start, (size, owner) in _allocations.copy().items() if owner == device]


def _used_bytes():
    return sum(end - start for start, end in ranges_of(current.device))


def _free_bytes():
    return device_at(current.device).total_bytes - _used_bytes()


def _backing(address):
    return address + BACKING_OFFSET if _BASE <= address < _BASE + BACKING_OFFSET else address


def _owner_of(address, size=1):
    for start, (length, owner) in _allocations.copy().items():
        if start <= address and address + size <= start + length:
            return owner
    is_ours = _BASE <= address < _BASE + 2 * BACKING_OFFSET
    require(not is_ours, Status.INVALID_VALUE, f"{size} bytes at {address:#x} are in no allocation")
    return _PAGEABLE


def _allocate(to, size, owner):
    global _next_address
    forbid_in_strict_capture("an allocation")
    address = _backing(_next_address) if owner == _PINNED else _next_address
    _next_address += (size // mmap.PAGESIZE + 2) * mmap.PAGESIZE
    assert _next_address < _BASE + BACKING_OFFSET, "all addresses are used up"
    require(not libc.mprotect(_backing(address), size, mmap.PROT_READ | mmap.PROT_WRITE), Status.OUT_OF_MEMORY)
    ctypes.memset(_backing(address), 0xFF, min(size, _POISONED_BYTES))  # NaN in every type
    _allocations[address] = size, owner
    put(to, address)


def cudaMalloc(to, size):
    require(size <= _free_bytes() - device_at(current.device).reserved_bytes, Status.OUT_OF_MEMORY)
    _allocate(to, size, current.device)
    peak_bytes[current.device] = max(peak_bytes[current.device], _used_bytes())


def cudaHostAlloc(to, size):
    _allocate(to, size, _PINNED)


def cudaFree(address):
    if not address:
        return
    forbid_in_strict_capture("freeing memory")
    require(address in _allocations, Status.INVALID_VALUE, "no allocation begins there")
    size, owner = _allocations[address]
    for device in range(len(visible_devices())) if owner == _PINNED else [owner]:
        finish_device(device)
    del _allocations[address]
    libc.madvise(_backing(address), size, mmap.MADV_DONTNEED)
    libc.mprotect(_backing(address), size, 0)


def cudaMallocAsync(to, size, stream):
    """In a capture, the allocation is a node of the graph. It cannot be repeated before it has been freed."""
    cudaMalloc(to, size)
    address = Word.from_address(to).value
    enqueue(stream_of(stream), partial(_begin_lifetime, address))


def _begin_lifetime(address):
    require(address not in _stream_ordered, Status.INVALID_VALUE, "a graph has not freed its allocation")
    _stream_ordered.add(address)


def cudaFreeAsync(address, stream):
    """The memory is not released, because a graph may allocate it again."""
    enqueue(stream_of(stream), partial(_stream_ordered.discard, address))


def cudaMemGetInfo(free, total):
    put(free, _free_bytes())
    put(total, device_at(current.device).total_bytes)


def cudaPointerGetAttributes(to, address):
    """Kind of memory, device, address on the device, address on the host."""
    owner = _owner_of(address)
    fields = {_PAGEABLE: (0, -2, 0, address), _PINNED: (1, 0, address, address)}.get(owner, (2, owner, address, 0))
    ctypes.memmove(to, struct.pack("iiQQ", *fields), 24)


def cudaMemcpy2DAsync(to, to_pitch, source, pitch, width, height, kind: Int, stream):
    if not width * height:
        return
    fits = width <= min(pitch, to_pitch) and (height == 1 or max(pitch, to_pitch) < 1 << 31)
    require(fits, Status.INVALID_PITCH, f"pitches {pitch} and {to_pitch}, width {width}")

    def owners():
        return _owner_of(source, pitch * (height - 1) + width), _owner_of(to, to_pitch * (height - 1) + width)

    def copy():
        owners()  # neither side may have been freed
        for row in range(height):
            ctypes.memmove(_backing(to) + row * to_pitch, _backing(source) + row * pitch, width)

    sender, receiver = owners()
    require(kind in (_INFERRED, 2 * (sender >= 0) + (receiver >= 0)), Status.INVALID_VALUE, "wrong direction")
    # CUDA says that a copy of pageable memory "might be synchronous". So the mock reads it as late as any other.
    is_contiguous = height == 1 or to_pitch == width  # the gaps of other copies may belong to other arrays
    written = range(to, to + (width * height if is_contiguous else width))
    work = enqueue(stream_of(stream), copy, written=written)
    if receiver == _PAGEABLE:
        try:
            finish(work)
        finally:
            work.action = None  # after a failure, the caller frees the memory


def cudaMemcpyAsync(to, source, size, kind: Int, stream):
    cudaMemcpy2DAsync(to, size, source, size, size, 1, kind, stream)


def cudaMemcpy(to, source, size, kind: Int):
    """The host waits only until it may use its own memory again."""
    if size and _owner_of(source) == _PAGEABLE:
        staged = ctypes.create_string_buffer(ctypes.string_at(source, size), size)
        cudaMemcpyAsync(to, ctypes.addressof(staged), size, kind, 0)
        enqueue(stream_of(0), lambda: staged)  # keeps it until then
        return
    cudaMemcpyAsync(to, source, size, kind, 0)
    if size and _PINNED in (_owner_of(source), _owner_of(to)):
        finish(stream_of(0).last)


def cudaMemcpyPeerAsync(to, to_device: Int, source, source_device: Int, size, stream):
    matches = not size or (_owner_of(to), _owner_of(source)) == (to_device, source_device)
    require(matches, Status.INVALID_VALUE, "memory of another device")
    cudaMemcpyAsync(to, source, size, _ON_DEVICE, stream)


def cudaMemcpyPeer(to, to_device: Int, source, source_device: Int, size):
    """The copy is ordered with the default streams of both devices and of the current one."""
    peers = legacy_stream(to_device), legacy_stream(source_device)
    enqueue(stream_of(0), after=[enqueue(stream) for stream in peers])
    cudaMemcpyPeerAsync(to, to_device, source, source_device, size, 0)
    for stream in peers:
        enqueue(stream, after=[stream_of(0).last])


def cudaMemsetAsync(to, value: Int, size, stream):
    require(_owner_of(to, size) in (_PINNED, stream_of(stream).device), Status.INVALID_VALUE, "not on this device")
    enqueue(stream_of(stream), lambda: ctypes.memset(_backing(to), value, size))


def cudaMemset(to, value: Int, size):
    cudaMemsetAsync(to, value, size, 0)


def cuMemcpyHtoDAsync_v2(to, source, size, stream):
    cudaMemcpyAsync(to, source, size, _TO_DEVICE, stream)


def cuMemcpyDtoHAsync_v2(to, source, size, stream):
    cudaMemcpyAsync(to, source, size, _TO_HOST, stream)


cudaFreeHost = cudaFree
