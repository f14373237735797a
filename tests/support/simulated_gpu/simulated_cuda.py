"""A simulated GPU behind the names of CuPy that the engine uses, to run the engine where there is none.

Work on streams is carried out late and in any order that streams and events allow, set by a seed: what the engine
forgets to order comes out wrong in some run, as on a real device. Some streams are starved, which is worse than chance.
The kernel is the formula in float64.
"""

from __future__ import annotations

import ctypes
import os
import sys
import traceback
import types
from collections.abc import Callable, Mapping
from contextlib import contextmanager, nullcontext
from importlib.machinery import ModuleSpec
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import ml_dtypes
import numpy as np

from cqsa_arrays.kernels.cuda.call import CALL, ELEMENT_KINDS
from cqsa_arrays.kernels.cuda.window import WINDOW_RECORD
from cqsa_arrays.system import devices, gpu_health
from support.ptx import tensor_map
from support.simulated_gpu.simulated_masks import Fill
from support.simulated_gpu.simulated_scores import Pairs
from support.simulated_gpu.simulated_scores import scores as scores_of
from support.simulated_gpu.simulated_streams import (
    TOTAL_BYTES,
    CudaError,
    Device,
    Event,
    Stream,
    begin,
    current_device,
    get_current_stream,
    require_same_device,
    simulator,
    stream_of,
)
from support.simulated_gpu.simulated_windows import shown_pairs

exp, log = np.exp, np.log
KINDS = {number: np.dtype(getattr(ml_dtypes, name, name)) for name, number in ELEMENT_KINDS.items()}


class Memory:
    """Device memory, full of bytes that make NaN of any float."""

    def __init__(self, size_bytes: int) -> None:
        # The garbage collector may free it when another simulator is at work.
        self.device, self._simulator = current_device(), simulator()
        self._simulator.take(size_bytes, self.device)
        self.bytes = np.full(size_bytes, 0xFF, np.uint8)

    def __del__(self) -> None:
        if hasattr(self, "bytes"):
            self._simulator.give_back(len(self.bytes), self.device)


class MemoryPointer(NamedTuple):
    memory: Memory
    offset: int

    def __add__(self, offset: int) -> MemoryPointer:
        return MemoryPointer(self.memory, self.offset + offset)

    @property
    def ptr(self) -> int:
        return self.memory.bytes.ctypes.data + self.offset

    @property
    def device_id(self) -> int:
        return self.memory.device


def unowned_memory(ptr: int, size_bytes: int, owner: list[MemoryPointer], device: int) -> SimpleNamespace:
    whole = owner[0].memory.bytes
    return SimpleNamespace(bytes=whole[ptr - whole.ctypes.data :][:size_bytes], device=device)


class ArrayData(NamedTuple):
    """The ``data`` of an array: a pointer that does not keep its memory alive."""

    ptr: int
    device_id: int

    def __add__(self, offset: int) -> ArrayData:
        return ArrayData(self.ptr + offset, self.device_id)


class Array(np.ndarray):
    """``cupy.ndarray``: made at a place of some memory."""

    def __new__(cls, shape, dtype=float, memptr=None, strides=None):
        if memptr is None:
            return np.full(shape, np.nan if np.dtype(dtype).kind == "f" else 99, dtype).view(cls)
        size = int(np.prod(shape)) * np.dtype(dtype).itemsize
        if isinstance(memptr, ArrayData):
            require_same_device(memptr.device_id, current_device())
            if strides is not None:
                size = int(np.dot(np.subtract(shape, 1), strides)) + np.dtype(dtype).itemsize
            return np.ndarray(shape, dtype, bytes_at(memptr.ptr, size), 0, strides).view(cls)
        assert strides is None
        memory, offset = memptr
        return memory.bytes[offset : offset + size].view(dtype).reshape(shape).view(cls)

    def __array_finalize__(self, of) -> None:
        self._device = getattr(of, "_device", current_device())

    @property
    def data(self):
        return ArrayData(self.ctypes.data, self._device)

    @property
    def device(self):
        return Device(self._device)

    def __dlpack_device__(self):
        return 2, self._device

    def __setitem__(self, key, value) -> None:
        """Fills and copies are work on the current stream, which must be one of the array's device."""
        require_same_device(self._device, current_device())
        to = np.asarray(self)
        source = np.asarray(value) if isinstance(value, Array) else np.array(value)
        get_current_stream().put(lambda: to.__setitem__(key, source))

    def __array_ufunc__(self, ufunc, method, *inputs, out=(), **named):
        get_current_stream().synchronize()
        plain = [np.asarray(x) if isinstance(x, Array) else x for x in inputs]
        if out:
            named["out"] = tuple(np.asarray(x) for x in out)
        found = getattr(ufunc, method)(*plain, **named)
        return out[0] if out else found.view(Array) if isinstance(found, np.ndarray) else found

    def get(self, order: str = "K", out: np.ndarray | None = None) -> np.ndarray:
        get_current_stream().synchronize()
        if out is None:
            return np.array(self, order=order)
        assert self.flags.c_contiguous
        assert out.flags.c_contiguous
        assert out.shape == self.shape
        out[...] = np.asarray(self)
        return out

    @property
    def __cuda_array_interface__(self):
        return self.__array_interface__


def bytes_at(ptr: int, size_bytes: int) -> np.ndarray:
    return np.frombuffer((ctypes.c_ubyte * size_bytes).from_address(ptr), np.uint8)


def memcpy_async(to: int, source: int, size_bytes: int, kind: int, stream: int) -> None:
    def copy() -> None:
        bytes_at(to, size_bytes)[:] = bytes_at(source, size_bytes)

    stream_of(stream).put(copy)


def memcpy_2d_async(to, to_pitch, source, source_pitch, width, height, kind, stream) -> None:
    if min(to_pitch, source_pitch) < width:
        raise CudaError("cudaErrorInvalidPitchValue")
    simulator().copies_2d += 1

    def copy() -> None:
        for row in range(height):
            bytes_at(to + row * to_pitch, width)[:] = bytes_at(source + row * source_pitch, width)

    stream_of(stream).put(copy)


def pointer_attributes(ptr: int):
    return SimpleNamespace(type=1 if any(a <= ptr < b for a, b in simulator().locked) else 0)


def lock(array: np.ndarray) -> np.ndarray:
    """Make the simulated device take ``array`` for page-locked."""
    simulator().locked.append((array.ctypes.data, array.ctypes.data + array.nbytes))
    return array


class PinnedMemory:
    def __init__(self, size_bytes: int) -> None:
        self.bytes = np.full(size_bytes, 0xFF, np.uint8)


# ---- the driver, as compiled code calls it


def driver_function(*kinds: type) -> Callable[[Callable[..., object]], object]:
    """Makes a C function that returns an error if the Python function raises one."""

    def made(function: Callable[..., object]) -> object:
        def called(*given: int) -> int:
            try:
                function(*given)
            except (AssertionError, LookupError, CudaError):
                traceback.print_exc()
                return CudaError.status
            return 0

        return ctypes.CFUNCTYPE(ctypes.c_int, *kinds)(called)

    return made


ADDRESS, SIZE = ctypes.c_uint64, ctypes.c_size_t
CONTEXT = 12345


@driver_function(ADDRESS)
def set_context(context: int) -> None:
    assert context == CONTEXT


@driver_function(ADDRESS, ADDRESS, SIZE, ADDRESS)
def to_device(to: int, source: int, size_bytes: int, stream: int) -> None:
    memcpy_async(to, source, size_bytes, 1, stream)


@driver_function(ADDRESS, ADDRESS, SIZE, ADDRESS)
def to_host(to: int, source: int, size_bytes: int, stream: int) -> None:
    memcpy_async(to, source, size_bytes, 2, stream)


@driver_function(ADDRESS, ADDRESS)
def event_record(event: int, stream: int) -> None:
    Event.everyone[event].record(stream_of(stream))


@driver_function(ADDRESS)
def event_synchronize(event: int) -> None:
    Event.everyone[event].synchronize()


@driver_function(ADDRESS, ADDRESS, ctypes.c_uint)
def stream_wait(stream: int, event: int, flags: int) -> None:
    stream_of(stream).wait_event(Event.everyone[event])


def driver() -> list[int]:
    """In the order of ``native.DRIVER_FUNCTIONS``, for a thread that uses the device."""
    assert getattr(simulator().current, "context", False), "no context is current"
    functions = (set_context, to_device, to_host, event_record, event_synchronize, stream_wait)
    return [CONTEXT, *(ctypes.cast(each, ctypes.c_void_p).value for each in functions)]


# ---- the kernel


def array_at(ptr: int, shape: tuple[int, ...], strides, dtype: np.dtype) -> np.ndarray:
    steps = [int(step) * dtype.itemsize for step in strides]
    size = sum((n - 1) * step for n, step in zip(shape, steps, strict=True)) + dtype.itemsize
    return np.ndarray(shape, dtype, (ctypes.c_ubyte * size).from_address(int(ptr)), 0, steps)


class Function:
    """``attend`` as call.cuh describes it."""

    def __init__(self, macros: Mapping[str, str]) -> None:
        self._element, self._macros = KINDS[int(macros["ELEMENT"])], macros
        self._real = np.dtype("f8" if self._element == np.float64 else "f4")
        self._device, self.num_regs = current_device(), 2048 // int(macros.get("WARPS", 8)) // 8 * 8

    def __call__(self, grid, block, arguments, shared_mem=0) -> None:
        require_same_device(self._device, current_device())
        argument = arguments[0].copy()
        simulator().launches += 1
        if simulator().fail_at is not None and simulator().launches >= simulator().fail_at:
            raise CudaError("an illegal memory access was encountered")
        if "CONDITION" in self._macros:
            from cqsa_arrays.kernels.cuda.mask_filler import FILL  # it imports CuPy, which is simulated by now

            get_current_stream().put(lambda: Fill(argument.view(FILL)[0], array_at).run(self._macros["CONDITION"]))
        else:
            window = None
            if len(arguments) > 1 and arguments[1].nbytes == WINDOW_RECORD.itemsize:  # other ones are tensor maps
                window = arguments[1].copy().view(WINDOW_RECORD)[0]
            get_current_stream().put(lambda: self._compute(argument.view(CALL)[0], window))

    def _compute(self, call, window) -> None:
        for part in range(max(1, int(call["parts"]))):
            self._compute_part(call, window, part)

    def _compute_part(self, call, window, part: int) -> None:
        rows = (int(call["batches"]), int(call["heads"]), int(call["query_tokens"]))
        dim, value_dim = int(call["head_dim"]), int(call["value_dim"])
        state = None
        if call["m"]:
            acc_at, stat_at = (int(call[name]["batch"]) * rows[0] * part for name in ("acc_strides", "stat_strides"))
            size = self._real.itemsize
            acc = array_at(int(call["acc"]) + acc_at * size, (*rows, value_dim), (*call["acc_strides"], 1), self._real)
            m, normalizer = (
                array_at(int(call[name]) + stat_at * size, rows, call["stat_strides"], self._real)
                for name in ("m", "l")
            )
            state = (acc, m, normalizer)
        m, normalizer, acc = np.full(rows, -np.inf), np.zeros(rows), np.zeros((*rows, value_dim))
        if state is not None and not call["fresh"]:
            seen = state[2] != 0
            m, normalizer = np.where(seen, state[1], -np.inf), np.where(seen, state[2], 0.0)
            acc = np.where(seen[..., None], state[0], 0.0)
        for piece in call["pieces"][: int(call["piece_count"])]:
            m, normalizer, acc = self._merged(call, window, piece, rows, dim, value_dim, (m, normalizer, acc), part)
        if call["merged"]:
            m, normalizer, acc = self._with_partial(call, (m, normalizer, acc))
        if call["out"]:
            self._finish(call, rows, value_dim, m, normalizer, acc)
        elif state is not None:
            state[0][...], state[1][...], state[2][...] = acc, m, normalizer

    def _with_partial(self, call, before):
        """``before`` together with the states of all parts, as merge.cu finds them."""
        parts, shape = int(call["merged"]), before[2].shape
        size = parts * before[2].size
        flat = array_at(call["partial"], (size + 2 * parts * before[0].size,), (1,), self._real).astype("f8")
        accs, (bases, sums) = flat[:size].reshape(parts, *shape), flat[size:].reshape(2, parts, *shape[:3])
        m, normalizer, acc = before
        for part in range(parts):
            seen = sums[part] != 0
            new = np.maximum(m, np.where(seen, bases[part], -np.inf))
            old, fresh = (
                np.where(x == -np.inf, 0, exp(x - np.where(new == -np.inf, 0, new))) for x in (m, bases[part])
            )
            acc = acc * old[..., None] + np.where(seen[..., None], accs[part], 0) * fresh[..., None]
            m, normalizer = new, normalizer * old + sums[part] * fresh
        return m, normalizer, acc

    def _merged(self, call, window, piece, rows, dim, value_dim, before, part):
        batch, heads, count = rows
        tokens = int(piece["tokens"])
        q = array_at(call["queries"], (*rows, dim), (*call["query_strides"], 1), self._element).astype("f8")
        group = int(call["heads_per_key"])
        key_shape = batch, heads // group, tokens
        k = array_at(piece["keys"], (*key_shape, dim), (*call["key_strides"], 1), self._element).astype("f8")
        v = array_at(piece["values"], (*key_shape, value_dim), (*call["value_strides"], 1), self._element)
        k, v = k.repeat(group, axis=1), v.repeat(group, axis=1)
        row = int(call["query_start"]) + np.arange(count)[:, None] % int(call["tokens"])
        key = int(piece["start"]) + np.arange(tokens)
        if window is not None:
            seen = shown_pairs(window, array_at, rows, row, key)
        elif call["row_low"]:
            low, high = (self._bounds(call, name, rows) for name in ("row_low", "row_high"))
            seen = (key >= low[..., None]) & (key < high[..., None])
        else:
            seen = (key <= row + call["high_diagonal"]) & (key >= row + call["low_diagonal"])
        if call["parts"] > 1:
            begin = int(call["pieces"][0]["start"]) + part * int(call["part_keys"])
            seen = seen & (key >= begin) & (key < begin + int(call["part_keys"]))
        at = Pairs(call, self._real, array_at, key)
        if "SQUARES" in self._macros:
            differences = q[..., :, None, :] - k[..., None, :, :]
            products = np.square(differences * at.factors(dim)).sum(-1)
        else:
            products = q @ k.swapaxes(2, 3)
            products *= float(call["scale"])
        scores = scores_of(products, self._macros, at) + self._bias_of_pairs(call, rows, key)
        if "SELECTS" in self._macros:
            mask_rows = np.arange(count)
            if call["mask_rows"]:
                mask_rows = array_at(call["mask_rows"], (count,), (1,), np.dtype("i4"))
            mask_shape = batch, heads, int(mask_rows[-1]) + 1
            shown = self._columns(call, call["mask"], "mask", np.dtype(bool), mask_shape, key - call["mask_start"])
            seen = seen & shown[:, :, mask_rows]
        np.copyto(scores, -np.inf, where=~seen)
        m, normalizer, acc = before
        new = np.maximum(m, scores.max(3))
        base = np.where(new == -np.inf, 0.0, new)
        scores -= base[..., None]
        weights, alpha = exp(scores), exp(m - base)
        return new, normalizer * alpha + weights.sum(3), acc * alpha[..., None] + weights @ v.astype("f8")

    def _bounds(self, call, name, rows):
        """The bound ``name`` of each row, (batch, heads, rows)."""
        steps = call["bound_steps"]
        batch, head, row = np.indices(rows, sparse=True)
        row = row % call["tokens"]
        at = batch * steps["batch"] + head * steps["head"] + row * steps["row"]
        bounds = array_at(call[name], (int(at.max()) + 1,), (1,), np.dtype("i8"))[at]
        return bounds if steps["row"] else bounds + call["query_start"] + row

    def _bias_of_pairs(self, call, rows, key):
        if "PAIRS" not in self._macros:
            return 0.0
        return self._columns(call, call["pairs"], "pair", KINDS[int(self._macros["PAIRS"])], rows, key).astype("f8")

    def _columns(self, call, address, name, kind, rows, columns):
        columns = columns * (call[f"{name}_keys"] > 1)
        assert 0 <= columns[0] <= columns[-1] < call[f"{name}_keys"]
        return array_at(address, (*rows, columns[-1] + 1), (*call[f"{name}_strides"].tolist(), 1), kind)[..., columns]

    def _finish(self, call, rows, value_dim, m, normalizer, acc) -> None:
        empty = normalizer == 0
        share = np.where(empty, 1, normalizer)
        out = array_at(call["out"], (*rows, value_dim), (*call["out_strides"], 1), KINDS[int(call["out_kind"])])
        out[...] = (acc / share[..., None]).astype(out.dtype)
        out[empty] = call["empty_value"]
        if call["lse"]:
            lse = array_at(call["lse"], rows, call["lse_strides"], self._real)
            lse[...] = np.where(empty, -np.inf, m + log(share))


class Nvrtc:
    """Machine code is the options, one a line. A program is the list of its options: threads compile side by side."""

    NVRTCError = type("NVRTCError", (RuntimeError,), {"status": 6})

    def __init__(self) -> None:
        self.compiled = 0

    @staticmethod
    def getVersion() -> tuple[int, int]:
        return 13, 0

    @staticmethod
    def getSupportedArchs() -> tuple[int, ...]:
        return 75, 80, 90, 100

    def createProgram(self, text: str, name: str, headers: tuple[str, ...], includes: tuple[str, ...]) -> list[str]:
        assert "attend" in text
        return []

    def compileProgram(self, program: list[str], options: tuple[str, ...]) -> None:
        program[:] = options
        self.compiled += 1
        if not set(program) & {"-arch=sm_90", "-arch=sm_90a"}:
            raise self.NVRTCError("compilation failed")

    def getProgramLog(self, program: list[str]) -> str:
        return f"no such architecture: {' '.join(program)}"

    def getCUBIN(self, program: list[str]) -> bytes:
        return "\n".join(program).encode()

    def destroyProgram(self, program: list[str]) -> None:
        program.clear()


class RawModule:
    """A module is loaded from the options that it was compiled with."""

    def __init__(self, *, path: str) -> None:
        options = Path(path).read_text().split("\n")
        macros = (option[2:].partition("=") for option in options if option.startswith("-D"))
        self._macros = {name: value for name, _, value in macros}

    def get_function(self, name: str) -> Function:
        return Function(self._macros)


class EmptyPool:
    """A memory pool without idle blocks. The real one is tested on the mock of CUDA."""

    OutOfMemoryError = type("OutOfMemoryError", (MemoryError,), {})

    malloc = None  # arrays come from ``from_pool``, whatever the allocator

    def free_bytes(self) -> int:
        return 0

    def free_all_blocks(self) -> None:
        pass


def filled(shape, value, dtype) -> Array:
    array = from_pool(shape, dtype)
    array[...] = value
    return array


def from_pool(shape, dtype) -> Array:
    """An array whose memory outlives it, as that of CuPy's pool does for work that was put on the stream before."""
    array = Array(shape, dtype)
    simulator().pool.append(array)
    return array


def modules() -> dict[str, types.ModuleType]:
    """The modules to be put in ``sys.modules``."""

    def module(name: str, **content: object) -> types.ModuleType:
        made = types.ModuleType(name)
        made.__dict__.update(content, __spec__=ModuleSpec(name, None))
        return made

    runtime = module(
        "cupy.cuda.runtime",
        CUDARuntimeError=CudaError, memcpyAsync=memcpy_async, memcpy2DAsync=memcpy_2d_async, memcpyHostToDevice=1,
        memcpyDeviceToHost=2, memcpyDefault=4, memoryTypeHost=1, getDevice=current_device,
        deviceGetAttribute=lambda attribute, device: {16: 1 << 20}[attribute],  # multiprocessors: launches are whole
        pointerGetAttributes=pointer_attributes, getDeviceCount=lambda: simulator().devices,
        memGetInfo=lambda: (TOTAL_BYTES - simulator().used_of[current_device()], TOTAL_BYTES),
        getDeviceProperties=lambda index: {"name": b"simulated", "totalGlobalMem": TOTAL_BYTES, "major": 9, "minor": 0},
    )  # fmt: skip
    cuda = module(
        "cupy.cuda",
        Device=Device, Event=Event, Memory=Memory, MemoryPointer=MemoryPointer, UnownedMemory=unowned_memory,
        PinnedMemory=PinnedMemory, PinnedMemoryPointer=lambda memory, offset: memory.bytes, Stream=Stream,
        alloc_pinned_memory=lambda size_bytes: np.empty(size_bytes, np.uint8),
        get_current_stream=get_current_stream, runtime=runtime, nvrtc=Nvrtc(), memory=EmptyPool,
        MemoryPool=EmptyPool, MemoryAsyncPool=EmptyPool, get_allocator=lambda: None, using_allocator=nullcontext,
        driver=SimpleNamespace(CUDADriverError=type("CUDADriverError", (RuntimeError,), {})),
        compiler=SimpleNamespace(CompileException=type("CompileException", (Exception,), {})),
    )  # fmt: skip
    cupy = module(
        "cupy",
        cuda=cuda, ndarray=Array, empty=from_pool, full=filled, RawModule=RawModule, get_default_memory_pool=EmptyPool,
        broadcast_to=lambda array, shape: np.broadcast_to(array, shape, subok=True),
        zeros=lambda shape, dtype: filled(shape, 0, dtype),
        asarray=lambda array, dtype=None: (
            array if isinstance(array, Array) and dtype in (None, array.dtype) else np.asarray(array, dtype).view(Array)
        ), asnumpy=lambda array: array.get(),
    )  # fmt: skip
    return {made.__name__: made for made in (cupy, cuda, runtime)}


def forget_devices() -> None:
    """Clear what the package remembers of CuPy and its GPUs."""
    for cached in (devices.describe_gpu, devices.warn_of_cpu, gpu_health._import_obstacle, gpu_health.kernel_obstacle):
        cached.cache_clear()


def _forget_module(name: str) -> types.ModuleType:
    """Take a module out of ``sys.modules``, and out of its package, where ``from package import`` looks first."""
    module = sys.modules.pop(name)
    package, _, attribute = name.rpartition(".")
    if package in sys.modules and vars(sys.modules[package]).get(attribute) is module:
        delattr(sys.modules[package], attribute)
    return module


@contextmanager
def simulated_gpu(seed: int):
    """``cupy`` is the simulator meanwhile, and what was imported with it is forgotten afterwards."""
    here = "cqsa_arrays.kernels.cuda"
    ours = (
        "cupy",
        "cqsa_arrays.engine.cuda",
        f"{here}.kernel",
        f"{here}.cubin",
        f"{here}.mask_filler",
        f"{here}.recording",
        f"{here}.uploads",
        f"{here}.window_kernel",
        "cqsa_arrays.operations.attention.cuda",
    )

    def concerned() -> list[str]:
        kept = "cqsa_arrays.engine.cuda.native"  # compiled once; it knows nothing of CuPy
        return [name for name in sys.modules if name.startswith(ours) and name != kept]

    before = {name: _forget_module(name) for name in concerned()}
    begin(seed)
    sys.modules.update(modules())
    from cqsa_arrays.engine.cuda import patches, self_test, transfer

    self_test._self_test = lambda *_: True  # there is no kernel to test, and tests count launches and memory
    patches.copy_passes = lambda *_: True
    transfer._driver = lambda names: driver()
    forget_devices()
    try:
        with (
            TemporaryDirectory() as cache,
            patch.dict(os.environ, CUPY_CACHE_DIR=cache),
            patch(f"{here}.tensor_maps.encode", tensor_map.encode),
            patch.multiple(devices, MIN_GPU_FLOPS=0, MIN_GPU_FLOPS_PER_BYTE=0),  # small calls go to the GPU, too
        ):
            yield simulator()
    finally:
        for name in concerned():
            _forget_module(name)
        sys.modules.update(before)
        for name, module in before.items():
            package, _, attribute = name.rpartition(".")
            if package in sys.modules:
                setattr(sys.modules[package], attribute, module)
        forget_devices()
