"""Packs the inputs of a call into a ``records.KernelCall``. This module runs in Python and emits no code."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from ...scoring.attention import Attention
from ...scoring.masking.band import Band
from ...scoring.masking.base import IntervalMask, Mask
from ...scoring.masking.condition import grid_of, intervals_of
from ...scoring.masking.entry_bands import EntryTables
from ...scoring.masking.grid import GridWindow
from ...scoring.masking.head_masks import HeadMasks
from ...scoring.masking.intervals import Full, PiecewiseMask
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct
from .addresses import NO_ARRAY, array_fields, bytes_address, counted_from_key_0, strided
from .code import address_of
from .codegen.formula import program_of
from .codegen.records import Keys, Layer
from .codegen.scores import score_block, variant_of

DTYPE_NAMES = {np.dtype(name): name for name in ("float32", "float64")}
_PIECE = struct.Struct("5q")
_NO_DISTANCES = (*NO_ARRAY, 0, 0)


def _piece_of(band: Band) -> bytes:
    """Return the table of a band: a single piece that starts at row 0."""
    low, high = band.low, band.high
    return _PIECE.pack(0, low.at, low.slope, high.at, high.slope)


# The constant tables and layers of a mask that shows all keys, and of one that shows none.
_PIECES = _piece_of(Full()), bytes(_PIECE.size)
_ALL_KEYS, _NO_KEYS = (Layer.layout.pack(bytes_address(piece), 1, 8, 0) for piece in _PIECES)
_FULL_FIELDS = bytes_address(_ALL_KEYS), 1, 0, 0


class Descriptor:
    """The inputs of a call: ``fields`` are those of ``Call`` from ``batches`` on, valid while this object exists.

    Arrays have four axes, one dtype and a contiguous last axis; ``blocks`` are (first token, keys, values), in token
    order. ``bias`` and ``booleans`` are broadcast to (batch, heads, rows, keys), with any strides. Both begin at
    ``first_key``. ``by_rows`` skips compiling the score code, which the row kernel does not call.

    With ``folds_heads``, the query heads of a key head share their work items, so they must have the same mask.
    ``folded_shape`` is ``shape`` with these heads counted as the rows of one.
    """

    __slots__ = (
        "_owners", "by_rows", "dtype", "fields", "folded_heads", "folded_shape", "key_tokens", "layer_count", "shape",
        "start", "variant",
    )  # fmt: skip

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
        folds_heads: bool = False,
    ) -> None:
        batches, heads, rows, head_dim = queries.shape
        dtype = DTYPE_NAMES[queries.dtype]
        key_tokens = 0
        key_records = b""
        for start, keys, values in blocks:
            key_batches, key_heads, tokens, value_dim = values.shape
            # ``strided`` broadcasts keys and values that have one batch entry; ``array_fields`` is faster.
            fields_of = array_fields if len(keys) == key_batches == batches else strided
            key_records += Keys.layout.pack(start, tokens, *fields_of(keys), *fields_of(values))
            key_tokens += tokens
        # The fields hold raw addresses, so keep the objects that own that memory alive.
        self._owners: list[Any] = [queries, blocks, attention, bias, booleans, key_records]
        mask_fields = _FULL_FIELDS if type(attention.mask) is Full else self._mask(attention.mask, query_start, rows)
        _, self.layer_count, _, _ = mask_fields
        self.dtype = dtype
        self.by_rows = by_rows
        self.key_tokens = key_tokens
        self.variant = variant_of(dtype, attention, head_dim, bias is not None, booleans is not None)
        self.start = query_start
        self.shape = (batches, heads, rows, head_dim, value_dim)
        heads_per_key = heads // key_heads
        self.folded_heads = folded = heads_per_key if folds_heads else 1
        self.folded_shape = (batches, heads // folded, rows * folded, head_dim, value_dim)
        bias_fields = NO_ARRAY if bias is None else counted_from_key_0(bias, first_key)
        boolean_fields = NO_ARRAY if booleans is None else counted_from_key_0(booleans, first_key)
        score_code = 0 if by_rows else address_of(score_block, dtype, self.variant)
        self.fields = (
            batches, heads, rows, head_dim, value_dim, heads_per_key, folded, query_start,
            bytes_address(key_records), len(blocks), *mask_fields,
            score_code, *self._score(attention, head_dim), *array_fields(queries), *bias_fields, *boolean_fields,
        )  # fmt: skip

    def _keep(self, data: bytes) -> int:
        """Keep ``data`` alive as long as this descriptor, and return its address."""
        self._owners.append(data)
        return bytes_address(data)

    def _mask(self, mask: Mask, start: int, rows: int) -> tuple[int, int, int, int]:
        """Return the fields from ``layers`` to ``mask_head_stride``.

        Masks of heads are padded with empty layers, so that all have the same number.
        """
        mask = intervals_of(mask)
        if isinstance(mask, EntryTables):
            count = int(mask.layer_counts.max())
            return self._layers_of_entries(mask, count), count, count, 0
        grid = grid_of(mask)
        if grid is not None:
            return self._layers_of_grid(grid, Range(start, start + rows)), len(grid.layers), 0, 0
        if type(mask) is not HeadMasks:
            records = [self._layer(layer, start, rows) for layer in mask.layers]
            return self._keep(b"".join(records)), len(records), 0, 0
        masks = [head_mask for row in mask.masks for head_mask in row]
        heads = [[self._layer(layer, start, rows) for layer in head_mask.layers] for head_mask in masks]
        count = max(map(len, heads))
        padded = b"".join([b"".join(records) + _NO_KEYS * (count - len(records)) for records in heads])
        batch_stride = len(mask.masks[0]) * count if mask.by_batch else 0
        head_stride = count if mask.by_head else 0
        return self._keep(padded), count, batch_stride, head_stride

    def _layers_of_entries(self, mask: EntryTables, count: int) -> int:
        """Return the address of ``count`` ``Layer`` records for each batch entry."""
        pieces, counts = mask.joined_tables
        field_stride, piece_stride = pieces.strides
        records = np.empty((len(counts), 4), np.int64)
        records[:, 0] = array_fields(pieces)[0] + piece_stride * (counts.cumsum() - counts)
        records[:, 1] = counts
        records[:, 2:] = field_stride, piece_stride
        self._owners.append(pieces)
        if len(records) == mask.shape[0] * count:
            return self._keep(records.tobytes())
        padded = np.tile(np.frombuffer(_NO_KEYS, np.int64), (mask.shape[0], count, 1))
        padded[np.arange(count) < mask.layer_counts[:, None]] = records
        self._owners.append(padded)
        return int(padded.ctypes.data)

    def _layers_of_grid(self, grid: GridWindow, rows: Range) -> int:
        """Return the address of a ``Layer`` for each line of the window."""
        tables = grid.tables(rows)
        layer_stride, field_stride, piece_stride = tables.strides
        records = np.empty((len(tables), 4), np.int64)
        records[:, 0] = array_fields(tables)[0] + layer_stride * np.arange(len(tables))
        records[:, 1:] = tables.shape[2], field_stride, piece_stride
        self._owners.append(tables)
        return self._keep(records.tobytes())

    def _layer(self, layer: IntervalMask, start: int, rows: int) -> bytes:
        """Return the packed ``Layer`` for ``rows`` queries from token ``start`` on."""
        if isinstance(layer, Band):
            return Layer.layout.pack(self._keep(_piece_of(layer)), 1, 8, 0)
        if isinstance(layer, PiecewiseMask):
            table = np.asarray(layer.table, np.int64)
        else:  # a piece for each row
            table = np.zeros((5, rows), np.int64)
            table[0] = np.arange(start, start + rows)
            table[1::2] = layer.bounds(Range(start, start + rows))  # the slopes stay 0
        self._owners.append(table)
        return Layer.layout.pack(array_fields(table)[0], table.shape[1], *table.strides)

    def _score(self, attention: Attention, head_dim: int) -> tuple[float, ...]:
        """Return the fields from ``scale`` to ``last_distance``."""
        score = attention.score
        bias = attention.bias
        scale = 1.0
        factors = 0
        parameters = 0
        if isinstance(score, DotProduct):
            scale = score.scale
            if score.softcap is not None:
                factors = self._keep(np.array([1 / score.softcap, score.softcap], self.dtype).tobytes())
        elif isinstance(score, Distance):
            factors = self._keep(score.factors(head_dim).astype(self.dtype).tobytes())
        if score.formula is not None:
            program = program_of(score.node, self.dtype)
            self._owners.append(program)
            parameters = bytes_address(program.parameters)
        distances = _NO_DISTANCES if bias is None else (*strided(bias.numbers), bias.first, bias.last)
        return scale, factors, parameters, score.first_head, *distances
