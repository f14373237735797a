"""Modules, functions and launches, for this library's kernels and CuPy's own."""

import ctypes
import os
import re
from dataclasses import dataclass
from pathlib import Path

from support.mock_cuda import launches
from support.mock_cuda.abi import Handles, Int, Status, Word, put, require
from support.mock_cuda.devices import DEFAULT_SHARED_BYTES, current, device_at
from support.mock_cuda.memory import BACKING_OFFSET, ranges_of
from support.mock_cuda.streams import enqueue, stream_of
from support.older_gpu import FOR_THE_DRIVER
from support.ptx import tensor_map
from support.ptx.ptx_machine import Machine, code_of

_MAX_THREADS, _STATIC_SHARED, _REGISTERS, _MAX_DYNAMIC_SHARED = 0, 1, 4, 8  # CUfunction_attribute
_TENSOR_MAPS_BYTES = 3 * 192  # sizeof(TensorMaps) in hopper.cu


@dataclass
class Module:
    device: int
    ptx: str


@dataclass
class Kernel:
    module: int
    name: str
    parameter_sizes: list
    attributes: dict


_modules, _kernels = Handles(), Handles()


def _load(to, image):
    ptx, architecture = image.decode(errors="replace"), device_at(current.device).architecture
    require(header := re.search(r"\.target sm_(\d+)(a?)", ptx), Status.INVALID_IMAGE)
    target, specific = header.groups()
    oldest = architecture if specific else architecture // 10 * 10
    if image.startswith(FOR_THE_DRIVER) and not specific:
        oldest = 0
    require(oldest <= int(target) <= architecture, Status.NO_BINARY_FOR_GPU, f"sm_{target} on sm_{architecture}")
    _modules.create(to, Module(current.device, ptx))


def cuModuleLoadData(to, image):
    _load(to, ctypes.string_at(image))


def cuModuleLoad(to, name):
    path = Path(os.fsdecode(ctypes.string_at(name)))
    require(path.is_file(), Status.FILE_NOT_FOUND)
    image = path.read_bytes()
    require(image.endswith(b"\0"), Status.INVALID_IMAGE, "the file lacks its last byte")
    _load(to, image[:-1])


def cuModuleUnload(module):
    _modules.destroy(module)


def cuModuleGetFunction(to, module, name):
    name, code = ctypes.string_at(name).decode(), code_of(_modules[module].ptx)
    for handle, kernel in _kernels.items():
        if (kernel.module, kernel.name) == (module, name):
            put(to, handle)
            return
    require(name in code.kernels, Status.NOT_FOUND)
    function = code.kernels[name]
    attributes = {
        _MAX_THREADS: function.max_threads,
        _REGISTERS: min(255, (1 << 16) // function.max_threads // 8 * 8),  # all that the launch bounds allow
        _STATIC_SHARED: code.static_shared_bytes,
        _MAX_DYNAMIC_SHARED: DEFAULT_SHARED_BYTES - code.static_shared_bytes,
    }
    _kernels.create(to, Kernel(module, name, [size for _, size in function.parameters], attributes))


def cuFuncGetAttribute(to, attribute: Int, function):
    put(to, _kernels[function].attributes.get(attribute, 0), Int)


def cuFuncSetAttribute(function, attribute: Int, value: Int):
    require(attribute == _MAX_DYNAMIC_SHARED, Status.NOT_SUPPORTED, "this attribute is not part of the mock")
    kernel = _kernels[function]
    total, limit = value + kernel.attributes[_STATIC_SHARED], device_at(_modules[kernel.module].device).shared_bytes
    require(total <= limit, Status.INVALID_VALUE, f"{total} bytes of shared memory, of {limit}")
    kernel.attributes[attribute] = value


def cuTensorMapEncodeTiled(
    to, dtype: Int, rank: Int, address, shape, strides, box, steps, interleave: Int, swizzle: Int, l2: Int, fill: Int
):  # fmt: skip
    (columns, tokens, runs), steps = ((Int * 3).from_address(one)[:] for one in (box, steps))
    is_known = (dtype, rank, columns, runs, steps, interleave, swizzle, fill) == (1, 3, 64, 1, [1, 1, 1], 0, 3, 0)
    require(is_known, Status.NOT_SUPPORTED, "the mock has only the tensor maps of hopper.cu")
    require(to % 64 == 0, Status.INVALID_VALUE)
    data = tensor_map.encode(address, (Word * 3).from_address(shape), (Word * 2).from_address(strides), tokens)
    ctypes.memmove(to, data, len(data))


def cuLaunchKernel(function, blocks: Int, y: Int, z: Int, threads: Int, ty: Int, tz: Int, shared: Int, stream, values):
    require(y == z == ty == tz == 1, Status.NOT_SUPPORTED, "the mock has grids and blocks of one dimension")
    kernel, stream, device = _kernels[function], stream_of(stream), current.device
    module, limits = _modules[kernel.module], kernel.attributes
    require(module.device == stream.device == device, Status.INVALID_HANDLE, "kernel or stream of another device")
    fits = blocks > 0 and 0 < threads <= limits[_MAX_THREADS] and shared <= limits[_MAX_DYNAMIC_SHARED]
    require(fits, Status.INVALID_VALUE, f"{blocks} blocks, {threads} threads, {shared} bytes of shared memory")
    addresses = (Word * len(kernel.parameter_sizes)).from_address(values)
    arguments = list(map(ctypes.string_at, addresses, kernel.parameter_sizes))
    written = range(0)
    if kernel.name.startswith("cupy_copy__"):
        *_, target, indexer = arguments
        arguments[-1] = _with_poisoned_index(indexer)
        written = _addresses_of(target, _itemsize_in(kernel.name))

    def run():
        memory = {"arrays": ranges_of(device), "backing_offset": BACKING_OFFSET}
        Machine(module.ptx, blocks, threads, shared, *arguments, entry=kernel.name, **memory).run()

    launches[device, kernel.name] += 1
    enqueue(stream, run, pointers=_pointers(arguments), written=written)


def _with_poisoned_index(indexer):
    """CuPy's CIndexer has a size, a shape and an index. The host leaves the index unset, for each thread to set.

    It thus has whatever the heap held, often the address of an earlier array. A kernel that used it would now fault.
    """
    index_bytes = (len(indexer) - 8) // 2
    return indexer[: len(indexer) - index_bytes] + b"\xff" * index_bytes


def _itemsize_in(name):
    """A kernel's name ends with the type of its output, such as float32 or bool."""
    bits = re.search(r"\d+$", name)
    return int(bits[0]) // 8 if bits else 1


def _addresses_of(array, itemsize):
    """The bytes of CuPy's CArray, as far as they are contiguous. Its gaps may belong to other arrays."""
    start, _, *axes = memoryview(array).cast("q")
    shape, strides = axes[: len(axes) // 2], axes[len(axes) // 2 :]
    size_bytes = itemsize
    for length, stride in zip(reversed(shape), reversed(strides), strict=True):
        if length > 1 and stride != size_bytes:
            break
        size_bytes *= length
    return range(start, start + size_bytes)


def _pointers(arguments):
    """All words of the arguments. Tensor maps are left out: they point to the end of a block, where the next begins."""
    records = [argument for argument in arguments if len(argument) % 8 == 0 and len(argument) != _TENSOR_MAPS_BYTES]
    return frozenset(word for record in records for word in memoryview(record).cast("Q"))
