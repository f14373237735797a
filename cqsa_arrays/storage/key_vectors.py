"""Read a long mask or bias of the keys in pieces. Such a *key vector* has the shape (batch, heads, 1, keys)."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Iterator
from itertools import product

import numpy as np

from ..scoring.ranges import Range
from ..system.arithmetic import round_up
from .converted import ROUNDING_ITEMSIZE, ConvertedSource, copy_converted
from .layout import LOGICAL_AXES, Layout
from .libraries.host import HostSource
from .source import TokenSource, WrappedSource

# The keys of one read, unless a chunk has more. A vector that is no longer is always read whole.
PIECE_KEYS = 1 << 17
# Pieces of decoded chunks that are kept. A block often begins in the piece in which the block before it has ended.
KEPT_PIECES = 2
_ONE_ROW = Range(0, 1)


def has_key_pieces(source: TokenSource) -> bool:
    """Whether ``source``, a mask or bias, is a key vector of several pieces, which can be read one by one."""
    _, _, queries, keys = source.shape
    return queries == 1 and keys > PIECE_KEYS and _before_conversion(source).column_unit is not None


def piece_keys(source: TokenSource) -> int:
    """Return how many elements of a vector of ``source`` are read at once: all, unless it ``has_key_pieces``."""
    keys = source.shape[3]
    if not has_key_pieces(source):
        return max(1, keys)
    return min(keys, round_up(PIECE_KEYS, _before_conversion(source).column_unit or 1))


def along_keys(source: TokenSource) -> TokenSource:
    """Return a source that ``has_key_pieces`` with the shape (batch, heads, keys, 1), whose tokens are the keys."""
    if isinstance(source, HostSource):  # compiled loops copy the blocks of a view
        return HostSource(source.array.swapaxes(2, 3), Layout(LOGICAL_AXES), "the mask or bias")
    return KeyVectors(source)


def _before_conversion(source: TokenSource) -> TokenSource:
    return source.original if type(source) is ConvertedSource else source


class KeyVectors(WrappedSource, TokenSource):
    """The elements of a source that ``has_key_pieces``, with a token for each key: (batch, heads, keys, 1)."""

    original: TokenSource

    def __init__(self, source: TokenSource) -> None:
        self.original = _before_conversion(source)
        batch, heads, _, keys = source.shape
        self.shape = batch, heads, keys, 1
        self.dtype = source.dtype
        self.layout = Layout(LOGICAL_AXES)
        self.cell = 1, 1, 1, 1
        self.description = source.description
        self.take_facts_of(source)
        self._piece_keys = piece_keys(source)
        self._keeps_pieces = self.original.column_unit != 1
        self._kept: OrderedDict[tuple[int, int, Range], np.ndarray] = OrderedDict()
        self._lock = threading.Lock()
        if self._keeps_pieces:
            self.held_bytes += KEPT_PIECES * self._piece_bytes

    @property
    def _piece_bytes(self) -> int:
        # Missing integers are read as NaN, so as floats.
        is_widened = self.original.has_fill_values and self.original.dtype.kind in "iu"
        itemsize = 8 if is_widened else self.original.dtype.itemsize
        return self._piece_keys * itemsize

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """A piece, and the memory in which it is read or rounded."""
        is_exact = np.can_cast(self.original.dtype, compute_dtype, "safe")
        rounding_bytes = 0 if is_exact else PIECE_KEYS * ROUNDING_ITEMSIZE
        return self._piece_bytes + max(rounding_bytes, self.original.column_staging_bytes(self._piece_keys))

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        for entry, head in product(range(len(batch)), range(len(heads))):
            vector = out[entry, head, :, 0]
            for keys in tokens.split_at_multiples(self._piece_keys):
                piece = self._elements(batch.start + entry, heads.start + head, keys)
                target = vector[keys.within(tokens)]
                for some in Range(0, len(keys)).split(PIECE_KEYS):  # a chunk may be much longer
                    copy_converted(target[some.slice], piece[some.slice])
                del piece  # before the next one is read

    def pieces(self, batch: int, head: int) -> Iterator[np.ndarray]:
        """Yield the elements of one head as the source reads them, a piece at a time. None of them is kept."""
        for keys in Range(0, self.shape[2]).split(self._piece_keys):
            yield self._read_keys(batch, head, keys)

    def _elements(self, batch: int, head: int, keys: Range) -> np.ndarray:
        """Return the elements of some ``keys`` of one piece."""
        if not self._keeps_pieces:
            return self._read_keys(batch, head, keys)
        first_key = keys.start - keys.start % self._piece_keys
        piece = Range(first_key, first_key + self._piece_keys) & Range(0, self.shape[2])
        place = batch, head, piece
        with self._lock:
            if place not in self._kept:
                if len(self._kept) == KEPT_PIECES:
                    self._kept.popitem(last=False)
                self._kept[place] = self._read_keys(*place)
            self._kept.move_to_end(place)
            return self._kept[place][keys.within(piece)]

    def _read_keys(self, batch: int, head: int, keys: Range) -> np.ndarray:
        return self.original.read_columns(Range(batch, batch + 1), Range(head, head + 1), _ONE_ROW, keys)[0, 0, 0]
