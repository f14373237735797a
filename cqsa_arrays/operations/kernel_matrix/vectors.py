"""Reads what a kernel matrix is multiplied by, and gives the product to the caller's library."""

from __future__ import annotations

import math
from contextlib import closing
from typing import Any, NamedTuple

import numpy as np

from ...calls.arguments import compute_dtype
from ...scoring.ranges import Range
from ...storage import DeviceSource, HostSource, common_dtype, converted, describe_argument, like, unconverted
from ...storage.arguments.pairing import Axis, axes_of, check_labels
from ...storage.base.dtypes import BFLOAT16, element_dtype
from ...storage.coordinates.stored_labels import StoredLabels, UnreadableLabels, UnreadableLabelsError
from ...system.errors import ArgumentError
from ...system.gpu_scope import gpu_scope, is_cupy


class Vectors(NamedTuple):
    """What the caller has ``given`` as the argument ``name``, as an ``array`` of NumPy, or of CuPy on its ``gpu``.

    ``dtype`` is that of its product. An array on a GPU is converted only by ``columns``, so that a product can be
    refused in a capture before anything is queued.
    """

    given: Any
    name: str
    array: Any
    dtype: np.dtype
    gpu: int | None

    def columns(self, axis: int) -> Any:
        """Return the vectors, which lie along ``axis``, as the columns of a matrix. Call it on the array's GPU."""
        array = _as_dtype(self.array, self.dtype) if is_cupy(self.array) else self.array
        stack = array.swapaxes(0, axis)
        return stack.reshape(len(stack), math.prod(stack.shape[1:]))

    def for_caller(self, product: Any) -> Any:
        """Return the ``product`` as an array of the caller's library, on the device of the vectors."""
        if self.gpu is None:
            return like(product, self.given)
        import cupy

        with gpu_scope(self.gpu):
            if not is_cupy(self.given):  # another library may reuse the memory of its array on another stream
                cupy.cuda.get_current_stream().synchronize()
            return like(cupy.asarray(product), self.given)


def check_vector_labels(given: Any, name: str, axis: int, points: Axis) -> None:
    """Raise ArgumentError if the labels of ``axis`` contradict those of the ``points`` that it is paired with.

    They are not applied, because the product has no labels to show its order, and is often added to the vector.
    """
    if points.labels is None:
        return
    axes = axes_of(given)
    if axes:
        remedy = f"Give it the order of the points, as with reindex(), or pass {name}.values to pair them by position."
        check_labels(axes[axis], points, name, "the kernel matrix", remedy)


def read_vectors(given: Any, name: str, matrix_dtype: np.dtype) -> Vectors:
    """Read a vector, a matrix or a stack of matrices. It is copied unless it is in memory. Raises ArgumentError."""
    if getattr(getattr(given, "dtype", None), "kind", "") == "c":
        remedy = f"Multiply {name}.real and {name}.imag separately."
        raise ArgumentError(name, f"dtype {given.dtype}", "real numbers", remedy)
    if getattr(given, "ndim", 0) > 2 and hasattr(given, "reshape") and not is_cupy(given):
        shape = tuple(given.shape)
        rows = read_vectors(given.reshape(math.prod(shape[:-1]), shape[-1]), name, matrix_dtype)
        return rows._replace(given=given, array=rows.array.reshape(shape))
    try:
        if is_cupy(given) and given.ndim:  # it may have any strides: solvers store their bases by columns
            dtype = _product_dtype(matrix_dtype, element_dtype(given.dtype, "v"))
            return Vectors(given, name, given, dtype, given.data.device_id)
        source = describe_argument(given, "v").tokens()
    except ArgumentError as error:
        raise error.renamed(name) from None
    with closing(source):
        if source.layout.name not in ("n", "nd"):
            found = f"shape {tuple(source.layout.order(source.shape))}"
            raise ArgumentError(name, found, "a vector or a matrix", "Pass a stack of matrices as a NumPy array.")
        dtype = _product_dtype(matrix_dtype, source.dtype)
        if isinstance(source, (HostSource, DeviceSource)):
            block = source.array
        else:
            block = np.empty(source.shape, dtype)
            reader = converted(source, dtype, name) if source.dtype.kind in "iu" else source
            reader.read(Range(0, 1), Range(0, 1), Range(0, source.shape[2]), block)
    array = block[0, 0] if source.layout.name == "nd" else block[0, 0, :, 0]
    return Vectors(given, name, array, dtype, unconverted(source).device_index)


def _product_dtype(matrix_dtype: np.dtype, vector_dtype: np.dtype) -> np.dtype:
    return np.dtype(compute_dtype(common_dtype({matrix_dtype, vector_dtype})))


def _as_dtype(array: Any, dtype: np.dtype) -> Any:
    """Return a CuPy ``array`` as ``dtype``."""
    if array.dtype == BFLOAT16:  # CuPy cannot convert it with every version of CUDA
        array = (array.view("u2").astype("u4") << 16).view("f4")
    return array.astype(dtype, copy=False)


def axis_of_points(points: Any) -> Axis:
    """Return the first axis of ``points``. Labels in a file are copied, because the file may change or be closed."""
    axes = axes_of(points)
    if not axes:
        return Axis()
    name, labels = axes[0]
    if not isinstance(labels, StoredLabels):
        return Axis(name, labels)
    try:
        return Axis(name, _CopiedLabels(labels))
    except UnreadableLabelsError as error:
        return Axis(name, UnreadableLabels(labels.place, len(labels), str(error)))


class _CopiedLabels(StoredLabels):
    """The ``labels`` of a file, in memory."""

    def __init__(self, labels: StoredLabels) -> None:
        self.place = f"a copy of {labels.place}"
        self.gaps = labels.gaps
        self.restarts = labels.restarts
        self.names = getattr(labels, "names", [])  # those of the levels of a MultiIndex
        self._length = len(labels)
        self._labels = np.array(labels[:])

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, part: slice) -> np.ndarray:
        start, stop, _ = part.indices(self._length)
        return self._labels[self._count_before(start) : self._count_before(stop)]

    def _count_before(self, index: int) -> int:
        return index - sum(len(gap & Range(0, index)) for gap in self.gaps)
