"""Tensor maps, through which hopper.cu copies its tiles. tensor_map.cuh explains their axes."""

from __future__ import annotations

import ctypes
import struct
from functools import cache, lru_cache
from typing import Any

import numpy as np

from ...system.cupy_internals import driver_error
from ...system.platforms import host
from .variant import Variant

_ATOM, _ELEMENT_BYTES, _MAP_BYTES = 64, 2, 192
# The driver's limits, and its numbers for UINT16, SWIZZLE_128B and L2_PROMOTION_L2_128B.
_MAX_STRIDE_BYTES, _MAX_RUNS = 1 << 39, 1 << 31
_UINT16, _SWIZZLE_128, _PROMOTE_128 = 1, 3, 2
_NO_MAP = bytes(_MAP_BYTES)
_ARGUMENT = np.dtype((np.void, 3 * _MAP_BYTES))


def tensor_maps(entry: Any, variant: Variant) -> np.ndarray | None:
    """Return ``struct TensorMaps`` for the fields of a call.

    Return None if a map cannot describe an operand: its tokens do not ascend in memory, or its heads lie over 32 GiB
    apart in steps of only 16 bytes.
    """
    if not (pieces := entry.pieces[: entry.piece_count]):
        return np.zeros(1, _ARGUMENT)

    def map_of(runs: tuple[tuple[int, int], ...], step: Any, columns: int, tile_tokens: int) -> bytes | None:
        outer = (entry.batches, step.batch), (entry.heads, step.head)
        return _map(runs, step.token, outer, columns, tile_tokens) if columns else _NO_MAP

    keys, values = tuple((one.keys, one.tokens) for one in pieces), tuple((one.values, one.tokens) for one in pieces)
    maps = (
        map_of(((entry.queries, entry.query_tokens),), entry.query_strides, entry.head_dim, variant.block_rows),
        map_of(keys, entry.key_strides, entry.head_dim, variant.block_keys),
        map_of(values, entry.value_strides, entry.value_dim, variant.block_keys),
    )
    return None if None in maps else np.frombuffer(b"".join(filter(None, maps)), _ARGUMENT)


@lru_cache(maxsize=256)  # jobs use the same slots again and again
def _map(
    pieces: tuple[tuple[int, int], ...], stride: int, outer: tuple[tuple[int, int], ...], columns: int, tile_tokens: int
) -> bytes | None:
    """``pieces`` are (address, tokens), and ``outer`` (length, stride) of batch and heads. Strides are in elements."""
    stride_bytes, longest = stride * _ELEMENT_BYTES, max(1, *(tokens for _, tokens in pieces))
    ends = [address + tokens * stride_bytes for address, tokens in pieces]
    lowest, highest, bits = min(ends), max(ends), _MAX_STRIDE_BYTES
    for end in ends:
        bits |= end - lowest
    for length, step in outer:
        if length > 1:
            reach = (length - 1) * step * _ELEMENT_BYTES
            lowest, highest, bits = lowest + min(reach, 0), highest + max(reach, 0), bits | step * _ELEMENT_BYTES
    unit = bits & -bits
    runs, pitch = (highest - lowest) // unit + 1, stride_bytes if longest > 1 else 16
    if runs > _MAX_RUNS or not 0 < pitch <= _MAX_STRIDE_BYTES:
        return None
    descriptor = encode(lowest - longest * stride_bytes, (columns, longest, runs), (pitch, unit), tile_tokens)
    return struct.pack("128sqii48x", descriptor, lowest, longest, unit.bit_length() - 1)


def encode(address: int, shape: tuple[int, int, int], strides: tuple[int, int], tile_tokens: int) -> bytes:
    """Return the driver's descriptor of a tensor whose first axis is contiguous; ``strides`` are in bytes."""
    memory, wide, narrow = ctypes.create_string_buffer(_MAP_BYTES), ctypes.c_uint64 * 3, ctypes.c_uint32 * 3
    start = -ctypes.addressof(memory) % 64
    status = _driver().cuTensorMapEncodeTiled(
        ctypes.byref(memory, start), _UINT16, 3, ctypes.c_void_p(address), wide(*shape), wide(*strides),
        narrow(_ATOM, tile_tokens, 1), narrow(1, 1, 1), 0, _SWIZZLE_128, _PROMOTE_128, 0,
    )  # fmt: skip
    if status:
        raise driver_error()(status)
    return memory.raw[start : start + 128]


@cache
def _driver() -> ctypes.CDLL:
    return ctypes.CDLL(host.CUDA_DRIVER)
