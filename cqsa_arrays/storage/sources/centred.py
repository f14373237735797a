"""Points that are read relative to a centre, so that float64 holds the differences of large integers."""

from __future__ import annotations

from collections.abc import Hashable

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from .converted import ConvertedSource, DecodedSource
from .source import TokenSource

# Without these last bits, float64 holds any integer of 64 bits.
_LOW_BITS = 2**11 - 1


def is_wide_integer(dtype: np.dtype) -> bool:
    """Whether ``dtype`` has integers that float64 rounds."""
    return dtype.kind in "iu" and dtype.itemsize == 8


class CentredPoints(ConvertedSource):
    """A TokenSource with the rows of ``original`` minus ``centre``, in float64. Integers are rounded only then."""

    def __init__(self, original: TokenSource, centre: np.ndarray) -> None:
        if isinstance(original, DecodedSource):  # a fill value may have made floats of its integers
            original = original.as_integers()
        super().__init__(original, np.dtype(np.float64))
        self.centre = centre

    @lazy_attribute
    def content_key(self) -> Hashable | None:
        key = self.original.content_key
        return None if key is None else (key, self.centre.tobytes())

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """That of the original, a box of its integers, and one of their high or low bits."""
        return self.original.staging_bytes(self.original.dtype) + 2 * self._grid.box_bytes

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        has_integers = is_wide_integer(self.original.dtype)
        if self.has_fill_values or not has_integers:
            self.original.read(batch, heads, tokens, out)
            out -= self.centre
        if not has_integers:
            return
        for box, target in self._grid.targets(batch, heads, tokens, out):
            if self.has_fill_values and np.isnan(target).any():
                self._read_between_gaps(*box, target)
            else:
                self._read_integers(*box, target)

    def _read_between_gaps(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        """Read those rows again that have no NaN in ``out``. Integers cannot show the gaps of the others."""
        for entry, head in np.ndindex(out.shape[:2]):
            one_entry = Range(batch.start + entry, batch.start + entry + 1)
            one_head = Range(heads.start + head, heads.start + head + 1)
            rows = out[entry, head]
            has_gap = np.isnan(rows).any(axis=1)
            edges = np.flatnonzero(np.diff(has_gap, prepend=True, append=True))
            for start, stop in edges.reshape(-1, 2).tolist():
                run = Range(tokens.start + start, tokens.start + stop)
                self._read_integers(one_entry, one_head, run, rows[None, None, start:stop])

    def _read_integers(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        integers = np.empty(out.shape, self.original.dtype.newbyteorder("="))
        self.original.read(batch, heads, tokens, integers)
        low_bits = integers & _LOW_BITS
        integers -= low_bits
        np.subtract(integers, self.centre, out=out)  # in float64, because integers could overflow
        out += low_bits
