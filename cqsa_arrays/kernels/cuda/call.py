"""Build the argument of every CUDA kernel, ``struct Call`` of call.cuh, from device arrays."""

from __future__ import annotations

import ctypes
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from ...scoring.block_statistics import BlockStatistics
from ..base import KeyBlock
from .bounds import Bounds, Diagonals

MAX_PIECES = 64
CONSTANTS = 32
# The keys of a part are a multiple of this, and so are whole tiles of every kernel. PIECE_TOKENS is a multiple too, so
# this also holds after the first piece.
PART_UNIT = 768
# The longest piece: the kernels count its tokens in 32 bits.
PIECE_TOKENS = (1 << 29) // PART_UNIT * PART_UNIT
# Query heads of one key head also share the tiles of a thread block, if together they have at most this many rows.
MAX_FOLDED_ROWS = 128
ELEMENT_KINDS = {"float16": 0, "bfloat16": 1, "float32": 2, "float64": 3}
_KIND_OF_DTYPE = {np.dtype(getattr(ml_dtypes, name, name)): kind for name, kind in ELEMENT_KINDS.items()}
_ALIGNMENT_BYTES = 16
# The arrays with an entry for each row, by the prefix of their field of strides.
_BY_ROW = ("query", "acc", "stat", "out", "lse", "pair", "mask")

_PIECE = np.dtype([("keys", "u8"), ("values", "u8"), ("start", "i8"), ("tokens", "i8")])
STRIDES = np.dtype([("batch", "i8"), ("head", "i8"), ("token", "i8")])
_BOUND_STEPS = np.dtype([(name, "i8") for name in ("batch", "head", "row")])
# In the order of the struct, in which no field needs padding.
CALL = np.dtype(
    [("pieces", _PIECE, MAX_PIECES)]
    + [(name, "u8") for name in ("queries", "acc", "m", "l", "out", "lse", "row_low", "row_high")]
    + [("bound_steps", _BOUND_STEPS)]
    + [(f"{name}_strides", STRIDES) for name in ("query", "key", "value", "acc", "out", "stat", "lse")]
    + [(name, "i8") for name in ("query_start", "query_tokens", "low_diagonal", "high_diagonal", "span_keys")]
    + [("scale", "f8")]
    + [(n, "i4") for n in ("piece_count", "batches", "heads", "head_dim", "value_dim", "fresh", "out_kind", "aligned")]
    + [("parts", "i4"), ("tokens", "i4"), ("part_keys", "i8"), ("heads_per_key", "i8")]
    + [("merged", "i8"), ("partial", "u8")]
    + [("numbers", "u8"), ("factors", "u8"), ("tables", "u8"), ("number_strides", STRIDES)]
    + [(name, "i8") for name in ("table_length", "bias_first", "bias_last")]
    + [("pairs", "u8"), ("pair_strides", STRIDES), ("pair_keys", "i8")]
    + [("mask", "u8"), ("mask_rows", "u8"), ("mask_strides", STRIDES), ("mask_start", "i8"), ("mask_keys", "i8")]
    + [("constants", "f8", CONSTANTS), ("pair_step", "i8"), ("mask_step", "i8")]
    + [("kept_scores", "u8"), *((name, "i4") for name in ("first_block", "kept_blocks", "kept_tiles", "loads_scores"))]
    + [("empty_value", "f8")]
)


def _c_type(dtype: np.dtype) -> Any:
    """Return the ctypes type with the layout of ``dtype``."""
    if dtype.names:
        return type("Record", (ctypes.Structure,), {"_fields_": [(name, _c_type(dtype[name])) for name in dtype.names]})
    if dtype.shape:
        return _c_type(dtype.base) * dtype.shape[0]
    return np.ctypeslib.as_ctypes_type(dtype)


# Calls are filled through ctypes: NumPy takes microseconds to set one field of a record, and copies a record
# field by field.
_Fields = _c_type(CALL)


def fields_of(call: np.ndarray) -> Any:
    """Return a ctypes view of an array of one ``CALL``."""
    return call.base if type(call.base) is _Fields else _Fields.from_buffer(call.view(np.uint8))


def copy_call(call: np.ndarray) -> np.ndarray:
    """Return a copy of an array of one ``CALL``."""
    return np.ndarray(1, CALL, _Fields.from_buffer_copy(fields_of(call)))


@dataclass(frozen=True, slots=True)
class Finish:
    """Where finished rows go: ``out`` (batch, heads, rows, Dv) of any float type, ``lse`` (batch, heads, rows).

    ``empty_value`` is the output of a row that saw no key.
    """

    out: Any
    lse: Any | None
    empty_value: float = 0.0


@dataclass(frozen=True, slots=True)
class ScoreNumbers:
    """What score.cuh reads to turn products into scores: arrays on the device, in the arithmetic of the kernel.

    ``heads`` (batch, heads, 1, n) has the numbers of each head, ``factors`` (D,) those of the coordinates, ``tables``
    (number of tables, tokens) those of the tokens. ``by_position`` is whether a score depends on its head or tokens.
    """

    heads: Any
    factors: Any
    tables: Any
    constants: NDArray[np.floating]
    bias_first: int
    bias_last: int
    by_position: bool = True


def pack_call(
    queries: Any | None,
    query_start: int,
    blocks: Sequence[KeyBlock],
    state: BlockStatistics | None,
    finish: Finish | None,
    *,
    seen: Diagonals | Bounds,
    scale: float,
    span_keys: int,
    fresh: bool,
    numbers: ScoreNumbers | None = None,
    pairs: Any | None = None,
    pair_start: int = 0,
    mask: Any | None = None,
    mask_start: int = 0,
    mask_rows: int = 0,
    may_fold: bool = True,
) -> np.ndarray:
    """Return the argument, an array of one ``CALL``, for at most ``MAX_PIECES`` blocks of equal strides.

    ``seen`` says which keys each row sees: two diagonals, or bounds that were copied to the device.
    ``pairs`` (batch, heads, rows, keys from ``pair_start`` on) is added to the scores. The booleans ``mask`` have the
    same axes, from key ``mask_start`` on. ``scale`` multiplies the products; it is 1 if score.cuh scales them with
    ``numbers``. The kernel sums each ``span_keys`` keys from zero. With ``fresh``, no row has seen a key yet, so
    ``state`` is not read.

    If rows share their booleans, ``mask_rows`` is the address of each row's index in ``mask``, as int32.

    Arrays have the axes (batch, heads, tokens, dim) and contiguous vectors, and are on one device. Without ``queries``
    and ``blocks``, the launch only finishes the rows of ``state``. With ``may_fold``, the few rows of query heads that
    share a key head become the rows of one head where that is possible, so that they read the keys only once.
    """
    entry = _Fields()
    aligned = queries is None or is_aligned(queries)
    arrays: dict[str, Any] = {}  # by the prefix of their field of strides
    if queries is not None:
        entry.queries = queries.data.ptr
        entry.head_dim = queries.shape[3]
        arrays["query"] = queries
    if len(blocks) > 1:
        # The strides of values without columns do not matter.
        strides = {(block.keys.strides, block.values.strides if block.values.shape[3] else None) for block in blocks}
        if len(strides) > 1:
            raise ValueError("the key blocks of one launch must have equal strides")
    for block, piece in zip(blocks, entry.pieces, strict=False):
        piece.keys = block.keys.data.ptr
        piece.values = block.values.data.ptr
        piece.start = block.start
        piece.tokens = block.keys.shape[2]
        arrays["key"] = block.keys  # any block will do, since only shapes and strides are read
        arrays["value"] = block.values
        aligned = aligned and is_aligned(block.keys) and is_aligned(block.values)
    if state is not None:
        entry.acc, entry.m, entry.l = (part.data.ptr for part in (state.acc, state.m, state.l))
        arrays |= {"acc": state.acc, "stat": state.m}
    if finish is not None:
        entry.out = finish.out.data.ptr
        entry.out_kind = _KIND_OF_DTYPE[finish.out.dtype]
        entry.empty_value = finish.empty_value
        arrays["out"] = finish.out
        if finish.lse is not None:
            entry.lse = finish.lse.data.ptr
            arrays["lse"] = finish.lse
    if numbers is not None:
        entry.numbers = _address_or_zero(numbers.heads)
        arrays["number"] = numbers.heads
        entry.factors = _address_or_zero(numbers.factors)
        entry.tables = _address_or_zero(numbers.tables)
        entry.table_length = numbers.tables.shape[1]
        entry.bias_first, entry.bias_last = numbers.bias_first, numbers.bias_last
        # The field has room for doubles, but the kernel reads it in its own arithmetic type.
        np.frombuffer(entry.constants, numbers.constants.dtype)[: len(numbers.constants)] = numbers.constants
    if pairs is not None:
        entry.pairs, entry.pair_keys = counted_from_key_0(pairs, pair_start)
        arrays["pair"] = pairs
    if mask is not None:
        entry.mask = mask.data.ptr
        entry.mask_start = mask_start
        entry.mask_rows = mask_rows
        entry.mask_keys = mask.shape[3]
        arrays["mask"] = mask
    rows = arrays.get("query", arrays.get("acc"))
    assert rows is not None, "pass queries or a state"
    entry.query_tokens = rows.shape[2]
    _lay_out(entry, rows.shape, arrays, seen)
    if may_fold and entry.heads_per_key > 1 and not (numbers is not None and numbers.by_position):
        _fold_heads(entry, arrays)
    entry.value_dim = arrays["value" if blocks else "acc"].shape[3]
    entry.query_start = query_start
    entry.span_keys = span_keys
    entry.scale = scale
    entry.fresh = fresh
    entry.piece_count = len(blocks)
    entry.aligned = aligned
    return np.ndarray(1, CALL, entry)


def counted_from_key_0(array: Any, first_key: int) -> tuple[int, int]:
    """Return the address and the keys of a mask or bias that begins at ``first_key``, for a kernel that counts from 0.

    The kernel reads only the keys of its launch, so nothing before the array.
    """
    return (array.data.ptr - first_key * array.itemsize) % 2**64, first_key + array.shape[3]


def _address_or_zero(view: Any) -> int:
    """Return 0 for an empty view. It may begin after its array, where a recording could not place it."""
    return view.data.ptr if view.size else 0


def _lay_out(entry: Any, shape: Sequence[int], arrays: Mapping[str, Any], seen: Diagonals | Bounds) -> None:
    """Set the axes, strides and bounds of ``entry``; ``shape`` is (batch, heads, rows, ...).

    ``arrays`` are named by the prefix of their field of strides, and these count elements.
    """
    batches, heads, rows = shape[:3]
    if max(batches * heads, rows) >= 1 << 31:  # ctypes would silently truncate the numbers
        raise OverflowError(f"too many rows for one launch: {shape[:3]}")
    entry.batches = batches
    entry.heads = heads
    entry.heads_per_key = max(1, heads // arrays["key"].shape[1]) if "key" in arrays else 1
    entry.tokens = rows  # the rows of one head, which folding does not change
    for name, array in arrays.items():
        strides = array.strides
        size = array.itemsize
        step = getattr(entry, f"{name}_strides")
        step.batch, step.head, step.token = strides[0] // size, strides[1] // size, strides[2] // size
    if isinstance(seen, Diagonals):
        entry.low_diagonal, entry.high_diagonal = seen.low, seen.high
    else:
        _lay_out_bounds(entry, seen)


def _lay_out_bounds(entry: Any, bounds: Bounds) -> None:
    """Set the addresses and steps of ``bounds``."""
    _, batches, heads, rows = bounds.array.shape
    steps = entry.bound_steps
    steps.batch = heads * rows if batches > 1 else 0
    steps.head = rows if heads > 1 else 0
    steps.row = not bounds.are_diagonals
    entry.row_low = bounds.address
    entry.row_high = bounds.address + bounds.array.nbytes // 2


def _fold_heads(entry: Any, arrays: Mapping[str, Any]) -> None:
    """Treat the few rows of the query heads of each key head as consecutive rows of one head, if that is possible."""
    heads = entry.heads_per_key
    tokens = entry.query_tokens
    if heads * tokens > MAX_FOLDED_ROWS or entry.bound_steps.head:  # only heads with the same bounds can share a tile
        return
    if entry.mask_rows:  # it has an entry for each row of one head
        return
    steps = [getattr(entry, f"{name}_strides") for name in _BY_ROW if name in arrays]
    is_evenly_spaced = tokens == 1 or all(step.head == tokens * step.token for step in steps)
    if not is_evenly_spaced:
        return
    for step in steps:
        if tokens == 1:
            step.token = step.head
        step.head *= heads
    entry.heads //= heads
    entry.heads_per_key = 1
    entry.query_tokens = heads * tokens


def is_aligned(array: Any) -> bool:
    """Whether every vector of ``array`` starts at a multiple of 16 bytes and is a multiple of 16 bytes long."""
    if not array.shape[3]:
        return True
    batch, head, token, _ = array.strides
    vector_bytes = array.shape[3] * array.itemsize
    # The alignment is a power of 2, so one test of the combined bits covers all five numbers.
    return (array.data.ptr | vector_bytes | batch | head | token) % _ALIGNMENT_BYTES == 0
