"""The matrix products of cuBLAS with sums in float32 and float64, computed by NumPy in the order of their stream.

Unlike the real library, it allocates no workspace.
"""

import ctypes
from dataclasses import dataclass
from functools import partial

import ml_dtypes
import numpy as np

from support.mock_cuda import launches
from support.mock_cuda.abi import Handles, Int, Status, put, require
from support.mock_cuda.devices import current
from support.mock_cuda.memory import BACKING_OFFSET, ranges_of
from support.mock_cuda.streams import enqueue, stream_of

VERSION = 131100  # 13.11.0; tests may change it
_FLOAT, _DOUBLE = 0, 1  # cudaDataType
_DTYPES = {_FLOAT: np.float32, _DOUBLE: np.float64, 2: np.float16, 14: ml_dtypes.bfloat16}
_NO_REDUCED_PRECISION = 16  # the only math mode here besides the default
# The compute types of full precision for each, also under the numbers of cudaDataType.
_COMPUTE_TYPES = {_FLOAT: (0, 68, 69), _DOUBLE: (1, 70, 71)}


@dataclass
class Context:
    device: int
    stream: int = 0
    math_mode: int = 0


_contexts = Handles()


def cublasCreate_v2(to):
    _contexts.create(to, Context(current.device))


def cublasDestroy_v2(handle):
    _contexts.destroy(handle)


def cublasGetVersion_v2(handle, to):
    put(to, VERSION, Int)


def cublasSetStream_v2(handle, stream):
    _contexts[handle].stream = stream


def cublasGetPointerMode_v2(handle, to):
    put(to, 0, Int)


def cublasSetPointerMode_v2(handle, mode: Int):
    require(not mode, Status.NOT_SUPPORTED, "the mock has only the default mode")


def cublasGetMathMode(handle, to):
    put(to, _contexts[handle].math_mode, Int)


def cublasSetMathMode(handle, mode: Int):
    require(mode in (0, _NO_REDUCED_PRECISION), Status.NOT_SUPPORTED, "the mock has no modes of less precision")
    _contexts[handle].math_mode = mode


def _matrices(device, count, data_type, address, leading, stride, shape, transposed=False):
    """The bytes of ``count`` matrices in Fortran's order."""
    (rows, columns), dtype = shape[::-1] if transposed else shape, np.dtype(_DTYPES[data_type])
    require(leading >= rows, Status.INVALID_VALUE, f"leading dimension {leading} for {rows} rows")
    size = dtype.itemsize * ((count - 1) * stride + (columns - 1) * leading + rows)
    inside = any(start <= address and address + size <= end for start, end in ranges_of(device))
    require(inside, Status.INVALID_VALUE, "a matrix is in no allocation of this device")
    memory = (ctypes.c_char * size).from_address(address + BACKING_OFFSET)
    array = np.ndarray((count, rows, columns), dtype, memory, strides=dtype.itemsize * np.array([stride, 1, leading]))
    return array.mT if transposed else array


def cublasGemmStridedBatchedEx(
    handle, turn_a: Int, turn_b: Int, m: Int, n: Int, k: Int, alpha, a, a_type: Int, lda: Int, a_stride, b, b_type: Int,
    ldb: Int, b_stride, beta, c, c_type: Int, ldc: Int, c_stride, count: Int, compute: Int,
):  # fmt: skip
    sums = _DOUBLE if a_type == _DOUBLE else _FLOAT
    is_plain = a_type == b_type and a_type in _DTYPES and c_type in (a_type, sums) and compute in _COMPUTE_TYPES[sums]
    require(is_plain, Status.NOT_SUPPORTED, "the mock sums only in float32 and float64")
    keeps_digits = c_type == sums or _contexts[handle].math_mode == _NO_REDUCED_PRECISION
    require(keeps_digits, Status.NOT_SUPPORTED, "cuBLAS may add partial sums in the type of the result")
    device, stream = _contexts[handle].device, stream_of(_contexts[handle].stream)
    require(device == stream.device == current.device, Status.INVALID_HANDLE, "handle or stream of another device")
    kind = ctypes.c_double if a_type == _DOUBLE else ctypes.c_float
    alpha, beta = kind.from_address(alpha).value, kind.from_address(beta).value
    matrices = partial(_matrices, device, count)

    @np.errstate(all="ignore")
    def run():
        left = matrices(a_type, a, lda, a_stride, (m, k), turn_a)
        right = matrices(b_type, b, ldb, b_stride, (k, n), turn_b)
        out = matrices(c_type, c, ldc, c_stride, (m, n))
        require(not any(np.shares_memory(out, one) for one in (left, right)), Status.INVALID_VALUE, "C overlaps A or B")
        out[...] = alpha * (left.astype(kind) @ right.astype(kind)) + (beta * out.astype(kind) if beta else 0)

    launches[device, "gemm"] += 1
    enqueue(stream, run)


def cublasGemmEx(
    handle, turn_a: Int, turn_b: Int, m: Int, n: Int, k: Int, alpha, a, a_type: Int, lda: Int, b, b_type: Int, ldb: Int,
    beta, c, c_type: Int, ldc: Int, compute: Int,
):  # fmt: skip
    operands = a, a_type, lda, 0, b, b_type, ldb, 0, beta, c, c_type, ldc, 0
    cublasGemmStridedBatchedEx(handle, turn_a, turn_b, m, n, k, alpha, *operands, 1, compute)


def _gemm(
    kind, handle, turn_a: Int, turn_b: Int, m: Int, n: Int, k: Int, alpha, a, lda: Int, b, ldb: Int, beta, c, ldc: Int
):
    cublasGemmEx(handle, turn_a, turn_b, m, n, k, alpha, a, kind, lda, b, kind, ldb, beta, c, kind, ldc, kind)


cublasSgemm_v2, cublasDgemm_v2 = partial(_gemm, _FLOAT), partial(_gemm, _DOUBLE)
