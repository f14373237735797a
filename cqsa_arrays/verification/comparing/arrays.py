"""Compare two arrays block by block, so that they may be larger than memory."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...storage import DiskArray, describe_argument
from ...storage.base.kept_files import keeping_only
from ...storage.parts.sources import MAX_OPEN
from ..reading.block_reading import BlockReader, block_reader, read_block
from ..reading.comparable import check_shape, is_integer
from ..reports.error_report import ErrorReport, Index
from ..reports.tolerance import Tolerance, tolerance_of
from . import block_stream
from .array_errors import ArrayErrors, added, shifted
from .row_differences import row_differences
from .worst_row import relative_errors

# The default for integers. It is recognized by identity, and then the stored elements are compared.
_EQUAL = Tolerance(0.0)


class _Block(NamedTuple):
    """Elements of both arrays, with all their axes, from the index ``corner`` on. ``has_no_weight`` marks rows."""

    corner: Index
    got: np.ndarray
    expected: np.ndarray
    has_no_weight: np.ndarray | None


def compare_arrays(
    out: Any, reference: Any, tolerance: Tolerance | float | None, lse: tuple[Any, Any] | None = None,
    progress: bool | None = None,
) -> ErrorReport:  # fmt: skip
    """Return the errors of two ``comparable`` arrays. Without a ``tolerance``, that of the type of ``out`` applies.

    ``lse`` are their log-sum-exps, which tell the rows without weight. They count only with one number for each row.
    """
    tolerance = tolerance_for(out, reference, tolerance)
    check_shape("out", out.shape, reference.shape)
    shape = tuple(reference.shape)
    if lse is not None and any(tuple(array.shape) != shape[:-1] for array in lse):
        lse = None
    # A block is one index of the leading axes, and a range of the next. Only rows longer than a block are split.
    axis = next(axis for axis in range(len(shape)) if math.prod(shape[axis + 1 :]) <= block_stream.BLOCK_ELEMENTS)
    length = block_stream.BLOCK_ELEMENTS // math.prod(shape[axis + 1 :])
    places = product(np.ndindex(shape[:axis]), Range(0, shape[axis]).split(length))
    block = (*[1] * axis, length, *shape[axis + 1 :])
    with (
        keeping_only(_opened_for_slices(out) + _opened_for_slices(reference)),
        block_reader(out, block, "out") as read_out,
        block_reader(reference, block, "reference") as read_reference,
    ):
        blocks = (_read_block(read_out, read_reference, lse, leading, part) for leading, part in places)
        element_bytes = _bytes_in_flight(out) + _bytes_in_flight(reference)
        thread_bytes = math.prod(block[:-1]) * (block[-1] * element_bytes + block_stream.ROW_BYTES)
        return _compare_blocks(blocks, shape, tolerance, thread_bytes, progress)


def tolerance_for(out: Any, reference: Any, tolerance: Tolerance | float | None) -> Tolerance:
    """Return the tolerance for two ``comparable`` arrays, from what the caller has given."""
    if tolerance is None:
        return _EQUAL if is_integer(out) and is_integer(reference) else tolerance_of(out.dtype)
    return tolerance if isinstance(tolerance, Tolerance) else Tolerance(float(tolerance))


def _opened_for_slices(array: Any) -> list[str]:
    """Return the files that a library would open for each slice of ``array``. Others must not stay locked."""
    stored = describe_argument(array).stored
    if stored is None or stored.offset is not None or len(stored.parts) > MAX_OPEN:
        return []
    return [file.path for file in stored.files]


def _bytes_in_flight(array: Any) -> int:
    """Return the memory that a thread takes for each element of a block: none for a view, or else two copies."""
    if isinstance(array, DiskArray):
        is_view = array.stored.offset is not None and array.stored.encoding is None and not array.stored.fortran
    else:
        is_view = isinstance(array, np.ndarray) and array.flags.c_contiguous
    return 0 if is_view else 2 * array.dtype.itemsize


def _read_block(
    read_out: BlockReader, read_reference: BlockReader, lse: tuple[Any, Any] | None, leading: Index, part: Range
) -> _Block:
    """Read a block in the caller's thread, as some libraries require. Of memory and of maps, it is only a view."""
    new_axes = (np.newaxis,) * len(leading)
    got = read_out(leading, part)[new_axes]
    expected = read_reference(leading, part)[new_axes]
    has_no_weight = None
    if lse is not None:
        key = (*leading, part.slice)[: got.ndim - 1]
        has_no_weight = (read_block(lse[0], key, "out") == -np.inf) & (read_block(lse[1], key, "reference") == -np.inf)
    corner = (*leading, part.start, *[0] * (got.ndim - len(leading) - 1))
    return _Block(corner, got, expected, has_no_weight)


def _compare_blocks(
    blocks: Iterator[_Block], shape: Index, tolerance: Tolerance, thread_bytes: int, progress: bool | None
) -> ErrorReport:
    total: ArrayErrors | None = None

    def compare(block: _Block) -> ArrayErrors:
        return _errors_of(block, compiled=block_stream.is_large(shape), must_be_equal=tolerance is _EQUAL)

    def take(errors: ArrayErrors) -> int:
        nonlocal total
        total = added(total, errors)
        return errors.elements

    block_stream.stream_blocks(blocks, compare, take, shape=shape, thread_bytes=thread_bytes, progress=progress)
    assert total is not None
    return total.report(shape, tolerance)


def _errors_of(block: _Block, *, compiled: bool, must_be_equal: bool) -> ArrayErrors:
    dim = block.got.shape[-1]
    got = np.atleast_2d(block.got)  # ``shifted`` drops this axis again
    expected = np.atleast_2d(block.expected)
    has_no_weight = None if block.has_no_weight is None else lambda: np.asarray(block.has_no_weight)
    rows = row_differences(got, expected, compiled=compiled, has_no_weight=has_no_weight)
    if must_be_equal:
        rows.counts["mismatches"] = int(np.count_nonzero(got != expected))

    def read_rows(index: tuple[np.ndarray, ...]) -> tuple[np.ndarray, np.ndarray]:
        if len(index[0]) > 1:
            return got[index], expected[index]
        row = (*(axis.item() for axis in index), np.newaxis)  # a view: one row may be a whole block
        return got[row], expected[row]

    errors = ArrayErrors.of_rows(rows, dim, relative_errors(rows, dim, read_rows).worst)
    return replace(errors, worst_element=rows.worst_element(read_rows)).placed(partial(shifted, block.corner))
