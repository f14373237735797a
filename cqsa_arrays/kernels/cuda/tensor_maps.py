"""Tensor maps, through which hopper.cu copies its tiles. tensor_map.cuh explains their axes."""

from __future__ import annotations

import ctypes
import struct
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from ...system.cupy_internals import driver_error, driver_library
from .variant import Variant

_ATOM = 64  # the columns of one copy
_ELEMENT_BYTES = 2
_MAP_BYTES = 192  # sizeof(TensorMap)
# The driver's limits.
_MAX_STRIDE_BYTES = 1 << 39
_MAX_RUNS = 1 << 31
# The driver's codes for UINT16, SWIZZLE_128B and L2_PROMOTION_L2_128B.
_UINT16 = 1
_SWIZZLE_128 = 3
_PROMOTE_128 = 2
_NO_MAP = bytes(_MAP_BYTES)
_ARGUMENT = np.dtype((np.void, 3 * _MAP_BYTES))


class _Operand(NamedTuple):
    """The arguments of ``_map``, with only the ``tokens`` of each piece."""

    tokens: list[int]
    stride: int
    outer: tuple[tuple[int, int], ...]
    columns: int
    tile_tokens: int


class TensorMaps:
    """Makes ``struct TensorMaps`` for calls that differ from the fields ``entry`` only in their addresses."""

    def __init__(self, entry: Any, variant: Variant) -> None:
        def operand(tokens: list[int], heads: int, strides: Any, columns: int, tile_tokens: int) -> _Operand:
            outer = (entry.batches, strides.batch), (heads, strides.head)
            return _Operand(tokens, strides.token, outer, columns, tile_tokens)

        key_heads = entry.heads // entry.heads_per_key
        keys = [piece.tokens for piece in entry.pieces[: entry.piece_count]]
        self._operands = (
            operand([entry.query_tokens], entry.heads, entry.query_strides, entry.head_dim, variant.block_rows),
            operand(keys, key_heads, entry.key_strides, entry.head_dim, variant.block_keys),
            operand(keys, key_heads, entry.value_strides, entry.value_dim, variant.block_keys),
        )

    def of(self, entry: Any) -> np.ndarray | None:
        """Return the maps for the addresses in the fields of a call.

        Return None if a map cannot describe an operand: its tokens do not ascend in memory, or its heads lie over
        32 GiB apart in steps of only 16 bytes.
        """
        pieces = entry.pieces[: entry.piece_count]
        if not pieces:
            return np.zeros(1, _ARGUMENT)
        all_addresses = [entry.queries], [piece.keys for piece in pieces], [piece.values for piece in pieces]
        maps = b""
        for addresses, (tokens, stride, outer, columns, tile_tokens) in zip(all_addresses, self._operands, strict=True):
            runs = tuple(zip(addresses, tokens, strict=True))
            packed = _map(runs, stride, outer, columns, tile_tokens) if columns else _NO_MAP
            if packed is None:
                return None
            maps += packed
        return np.frombuffer(maps, _ARGUMENT)


def tensor_maps(entry: Any, variant: Variant) -> np.ndarray | None:
    """Return ``struct TensorMaps`` for the fields of a call; None as for ``TensorMaps.of``."""
    return TensorMaps(entry, variant).of(entry)


@lru_cache(maxsize=256)  # jobs use the same slots again and again
def _map(
    pieces: tuple[tuple[int, int], ...], stride: int, outer: tuple[tuple[int, int], ...], columns: int, tile_tokens: int
) -> bytes | None:
    """Return one ``struct TensorMap``, or None if the operand exceeds the driver's limits.

    ``pieces`` are (address, tokens), and ``outer`` is (length, stride) of the batch and head axes. Strides are in
    elements.

    The axes of the map are (column, token, run). A run is the tokens of one head in one piece. All runs are aligned at
    the end of the token axis, and a run's index is the address at which it ends, in steps of ``unit`` from ``lowest``.
    """
    stride_bytes = stride * _ELEMENT_BYTES
    longest = max(1, *(tokens for _, tokens in pieces))
    ends = [address + tokens * stride_bytes for address, tokens in pieces]
    # The third axis must reach the end of every run. Its step is the largest power of 2 that divides their distances.
    lowest, highest = min(ends), max(ends)
    distance_bits = _MAX_STRIDE_BYTES  # this bit limits the step
    for end in ends:
        distance_bits |= end - lowest
    for length, step in outer:
        if length > 1:
            reach = (length - 1) * step * _ELEMENT_BYTES
            lowest += min(reach, 0)
            highest += max(reach, 0)
            distance_bits |= step * _ELEMENT_BYTES
    unit = distance_bits & -distance_bits  # the lowest set bit
    runs = (highest - lowest) // unit + 1
    pitch = stride_bytes if longest > 1 else 16  # for a single token, any valid stride will do
    if runs > _MAX_RUNS or not 0 < pitch <= _MAX_STRIDE_BYTES:
        return None
    descriptor = encode(lowest - longest * stride_bytes, (columns, longest, runs), (pitch, unit), tile_tokens)
    shift = unit.bit_length() - 1
    return struct.pack("128sqii48x", descriptor, lowest, longest, shift)  # padded to _MAP_BYTES


def encode(address: int, shape: tuple[int, int, int], strides: tuple[int, int], tile_tokens: int) -> bytes:
    """Return the driver's descriptor of a tensor whose first axis is contiguous; ``strides`` are in bytes."""
    memory = ctypes.create_string_buffer(_MAP_BYTES)
    uint64x3 = ctypes.c_uint64 * 3
    uint32x3 = ctypes.c_uint32 * 3
    start = -ctypes.addressof(memory) % 64  # the descriptor must be aligned to 64 bytes
    status = driver_library().cuTensorMapEncodeTiled(
        ctypes.byref(memory, start), _UINT16, 3, ctypes.c_void_p(address), uint64x3(*shape), uint64x3(*strides),
        uint32x3(_ATOM, tile_tokens, 1), uint32x3(1, 1, 1), 0, _SWIZZLE_128, _PROMOTE_128, 0,
    )  # fmt: skip
    if status:
        raise driver_error()(status)
    return memory.raw[start : start + 128]
