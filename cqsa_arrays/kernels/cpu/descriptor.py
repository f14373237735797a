"""Describes the inputs of a call to compiled code: the fields of ``records.Call``."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from ...scoring.attention import Attention
from ...scoring.masking.band import Band
from ...scoring.masking.base import IntervalMask, Mask
from ...scoring.masking.head_masks import HeadMasks
from ...scoring.masking.intervals import Full, PiecewiseMask
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct
from .addresses import NO_ARRAY, array_fields, bytes_address, strided
from .code import address_of
from .formula import program_of
from .records import Keys, Layer
from .scores import score_block, variant_of

DTYPE_NAMES = {np.dtype(name): name for name in ("float32", "float64")}
_PIECE, _NO_DISTANCES = struct.Struct("5q"), (*NO_ARRAY, 0, 0)


def _piece_of(band: Band) -> bytes:
    low, high = band.low, band.high
    return _PIECE.pack(0, low.at, low.slope, high.at, high.slope)


_PIECES = _piece_of(Full()), bytes(_PIECE.size)
_ALL_KEYS, _NO_KEYS = (Layer.layout.pack(bytes_address(piece), 1, 8, 0) for piece in _PIECES)
_FULL_FIELDS = bytes_address(_ALL_KEYS), 1, 0, 0


class Descriptor:
    """``fields`` are those of ``Call`` from ``batches`` on. They are valid while this object exists.

    Arrays have four axes, one dtype and a contiguous last axis; ``blocks`` are (first token, keys, values), in token
    order. ``bias`` and ``booleans`` are broadcast to (batch, heads, rows, keys), with any strides. The booleans begin
    at ``first_key``. ``by_rows`` leaves out the code of scores, which the row kernel does not call.
    """

    __slots__ = ("_owners", "by_rows", "dtype", "fields", "key_tokens", "layer_count", "shape", "start", "variant")

    def __init__(
        self,
        queries: np.ndarray,
        query_start: int,
        blocks: Sequence[tuple[int, np.ndarray, np.ndarray]],
        attention: Attention,
        bias: np.ndarray | None = None,
        booleans: np.ndarray | None = None,
        first_key: int = 0,
        by_rows: bool = False,
    ) -> None:
        batches, heads, rows, head_dim = queries.shape
        dtype, key_tokens, key_records = DTYPE_NAMES[queries.dtype], 0, b""
        for start, keys, values in blocks:
            key_batches, key_heads, tokens, value_dim = values.shape
            fields_of = array_fields if len(keys) == key_batches == batches else strided
            key_records += Keys.layout.pack(start, tokens, *fields_of(keys), *fields_of(values))
            key_tokens += tokens
        self._owners: list[Any] = [queries, blocks, attention, bias, booleans, key_records]
        mask = _FULL_FIELDS if type(attention.mask) is Full else self._mask(attention.mask, query_start, rows)
        self.dtype, self.layer_count, self.by_rows, self.key_tokens = dtype, mask[1], by_rows, key_tokens
        self.variant = variant_of(dtype, attention, head_dim, bias is not None, booleans is not None)
        self.start, self.shape = query_start, (batches, heads, rows, head_dim, value_dim)
        added, shown = NO_ARRAY if bias is None else strided(bias), NO_ARRAY if booleans is None else strided(booleans)
        if first_key:
            shown = shown[0] - first_key * shown[4], *shown[1:]
        code = 0 if by_rows else address_of(score_block, dtype, self.variant)
        self.fields = (
            batches, heads, rows, head_dim, value_dim, heads // key_heads, query_start,
            bytes_address(key_records), len(blocks), *mask,
            code, *self._score(attention, head_dim), *array_fields(queries), *added, *shown,
        )  # fmt: skip

    def _keep(self, data: bytes) -> int:
        self._owners.append(data)
        return bytes_address(data)

    def _mask(self, mask: Mask, start: int, rows: int) -> tuple[int, int, int, int]:
        """The fields from ``layers`` to ``mask_head_stride``. Empty layers give all heads the same number."""
        if type(mask) is not HeadMasks:
            records = [self._layer(layer, start, rows) for layer in mask.layers]
            return self._keep(b"".join(records)), len(records), 0, 0
        heads = [[self._layer(layer, start, rows) for layer in own.layers] for row in mask.masks for own in row]
        count = max(map(len, heads))
        padded = b"".join([b"".join(records) + _NO_KEYS * (count - len(records)) for records in heads])
        return self._keep(padded), count, mask.by_batch * len(mask.masks[0]) * count, mask.by_head * count

    def _layer(self, layer: IntervalMask, start: int, rows: int) -> bytes:
        if isinstance(layer, Band):
            return Layer.layout.pack(self._keep(_piece_of(layer)), 1, 8, 0)
        if isinstance(layer, PiecewiseMask):
            table = np.asarray(layer.table, np.int64)
        else:  # a piece for each row
            table = np.zeros((5, rows), np.int64)
            table[0], table[1::2] = np.arange(start, start + rows), layer.bounds(Range(start, start + rows))
        self._owners.append(table)
        return Layer.layout.pack(array_fields(table)[0], table.shape[1], *table.strides)

    def _score(self, attention: Attention, head_dim: int) -> tuple[float, ...]:
        """The fields from ``scale`` to ``last_distance``."""
        score, bias, scale, factors, parameters = attention.score, attention.bias, 1.0, 0, 0
        if isinstance(score, DotProduct):
            scale = score.scale
            if score.softcap is not None:
                factors = self._keep(np.array([1 / score.softcap, score.softcap], self.dtype).tobytes())
        elif isinstance(score, Distance):
            factors = self._keep(score.factors(head_dim).astype(self.dtype).tobytes())
        if score.formula is not None:
            self._owners.append(program := program_of(score.node, self.dtype))
            parameters = bytes_address(program.parameters)
        distances = _NO_DISTANCES if bias is None else (*strided(bias.numbers), bias.first, bias.last)
        return scale, factors, parameters, score.first_head, *distances
