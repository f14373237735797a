"""The arrays that a caller gives as ``out``: their checks, and copies to them."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from itertools import combinations
from typing import Any

import numpy as np

from ..engine import Inputs
from ..planner.buffers import STAGING_BYTES
from ..scoring.ranges import Range
from ..storage import (
    ArraySink,
    Output,
    as_array,
    as_source,
    is_on_gpu,
    overlaps_itself,
    refuse_mask,
    share_elements,
)
from ..storage.dtypes import dtype_name
from ..storage.writing.output import copy_output
from ..system.errors import ArgumentError
from ..system.gpu_scope import is_cupy, scope_of, synchronize
from ..system.units import counted
from .arguments import FLOATS, resolve_dtype


def given_arrays(out: Any) -> tuple[Any, ...]:
    """Return the arrays of the argument ``out``: one, a tuple with one for each output, or none."""
    if out is None:
        return ()
    arrays = out if isinstance(out, tuple) else (out,)
    return arrays if all(isinstance(array, np.ndarray) or is_on_gpu(array) for array in arrays) else ()


def dtype_of(given: tuple[Any, ...], dtype: Any) -> np.dtype:
    """Return the float type of the first ``given`` array. Raises ArgumentError if ``dtype`` names another type."""
    for out in given:
        if not isinstance(out, np.ndarray) and not is_cupy(out):
            view = "cupy.from_dlpack(out)" if hasattr(out, "__dlpack__") else "cupy.asarray(out), made on its GPU"
            remedy = f"Pass {view}, which shares its memory."
            raise ArgumentError("out", f"type {type(out).__name__} on a GPU", "a CuPy array there", remedy)
    out_dtype = given[0].dtype
    if dtype_name(out_dtype) not in FLOATS or not out_dtype.isnative:
        raise ArgumentError("out", f"dtype {out_dtype}", f"one of {', '.join(FLOATS)}", "Pass a float array.")
    if resolve_dtype(dtype, out_dtype) != out_dtype:
        raise ArgumentError("dtype", repr(dtype), f"{out_dtype}, as out has", "Leave dtype out.")
    return out_dtype


def check_arrays(given: tuple[Any, ...], outputs: list[Output], inputs: Inputs) -> None:
    """Raise ArgumentError unless the arrays of ``out`` can take the ``outputs``."""
    if len(given) != len(outputs):
        expected = f"one for each of {', '.join(output.name for output in outputs)}"
        raise ArgumentError("out", counted(len(given), "array"), expected, "Pass them as a tuple, or pass a path.")
    for out, output in zip(given, outputs, strict=True):
        _check_array(out, output, inputs)
    if len({out.device.id if is_cupy(out) else None for out in given}) > 1:
        raise ArgumentError("out", "arrays on several devices", "arrays on one", "Allocate them in the same place.")
    if any(share_elements(*pair) for pair in combinations(given, 2)):
        raise ArgumentError("out", "arrays that share memory", "separate arrays", "Pass np.empty(...) for each.")


def _check_array(out: Any, output: Output, inputs: Inputs) -> None:
    """Raise ArgumentError unless ``out`` is a writable array for ``output``, separate from the ``inputs``."""
    refuse_mask(out, "out")
    shape = output.physical_shape
    layout = output.layout
    if out.shape != shape:
        raise ArgumentError("out", f"shape {out.shape}", f"{shape}, layout {layout}", "Pass an array of that shape.")
    if out.dtype != output.dtype:
        expected = f"{output.dtype} for {output.name}"
        raise ArgumentError("out", f"dtype {out.dtype}", expected, "Pass an array of that type.")
    if overlaps_itself(out):
        raise ArgumentError("out", "an array whose elements overlap", "separate elements", "Pass np.empty(...).")
    if any(source.overlaps(out) for source in inputs.named.values()):
        raise ArgumentError("out", "memory of an input", "an array of its own", "Inputs are never overwritten.")
    if isinstance(out, np.ndarray):
        _check_host_array(out)
    elif out.shape[-1] > 1 and out.strides[-1] != out.itemsize:
        raise ArgumentError(
            "out", "an array whose vectors are scattered", "contiguous vectors", "Pass cupy.empty(...)."
        )


def _check_host_array(out: np.ndarray) -> None:
    if not out.flags.writeable:
        raise ArgumentError("out", "a read-only array", "a writable one", "Pass an array that can be written to.")
    if isinstance(out, np.memmap):
        raise ArgumentError("out", "a memory map", "an array in memory or a path", "Pass the path of a new HDF5 file.")


def copy_result(result: Any, output: Output, out: Any) -> Any:
    """Copy the ``result`` of an earlier pass to the caller's array, unless it is that array. Return ``out``."""
    if result is out:
        return out
    if is_cupy(out):
        with scope_of(out):
            _copy_to_gpu(as_array(result, output.name), out)
    else:
        with closing(as_source(result, output.name, output.layout)) as source:
            copy_output(replace(output, source=source), ArraySink({output.name: output.layout.logical(out)}))
    return out


def _copy_to_gpu(array: Any, out: Any) -> None:
    """Copy ``array`` to the CuPy array ``out``, in slices of at most STAGING_BYTES unless it is on the same GPU.

    ``cupy.asarray`` takes device memory and page-locked memory, which CuPy's pools then keep.
    """
    import cupy

    if is_cupy(array) and array.device == out.device:
        out[...] = array
    elif array.nbytes <= STAGING_BYTES:
        if out.flags.c_contiguous and not is_cupy(array):
            out.set(np.asarray(array, order="C"))
        else:
            out[...] = cupy.asarray(array)
        synchronize(out)  # so that the next slice can reuse the memory
    else:
        slice_length = max(1, len(out) * STAGING_BYTES // array.nbytes)
        for part in Range(0, len(out)).split(slice_length):
            # A single index drops the first axis, so that the next one can be split if the slice is still too large.
            index = part.slice if len(part) > 1 else (part.start, ...)
            _copy_to_gpu(array[index], out[index])
