"""Build the argument of every CUDA kernel, ``struct Call`` of call.cuh, from device arrays."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable, Mapping, Sequence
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

_PIECE = np.dtype([("keys", "u8"), ("values", "u8"), ("start", "i8"), ("tokens", "i8")])
_STRIDES = np.dtype([("batch", "i8"), ("head", "i8"), ("token", "i8")])
_BOUND_STEPS = np.dtype([(name, "i8") for name in ("batch", "key_head", "head", "row", "key_heads")])
# In the order of the struct, in which no field needs padding.
CALL = np.dtype(
    [("pieces", _PIECE, MAX_PIECES)]
    + [(name, "u8") for name in ("queries", "acc", "m", "l", "out", "lse", "row_low", "row_high")]
    + [("bound_steps", _BOUND_STEPS)]
    + [(f"{name}_strides", _STRIDES) for name in ("query", "key", "value", "acc", "out", "stat", "lse")]
    + [(name, "i8") for name in ("query_start", "query_tokens", "low_diagonal", "high_diagonal", "span_keys")]
    + [("scale", "f8")]
    + [(n, "i4") for n in ("piece_count", "batches", "heads", "head_dim", "value_dim", "fresh", "out_kind", "aligned")]
    + [("parts", "i4"), ("tokens", "i4"), ("part_keys", "i8"), ("merged", "i8"), ("partial", "u8")]
    + [("numbers", "u8"), ("factors", "u8"), ("tables", "u8"), ("number_strides", _STRIDES)]
    + [(name, "i8") for name in ("table_length", "bias_first", "bias_last")]
    + [("pairs", "u8"), ("pair_strides", _STRIDES), ("pair_keys", "i8")]
    + [("mask", "u8"), ("mask_strides", _STRIDES), ("mask_start", "i8"), ("mask_keys", "i8")]
    + [("constants", "f8", CONSTANTS), ("pair_step", "i8"), ("mask_step", "i8")]
    + [("kept_scores", "u8"), *((name, "i4") for name in ("first_block", "kept_blocks", "kept_tiles", "loads_scores"))]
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
    """Where finished rows go: ``out`` (batch, heads, rows, Dv) of any float type, ``lse`` (batch, heads, rows)."""

    out: Any
    lse: Any | None


@dataclass(frozen=True, slots=True)
class ScoreNumbers:
    """What score.cuh reads to turn products into scores: arrays on the device, in the arithmetic of the kernel.

    ``heads`` (batch, heads, 1, n) has the numbers of each head, ``factors`` (D,) those of the coordinates, ``tables``
    (number of tables, tokens) those of the tokens.
    """

    heads: Any
    factors: Any
    tables: Any
    constants: NDArray[np.floating]
    bias_first: int
    bias_last: int


@dataclass(frozen=True, slots=True)
class Share:
    """The heads that one launch computes: those of one ``batch`` entry, those of one ``key_head``, or else all."""

    batch: int | None = None
    key_head: int | None = None


ALL_HEADS = Share()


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
    mask: Any | None = None,
    mask_start: int = 0,
    regroup: bool = True,
    share: Share = ALL_HEADS,
) -> np.ndarray:
    """Return the argument, an array of one ``CALL``, for at most ``MAX_PIECES`` blocks of equal strides.

    ``seen`` says which keys each row sees: two diagonals, or bounds that were copied to the device.
    ``pairs`` (batch, heads, rows, all keys) is added to the scores. The booleans ``mask`` have the same axes, from key
    ``mask_start`` on. ``scale`` multiplies the products; it is 1 if score.cuh scales them with ``numbers``. The kernel
    sums each ``span_keys`` keys from zero. With ``fresh``, no row has seen a key yet, so ``state`` is not read.

    Arrays have the axes (batch, heads, tokens, dim) and contiguous vectors, and are on one device. The launch computes
    a ``share`` of the heads; see ``shares_of``. Without ``queries`` and ``blocks``, it only finishes the rows of
    ``state``. Without ``regroup``, the kernel finds the key head of each query head itself.
    """

    def address(array: Any) -> int:
        """Return the address of the share's first element of ``array``."""
        # ``array`` may have query heads or key heads. None and 0 both begin at the first head.
        first_head = share.key_head * array.shape[1] // blocks[0].keys.shape[1] if share.key_head else 0
        return array.data.ptr + (share.batch or 0) * array.strides[0] + first_head * array.strides[1]

    entry = _Fields()
    aligned = queries is None or is_aligned(queries)
    arrays: dict[str, Any] = {}  # by the prefix of their field of strides
    if queries is not None:
        entry.queries = address(queries)
        entry.head_dim = queries.shape[3]
        arrays["query"] = queries
    if len(blocks) > 1:
        # The strides of values without columns do not matter.
        strides = {(block.keys.strides, block.values.strides if block.values.shape[3] else None) for block in blocks}
        if len(strides) > 1:
            raise ValueError("the key blocks of one launch must have equal strides")
    for block, piece in zip(blocks, entry.pieces, strict=False):
        piece.keys = address(block.keys)
        piece.values = address(block.values)
        piece.start = block.start
        piece.tokens = block.keys.shape[2]
        arrays["key"] = block.keys  # any block will do, since only shapes and strides are read
        arrays["value"] = block.values
        aligned = aligned and is_aligned(block.keys) and is_aligned(block.values)
    if state is not None:
        entry.acc, entry.m, entry.l = (address(part) for part in (state.acc, state.m, state.l))
        arrays |= {"acc": state.acc, "stat": state.m}
    if finish is not None:
        entry.out = address(finish.out)
        entry.out_kind = _KIND_OF_DTYPE[finish.out.dtype]
        arrays["out"] = finish.out
        if finish.lse is not None:
            entry.lse = address(finish.lse)
            arrays["lse"] = finish.lse
    if numbers is not None:
        entry.numbers = address(numbers.heads)
        arrays["number"] = numbers.heads
        entry.factors = numbers.factors.data.ptr
        entry.tables = numbers.tables.data.ptr
        entry.table_length = numbers.tables.shape[1]
        entry.bias_first, entry.bias_last = numbers.bias_first, numbers.bias_last
        # The field has room for doubles, but the kernel reads it in its own arithmetic type.
        np.frombuffer(entry.constants, numbers.constants.dtype)[: len(numbers.constants)] = numbers.constants
    if pairs is not None:
        entry.pairs = address(pairs)
        entry.pair_keys = pairs.shape[3]
        arrays["pair"] = pairs
    if mask is not None:
        entry.mask = address(mask)
        entry.mask_start = mask_start
        entry.mask_keys = mask.shape[3]
        arrays["mask"] = mask
    rows = arrays.get("query", arrays.get("acc"))
    assert rows is not None, "pass queries or a state"
    entry.query_tokens = rows.shape[2]
    _lay_out(entry, rows.shape, arrays, seen, share, regroup)
    entry.value_dim = arrays["value" if blocks else "acc"].shape[3]
    entry.query_start = query_start
    entry.span_keys = span_keys
    entry.scale = scale
    entry.fresh = fresh
    entry.piece_count = len(blocks)
    entry.aligned = aligned
    return np.ndarray(1, CALL, entry)


def shares_of(queries: Any, blocks: Sequence[KeyBlock], others: Iterable[Any]) -> list[Share]:
    """Return the ``share`` of each launch that these arrays need; ``others`` may include None.

    Every shared key head becomes a batch entry of a launch. So a single stride must lead from each key head to the
    next, also from the last of one batch entry to the first of the next. If it does not, each batch entry or each key
    head needs its own launch, whichever are fewer.
    """
    key_heads = blocks[0].keys.shape[1]
    if len(queries) == 1 or key_heads in (1, queries.shape[1]):
        return [ALL_HEADS]
    arrays = [queries]
    for block in blocks:
        arrays += [block.keys, block.values]
    arrays += [array for array in others if array is not None]
    if all(len(array) == 1 or array.strides[0] == array.shape[1] * array.strides[1] for array in arrays):
        return [ALL_HEADS]
    if key_heads < len(queries):
        return [Share(key_head=head) for head in range(key_heads)]
    return [Share(batch=batch) for batch in range(len(queries))]


def _lay_out(
    entry: Any, shape: Sequence[int], arrays: Mapping[str, Any], seen: Diagonals | Bounds, share: Share, regroup: bool
) -> None:
    """Set ``batches``, ``heads``, strides and bounds of ``entry``; ``shape`` is (batch, heads, rows, ...).

    ``arrays`` are named by the prefix of their field of strides, and these count elements. With ``regroup``, if query
    heads share key heads, every key head becomes a batch entry of the launch, with its query heads as heads.
    """
    key_heads = arrays["key"].shape[1] if "key" in arrays else shape[1]
    grouped = regroup and key_heads < shape[1]
    entries_per_batch = key_heads if grouped and share.key_head is None else 1
    entry.batches = (shape[0] if share.batch is None else 1) * entries_per_batch
    entry.heads = shape[1] // key_heads if grouped else shape[1]
    for name, array in arrays.items():
        strides = array.strides
        size = array.itemsize
        batch, head, token = strides[0] // size, strides[1] // size, strides[2] // size
        if grouped:
            heads_per_key = array.shape[1] // key_heads  # 1 for keys and values, which have a head stride of 0
            batch = heads_per_key * head if entries_per_batch > 1 else batch
            head = head if heads_per_key > 1 else 0
        step = getattr(entry, f"{name}_strides")
        step.batch, step.head, step.token = batch, head, token
    entry.tokens = shape[2]  # the rows of one head, which folding does not change
    if max(shape[0] * shape[1], shape[2]) >= 1 << 31:  # ctypes would silently truncate the numbers
        raise OverflowError(f"too many rows for one launch: {shape[:3]}")
    if isinstance(seen, Diagonals):
        entry.low_diagonal, entry.high_diagonal = seen.low, seen.high
    else:
        _lay_out_bounds(entry, seen, share, entries_per_batch)
    if grouped and not entry.bound_steps.head:  # only heads with the same bounds can share a tile
        _fold_heads(entry, arrays)


def _lay_out_bounds(entry: Any, bounds: Bounds, share: Share, entries_per_batch: int) -> None:
    """Set the addresses and steps of ``bounds``. A batch entry becomes ``entries_per_batch`` entries of the launch."""
    _, batches, heads, rows = bounds.array.shape
    steps = entry.bound_steps
    steps.batch = heads * rows if batches > 1 else 0
    steps.head = rows if heads > 1 else 0
    steps.key_head = entry.heads * steps.head
    steps.row = not bounds.are_diagonals
    steps.key_heads = entries_per_batch
    first = (share.batch or 0) * steps.batch + (share.key_head or 0) * steps.key_head
    entry.row_low = bounds.address + first * bounds.array.itemsize
    entry.row_high = entry.row_low + bounds.array.nbytes // 2


def _fold_heads(entry: Any, arrays: Mapping[str, Any]) -> None:
    """Treat the few rows of all heads of ``entry`` as consecutive rows of one head, if the strides allow it."""
    heads = entry.heads
    tokens = entry.query_tokens
    steps = [getattr(entry, f"{name}_strides") for name in ("query", "acc", "stat", "out", "lse") if name in arrays]
    is_evenly_spaced = tokens == 1 or all(step.head == tokens * step.token for step in steps)
    if heads * tokens > MAX_FOLDED_ROWS or not is_evenly_spaced or "number" in arrays or "pair" in arrays:
        return
    if tokens == 1:
        for step in steps:
            step.token = step.head
    entry.heads = 1
    entry.query_tokens = heads * tokens


def is_aligned(array: Any) -> bool:
    """Whether every vector of ``array`` starts at a multiple of 16 bytes and is a multiple of 16 bytes long."""
    if not array.shape[3]:
        return True
    batch, head, token, _ = array.strides
    vector_bytes = array.shape[3] * array.itemsize
    # The alignment is a power of 2, so one test of the combined bits covers all five numbers.
    return (array.data.ptr | vector_bytes | batch | head | token) % _ALIGNMENT_BYTES == 0
