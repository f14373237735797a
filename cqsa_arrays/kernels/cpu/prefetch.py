"""Reads rows into the cache a few at a time, between the register tiles of a product.

With narrow masks, short sequences or few queries, each row is used so briefly that waiting for it takes a large share.
"""

from __future__ import annotations

from ...system.ir_builder import POINTER, Field, Record, Value
from .emitter import Emitter

LINE_BYTES, MAX_ROW_BYTES = 64, 1024


class Prefetch(Record):
    """Rows that will be needed soon. They need not exist."""

    first, stride, rows, row_bytes = Field(POINTER), Field(), Field(), Field()

    def request(self, e: Emitter, first: Value, stride: Value, rows: Value | int, columns: Value) -> None:
        """Replace the rows. Processors themselves keep up with very short or long ones."""
        self.first, self.stride, self.row_bytes = first, stride, columns * e.itemsize
        self.rows = e.where((self.row_bytes < LINE_BYTES) | (self.row_bytes > MAX_ROW_BYTES), 0, rows)

    def advance(self, e: Emitter, rows: int) -> None:
        """Prefetch the next ``rows`` rows, if any are left."""
        with e.when(self.rows > 0):
            first, stride, row_bytes = self.first, self.stride, self.row_bytes
            with e.loop(rows) as row, e.loop(row_bytes, LINE_BYTES) as at:
                e.prefetch(first + row * stride + at, level=2)
            self.first, self.rows = first + stride * rows, self.rows - rows
