"""The arrays that a caller gives as ``out``: their checks, and copies to them."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from itertools import combinations
from typing import Any

import numpy as np

from ...engine import Inputs
from ...planner.buffers import STAGING_BYTES
from ...planner.memory_table import THREAD_BYTES
from ...scoring.ranges import Range
from ...storage import (
    ArraySink,
    Output,
    as_array,
    describe_argument,
    is_on_gpu,
    overlaps_itself,
    refuse_mask,
    share_elements,
)
from ...storage.arguments.places import places_of_source
from ...storage.base.dtypes import dtype_name
from ...storage.kinds.regions import FileRegion, place_of_map
from ...storage.writing.output import copy_output
from ...storage.writing.target_sink import target_sink
from ...storage.writing.targets import ArrayTarget, DiskTarget, disk_target, is_on_disk
from ...storage.writing.waiting import may_share_place_with_target
from ...system.errors import ArgumentError
from ...system.gpu_scope import is_cupy, scope_of, synchronize
from ...system.units import counted
from ...system.wording import joined_words, type_phrase
from ..arguments import FLOATS, resolve_dtype
from ..checks.untraced_inputs import refusing_untraced_inputs

# Short sequences are copied to an array on disk in blocks of this size, because a block adds only a little to each of
# the chunks that it meets. Plans count at least three threads, of which the copy needs only one.
COPIED_BYTES = 2 * THREAD_BYTES


def with_disk_targets(out: Any, *, of_grid: bool = False) -> Any:
    """Return ``out`` with a ``DiskTarget`` for each array on the host, if any is on disk. Raises ArgumentError.

    An array ``of_grid`` that is not contiguous has no view as rows, so it is written like one on disk.
    """
    arrays = out if isinstance(out, tuple) else (out,)
    lacks_rows = of_grid and any(isinstance(array, np.ndarray) and not array.flags.c_contiguous for array in arrays)
    if not (lacks_rows or any(map(is_on_disk, arrays))):
        return out
    targets = tuple(
        disk_target(array) if is_on_disk(array) or isinstance(array, np.ndarray) else array for array in arrays
    )
    return targets if isinstance(out, tuple) else targets[0]


def given_arrays(out: Any) -> tuple[Any, ...]:
    """Return the arrays or disk targets of the argument ``out``: one, a tuple with one for each output, or none."""
    if out is None:
        return ()
    arrays = out if isinstance(out, tuple) else (out,)
    return arrays if all(isinstance(array, (np.ndarray, DiskTarget)) or is_on_gpu(array) for array in arrays) else ()


def disk_targets(out: Any) -> tuple[DiskTarget, ...]:
    """Return the disk targets of ``out``. If it has any, and has been checked, it has nothing else."""
    return tuple(array for array in given_arrays(out) if isinstance(array, DiskTarget))


def array_of(target: Any) -> Any:
    """Return the caller's array for one of the ``given_arrays``."""
    return target.array if isinstance(target, DiskTarget) else target


def dtype_of(given: tuple[Any, ...], dtype: Any) -> np.dtype:
    """Return the float type of the first ``given`` array. Raises ArgumentError if ``dtype`` names another type."""
    for out in given:
        if not isinstance(out, (np.ndarray, DiskTarget)) and not is_cupy(out):
            view = "cupy.from_dlpack(out)" if hasattr(out, "__dlpack__") else "cupy.asarray(out), made on its GPU"
            remedy = f"Pass {view}, which shares its memory."
            raise ArgumentError("out", f"{type_phrase(out)} on a GPU", "a CuPy array", remedy)
    out_dtype = given[0].dtype
    if dtype_name(out_dtype) not in FLOATS or not out_dtype.isnative:
        raise ArgumentError("out", f"dtype {out_dtype}", f"one of {', '.join(FLOATS)}")
    if resolve_dtype(dtype, out_dtype) != out_dtype:
        sentence = f"it is {dtype!r}, but out has the dtype {out_dtype}"
        raise ArgumentError("dtype", repr(dtype), f"{out_dtype}, as out has", "Leave dtype out.", sentence=sentence)
    return out_dtype


def check_arrays(given: tuple[Any, ...], outputs: list[Output], inputs: Inputs, batch_axes: tuple[int, ...]) -> None:
    """Raise ArgumentError unless the arrays of ``out`` can take the ``outputs``; see ``Request.batch_axes``."""
    if len(given) != len(outputs):
        expected = f"{len(outputs)}, for {joined_words([output.name for output in outputs])}"
        raise ArgumentError("out", counted(len(given), "array"), expected, "Pass them as a tuple, or pass a path.")
    for out, output in zip(given, outputs, strict=True):
        _check_array(out, output, inputs, batch_axes)
    if len({out.device.id if is_cupy(out) else None for out in given}) > 1:
        sentence = "its arrays are on different devices"
        remedy = "Allocate them all on the same one."
        raise ArgumentError("out", "arrays on several devices", "arrays on one", remedy, sentence=sentence)
    if any(_overlap(*pair) for pair in combinations(given, 2)):
        sentence = "its arrays share memory"
        remedy = "Create a separate array for each result."
        raise ArgumentError("out", "arrays that share memory", "separate arrays", remedy, sentence=sentence)


def _overlap(first: Any, second: Any) -> bool:
    """Whether two arrays of ``out`` have elements in common."""
    arrays = array_of(first), array_of(second)
    if all(isinstance(array, np.ndarray) or is_cupy(array) for array in arrays) and share_elements(*arrays):
        return True
    first_place, second_place = _place_of(first), _place_of(second)
    return first_place is not None and second_place is not None and first_place.overlaps(second_place)


def _place_of(out: Any) -> FileRegion | None:
    """Return the place in a file that writing to one of the ``given_arrays`` changes, if there is one."""
    array = array_of(out)
    if isinstance(array, np.ndarray):
        return place_of_map(array, is_written=True)
    return out.place if isinstance(out, DiskTarget) else None


def _check_array(out: Any, output: Output, inputs: Inputs, batch_axes: tuple[int, ...]) -> None:
    """Raise ArgumentError unless ``out`` is a writable array for ``output``, separate from the ``inputs``."""
    is_target = isinstance(out, DiskTarget)
    if not is_target or isinstance(out, ArrayTarget):
        refuse_mask(array_of(out), "out")
    shape = output.physical_shape
    axes = f"in the layout {output.layout}" if output.grid is None else "with the axes of the grid"
    if not (out.fits(shape) if is_target else out.shape == shape):
        if batch_axes:  # its batch axes have been merged, like those of the inputs
            raise ArgumentError("out", f"shape {(*batch_axes, *out.shape[1:])}", str((*batch_axes, *shape[1:])))
        raise ArgumentError("out", f"shape {out.shape}", f"{shape}, {axes}")
    if output.grid is not None and is_cupy(out) and not out.flags.c_contiguous:
        expected = "a contiguous one for a grid"
        sentence = "the result for a grid needs a contiguous GPU array, but this one has gaps"
        raise ArgumentError("out", "a GPU array with gaps", expected, "Create it with cupy.empty.", sentence=sentence)
    if out.dtype != output.dtype:
        expected = f"{output.dtype} for {output.name}"
        raise ArgumentError("out", f"dtype {out.dtype}", expected)
    with refusing_untraced_inputs():
        if not is_target or isinstance(out, ArrayTarget):
            _check_memory(array_of(out), inputs)
        place = _place_of(out)
        if place is not None:
            _check_place(place, inputs, is_target=is_target)
    if is_target:
        out.check()


def _check_memory(out: Any, inputs: Inputs) -> None:
    """Check a NumPy or CuPy array, or a memory map."""
    if overlaps_itself(out):
        found = "an array whose elements overlap"
        sentence = "some of its elements share the same memory"
        raise ArgumentError("out", found, "separate elements", "Create it with np.empty.", sentence=sentence)
    if any(source.overlaps(out) for source in inputs.named.values()):
        sentence = "it shares memory with an input, and inputs are never overwritten"
        remedy = "Pass a separate array."
        raise ArgumentError("out", "memory of an input", "an array of its own", remedy, sentence=sentence)
    if isinstance(out, np.ndarray):
        if not out.flags.writeable:
            raise ArgumentError("out", "a read-only array", "a writable one", sentence="the array is read-only")
    elif out.shape[-1] > 1 and out.strides[-1] != out.itemsize:
        found = "an array whose vectors are scattered"
        sentence = "its last axis is not contiguous"
        raise ArgumentError("out", found, "contiguous vectors", "Create it with cupy.empty.", sentence=sentence)


def _check_place(place: FileRegion, inputs: Inputs, *, is_target: bool) -> None:
    """Raise ArgumentError if an input is read from ``place``, which may be that of a ``DiskTarget``."""
    for name, source in inputs.named.items():
        if is_target and may_share_place_with_target(source):
            continue
        if any(map(place.overlaps, places_of_source(source))):
            found = f"{place.label}, which holds the input {name}"
            sentence = f"{place.label} holds the input {name}, and inputs are never overwritten"
            raise ArgumentError("out", found, "an array of its own", "Pass a separate array.", sentence=sentence)


def copy_result(result: Any, output: Output, out: Any, scratch: str | None = None) -> Any:
    """Copy a ``result`` to one of the ``given_arrays``, unless it is there. Return the caller's array.

    A disk target may need a temporary file in the folder ``scratch``.
    """
    if result is array_of(out):
        return result
    if isinstance(out, DiskTarget):
        with (
            closing(describe_argument(result, output.name).tokens(output.layout)) as source,
            target_sink([out], [output], scratch) as sink,
        ):
            copy_output(replace(output, source=source), sink, COPIED_BYTES)
    elif is_cupy(out):
        with scope_of(out):
            _copy_to_gpu(as_array(result, output.name), out)
    else:
        with closing(describe_argument(result, output.name).tokens(output.layout)) as source:
            copy_output(replace(output, source=source), ArraySink({output.name: output.layout.logical(out)}))
    return array_of(out)


def _copy_to_gpu(array: Any, out: Any) -> None:
    """Copy ``array`` to the CuPy array ``out``, in slices of at most STAGING_BYTES unless it is on the same GPU.

    ``cupy.asarray`` takes device memory and page-locked memory, which CuPy's pools then keep.
    """
    import cupy

    if is_cupy(array) and array.device == out.device:
        out[...] = array
    elif array.nbytes <= STAGING_BYTES:
        if out.flags.c_contiguous and not is_cupy(array):
            contiguous = np.asarray(array, order="C")  # CUDA may read it until the copy is awaited
            out.set(contiguous)
        else:
            out[...] = cupy.asarray(array)
        synchronize(out)  # so that the next slice can reuse the memory
    else:
        slice_length = max(1, len(out) * STAGING_BYTES // array.nbytes)
        for part in Range(0, len(out)).split(slice_length):
            # A single index drops the first axis, so that the next one can be split if the slice is still too large.
            index = part.slice if len(part) > 1 else (part.start, ...)
            _copy_to_gpu(array[index], out[index])
