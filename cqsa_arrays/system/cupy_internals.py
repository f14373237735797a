"""Every use of an interface that CuPy does not document: bindings of NVRTC and cuBLAS, and exception classes.

setup.py bounds CuPy's major version for the sake of this file. If the binding is missing all the same, ``devices``
reports the GPU as unusable, and the CPU computes.

``cupy.RawModule(code=...)`` cannot replace the binding: it compiles for ``sm_90``, which lacks the warp-group
instructions of ``sm_90a``.
"""

from __future__ import annotations

import ctypes
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, NamedTuple

from .errors import CompilerError, KernelError
from .platforms import host

_OUT_OF_MEMORY = 2  # the status, in both the runtime and the driver
# Drivers also refuse page-locked memory as an invalid value, or as a failed call of the operating system.
_PAGE_LOCKING_REFUSALS = frozenset({1, _OUT_OF_MEMORY, 304})
# The statuses that a kernel can cause, in both the runtime and the driver. Others come from the GPU, the driver or the
# installation, such as an error of the memory's ECC.
_KERNEL_STATUSES = frozenset({
    1, 9, 98, 701,  # a launch with an invalid value, grid or function, or with too many registers
    200, 209, 218, 222,  # code that is invalid, or is not for this GPU or driver
    700, 702, 710, 714, 715, 716, 717, 718, 719,  # a crash, or a kernel that does not end
})  # fmt: skip
_NVRTC_ERROR_COMPILATION = 6
# cuBLAS reports a full GPU as NOT_INITIALIZED or as ALLOC_FAILED.
_CUBLAS_WITHOUT_MEMORY = (1, 3)
_CUBLAS = "cupy_backends.cuda.libs.cublas"
_COMPUTE_DEFAULT = 1  # CuPy's COMPUTE_TYPE_DEFAULT
# CuPy has one compute type for the process, so the last thread that leaves ``without_tf32`` restores it.
_lock = threading.Lock()
_users: set[object] = set()
_restore = ExitStack()
# From the headers of cuBLAS: cudaDataType, compute types, and a math mode that keeps partial sums in the compute type.
_DATA_TYPES = {"float32": 0, "float64": 1, "float16": 2, "bfloat16": 14}
_COMPUTE_32F = 68
_COMPUTE_64F = 70
_DEFAULT_ALGORITHM = -1
_NO_REDUCED_PRECISION = 16
# cublasOperation_t.
_NOT_TRANSPOSED = 0
_TRANSPOSED = 1
_ITEMSIZES = {"float32": 4, "float64": 8, "float16": 2, "bfloat16": 2}
# On these compute capabilities, cuBLAS from 13.1.0 to before 13.6.1 has a fault in batched products whose factor has a
# stride of 0 (NVIDIA's issues 6040940 and 5996751). A version is 10000 * major + 100 * minor + patch.
_STRIDE_FAULT_CAPABILITIES = ("120", "121")
_STRIDE_FAULT_VERSIONS = range(130100, 130601)


def nvrtc_version() -> str:
    """Return the version of the compiler, such as "13.0"."""
    return ".".join(map(str, _cuda().nvrtc.getVersion()))


def architecture(capability: tuple[int, int]) -> str | None:
    """Return the newest architecture of NVRTC that runs on a device, such as "sm_89", or None if there is none."""
    major, minor = capability
    fitting = [arch for arch in _cuda().nvrtc.getSupportedArchs() if 10 * major <= arch <= 10 * major + minor]
    return f"sm_{max(fitting)}" if fitting else None


def compile_cubin(text: str, options: Sequence[str]) -> bytes:
    """Return the machine code of the CUDA C++ ``text``. Raises KernelError with the compiler's log.

    That is a CompilerError unless the text has errors.
    """
    nvrtc = _cuda().nvrtc
    program = nvrtc.createProgram(text, "attend.cu", (), ())
    try:
        nvrtc.compileProgram(program, tuple(options))
        return bytes(nvrtc.getCUBIN(program)) + b"\0"  # CuPy drops the last byte, as if it ended a string
    except nvrtc.NVRTCError as error:
        kind = KernelError if error.status == _NVRTC_ERROR_COMPILATION else CompilerError
        raise kind(f"NVRTC {nvrtc_version()}: {error}: {nvrtc.getProgramLog(program)}") from error
    finally:
        nvrtc.destroyProgram(program)


class Matrices(NamedTuple):
    """Row-major matrices on the device. Rows are ``pitch`` elements apart, and matrices ``stride`` elements."""

    address: int
    dtype: str
    pitch: int
    stride: int

    def starting_at(self, index: int) -> Matrices:
        """Return the matrices from number ``index`` on."""
        return self._replace(address=self.address + index * self.stride * _ITEMSIZES[self.dtype])


def _gemm_arguments(matrices: Matrices, *, batched: bool) -> tuple[int, ...]:
    """The arguments that describe one operand to cuBLAS. Only the batched product takes a stride."""
    arguments = matrices.address, _DATA_TYPES[matrices.dtype], matrices.pitch
    return (*arguments, matrices.stride) if batched else arguments


def multiply_transposed(a: Matrices, b: Matrices, out: Matrices, shape: tuple[int, ...], *, adds: bool) -> None:
    """Write ``a @ b.T`` to ``out`` on the current stream, or add it. ``shape`` is (matrices, rows, depth, columns).

    Sums are float32 or float64, never TF32. ``cupy.matmul`` would follow ``CUPY_TF32``, let cuBLAS add partial sums in
    16 bits, and allow no wider result.
    """
    count, rows, depth, columns = shape
    if count > 1 and 0 in (a.stride, b.stride) and _has_stride_fault():
        for index in range(count):
            _gemm(a.starting_at(index), b.starting_at(index), out.starting_at(index), (1, rows, depth, columns), adds)
    else:
        _gemm(a, b, out, shape, adds)


def _has_stride_fault() -> bool:
    """Whether cuBLAS cannot be trusted with a stride of 0 between matrices on the current GPU."""
    if _cuda().Device().compute_capability not in _STRIDE_FAULT_CAPABILITIES:
        return False
    return cublas().getVersion(cublas_handle()) in _STRIDE_FAULT_VERSIONS


def _gemm(a: Matrices, b: Matrices, out: Matrices, shape: tuple[int, ...], adds: bool) -> None:
    """Do the work of ``multiply_transposed`` in one call of cuBLAS."""
    library = cublas()
    handle = cublas_handle()
    count, rows, depth, columns = shape
    real, compute = (ctypes.c_double, _COMPUTE_64F) if out.dtype == "float64" else (ctypes.c_float, _COMPUTE_32F)
    # cuBLAS computes alpha * product + beta * out. It reads both numbers by address, in the type of its sums.
    alpha = real(1)
    beta = real(1 if adds else 0)
    previous_mode = library.getMathMode(handle)
    # cuBLAS is column-major, so it computes the transposed product: ``b`` comes first, and is transposed.
    # Each operand is (address, type, pitch), and its stride if there are several matrices.
    first, second, result = (_gemm_arguments(matrices, batched=count != 1) for matrices in (b, a, out))
    product = (
        _TRANSPOSED, _NOT_TRANSPOSED, columns, rows, depth,
        ctypes.addressof(alpha), *first, *second, ctypes.addressof(beta), *result,
    )  # fmt: skip
    library.setMathMode(handle, _NO_REDUCED_PRECISION)
    try:
        if count == 1:
            library.gemmEx(handle, *product, compute, _DEFAULT_ALGORITHM)
        else:
            library.gemmStridedBatchedEx(handle, *product, count, compute, _DEFAULT_ALGORITHM)
    finally:
        library.setMathMode(handle, previous_mode)


@contextmanager
def without_tf32() -> Iterator[None]:
    """Multiply float32 in full precision. With ``CUPY_TF32=1``, cuBLAS would keep 11 bits of each factor."""
    import cupy

    core = cupy._core
    user = object()
    try:
        with _lock:
            if not _users:
                _restore.callback(core.set_compute_type, "f4", core.get_compute_type("f4"))
                core.set_compute_type("f4", _COMPUTE_DEFAULT)
            _users.add(user)
        yield
    finally:
        with _lock:
            _users.discard(user)
            if not _users:
                _restore.close()


def runtime_error() -> Any:
    """Return the exception class for a status of CUDA's runtime; instances have it as ``status``."""
    return _cuda().runtime.CUDARuntimeError


@cache
def driver_library() -> ctypes.CDLL:
    """Return CUDA's driver, for functions that CuPy does not bind. They return a status for ``driver_error``."""
    return ctypes.CDLL(host.CUDA_DRIVER)


def driver_error() -> Any:
    """Return the exception class for a status of CUDA's driver."""
    return _cuda().driver.CUDADriverError


def cublas() -> Any:
    """Return CuPy's binding of cuBLAS. Raises ImportError if the library is missing.

    Only this attribute makes CuPy look for the library where pip has put it. Importing the binding by name does not.
    """
    return _cuda().cublas


def cublas_handle() -> int:
    """Return this thread's handle of cuBLAS on the current GPU. A new one may need the idle memory of CuPy's pool."""
    import cupy

    try:
        return cupy.cuda.get_cublas_handle()
    except cublas().CUBLASError as error:
        if error.status not in _CUBLAS_WITHOUT_MEMORY:
            raise
    cupy.get_default_memory_pool().free_all_blocks()
    return cupy.cuda.get_cublas_handle()


def library_errors() -> tuple[Any, ...]:
    """Return the exception classes of CUDA's runtime and driver, of CuPy's compiler, and of cuBLAS if it is loaded."""
    classes = runtime_error(), driver_error(), _cuda().compiler.CompileException
    binding = sys.modules.get(_CUBLAS)
    return classes if binding is None else (*classes, binding.CUBLASError)


def is_out_of_memory(error: BaseException | None) -> bool:
    """Whether ``error`` is that of CUDA's runtime or driver for a lack of memory."""
    return getattr(error, "status", None) == _OUT_OF_MEMORY


def is_page_locking_refused(error: BaseException) -> bool:
    """Whether ``error``, which an allocation of page-locked memory has raised, means that the system grants no more."""
    return getattr(error, "status", None) in _PAGE_LOCKING_REFUSALS


def is_kernel_fault(error: BaseException) -> bool:
    """Whether ``error`` is a status of CUDA's runtime or driver that the kernel itself can have caused."""
    return isinstance(error, (runtime_error(), driver_error())) and error.status in _KERNEL_STATUSES


def is_cublas_without_memory(error: BaseException) -> bool:
    """Whether ``error`` is one by which cuBLAS reports a full GPU."""
    binding = sys.modules.get(_CUBLAS)
    return binding is not None and isinstance(error, binding.CUBLASError) and error.status in _CUBLAS_WITHOUT_MEMORY


def gpu_uuid(index: int) -> str:
    """Return the identity of GPU ``index``, which differs between cards.

    It has all 16 bytes of the UUID, except that CuPy before 14.3 ends it at its first byte of 0.
    """
    return bytes(_cuda().runtime.getDeviceProperties(index).get("uuid", b""))[:16].hex()


def pool_error() -> Any:
    """Return the exception class of a memory pool that cannot allocate."""
    return _cuda().memory.OutOfMemoryError


def _cuda() -> Any:
    import cupy

    return cupy.cuda
