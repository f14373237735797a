"""Compiled code for the candidates of one row: an unsorted list, which is halved whenever it is full.

An entry is one integer of ``bits`` bits, with the score in its upper half and the index in the lower. The larger entry
is the better key in the order of ``best_of``, so ties and NaN need no branches.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from llvmlite import ir

from ...kernels.cpu.codegen.emitter import Emitter
from ...kernels.cpu.codegen.records import Item, Panel, StreamingCall, Strided
from ...system.ir_builder import I64, POINTER, Field, Value, subroutine
from .sizes import ROW_BYTES

# Lists of at most this length are sorted by insertion.
SHORT_LIST = 12


class Entries:
    """An array of entries at ``pointer``."""

    def __init__(self, pointer: Value, bits: int) -> None:
        self.pointer = pointer
        self.bits = bits

    def __getitem__(self, index: Value | int) -> Value:
        return (self.pointer + index * (self.bits // 8)).load(ir.IntType(self.bits))

    def __setitem__(self, index: Value | int, entry: Value) -> None:
        (self.pointer + index * (self.bits // 8)).store(entry)


class Decoded(NamedTuple):
    """The two halves of an entry. ``token`` is the index of the key."""

    score: Value
    token: Value


def _ordered(e: Emitter, word: Value) -> Value:
    """Turn the bits of a float into an integer that compares like it, or back."""
    return word ^ (-(word >> (8 * e.itemsize - 1)) >> 1)


def encode(e: Emitter, score: Value, index: Value, bits: int) -> Value:
    """Return an entry. An empty place has the score -inf and the index -1, so it beats every key that scores -inf."""
    kind = ir.IntType(bits)
    half = bits // 2
    score = e.where(score != score, np.nan, score + 0.0)  # all NaNs get the same bits, and so do both zeros
    upper = _ordered(e, score.view(e.integer)).astype(kind) << half
    lower = 2**half - 2 - index.astype(kind)  # falls as the index grows, so the lower index wins a tie
    return upper + lower


def decode(e: Emitter, entry: Value) -> Decoded:
    """Undo ``encode``."""
    half = entry.type.width // 2
    score = _ordered(e, (entry >> half).astype(e.integer)).view(e.scalar)
    return Decoded(score, (~entry.astype(ir.IntType(half)) - 1).astype(I64))


@subroutine
def partial_sort(e: Emitter, pointer: Value, start: Value, stop: Value, low: Value, high: Value, *, bits: int) -> None:
    """Quicksort the entries from ``start`` to ``stop``, best first. It finishes only the places ``low`` to ``high``."""
    entries = Entries(pointer, bits)
    size = stop - start
    with e.when((stop <= low) | (start >= high)):  # none of these places is wanted
        e.leave()
    with e.when(size <= SHORT_LIST):  # insertion sort, without branches
        with e.range(start + 1, stop) as i:
            moving = e.variable(entries[i])
            with e.loop(i, start=start) as j:
                better = e.maximum(entries[j], moving.value)
                worse = e.minimum(entries[j], moving.value)
                entries[j] = better
                moving.value = worse
            entries[i] = moving.value
        e.leave()
    # The pivot is the median of three entries at hashed places, so that no pattern in the data takes quadratic time.
    noise = (entries[start].astype(I64) + stop) * 0x5851F42D4C957F2D  # an odd multiplier that mixes the bits
    # Each 16 bits of the noise are a fraction of the range.
    a, b, c = (start + (((noise >> shift) & 0xFFFF) * size >> 16) for shift in (16, 32, 48))
    x, y, z = entries[a], entries[b], entries[c]
    # An entry is the median if it beats exactly one of the other two.
    place = e.where((x > y) ^ (x > z), a, e.where((x > y) ^ (y > z), c, b))
    pivot = entries[place]
    border = e.variable(start)  # the entries before it beat the pivot
    entries[place] = entries[stop - 1]
    with e.loop(stop - 1, start=start) as i:  # Lomuto's partition, without a branch
        entry = entries[i]
        entries[i], entries[border.value] = entries[border.value], entry
        border.value += (entry > pivot).astype(I64)
    entries[stop - 1], entries[border.value] = entries[border.value], pivot
    partial_sort(e, pointer, start, border.value, low, high, bits=bits)
    partial_sort(e, pointer, border.value + 1, stop, low, high, bits=bits)


def state_entry(e: Emitter, scores: Value, indices: Value, place: Value, bits: int) -> Value:
    """Return the entry at a ``place`` of the state of a row."""
    return encode(e, (scores + place * e.itemsize).load(e.scalar), (indices + place * 8).load(I64), bits)


def merge_into(e: Emitter, scores: Value, indices: Value, count: Value, entries: Entries, size: Value) -> None:
    """Merge ``size`` sorted entries into the state of a row, in place.

    The merge runs backwards from the worst entries. The worst ``size`` of all entries drop out.
    """
    old = e.variable(count)
    new = e.variable(size)
    with e.repeat(lambda: new.value > 0):
        kept = state_entry(e, scores, indices, e.maximum(old.value - 1, 0), entries.bits)
        added = entries[new.value - 1]
        takes_old = (old.value > 0) & (kept < added)
        place = old.value + new.value - 1
        with e.when(place < count):
            score, index = decode(e, e.where(takes_old, kept, added))
            (scores + place * e.itemsize).store(score)
            (indices + place * 8).store(index)
        old.value -= takes_old.astype(I64)
        new.value -= (~takes_old).astype(I64)


class SearchCall(StreamingCall):
    """A call that updates the state ``scores`` and ``indices``."""

    scores = Field(Strided)
    indices = Field(Strided)
    count = Field()
    capacity = Field()  # how many candidates the list of a row can hold
    # The keys are visited in ``segments``, whose number is a power of 2, with an odd ``segment_step``.
    segments = Field()
    segment_step = Field()
    # If a work item has only some of the segments, other items have the same rows, and a ``mutex`` guards the state.
    item_segments = Field()
    mutex = Field(POINTER)
    coordinate_factors = Field(POINTER)  # for ``pairs``: the scale of a product, or the factors of a distance
    key_indices = Field(Strided)  # int32 (batch, key heads, keys), if the keys are sorted: the caller's index of each
    # If the mask hides a window of differences: int32 (batch, heads, 1, 2), and the int32 tag of each row and key.
    # Tags are the caller's indices, or the ids of segments.
    hidden_windows = Field(Strided)
    query_tags = Field(Strided)
    key_tags = Field(Strided)


class PanelRows:
    """The data of the rows of a panel: five arrays of ``ROW_BYTES`` in all after the queries, and the candidates.

    The floor of a row is the entry that a key must beat. It is stored before the candidates, at index -1, and also as
    a score and an index. ``terms`` and their ``errors`` are those of ``screen``.
    """

    def __init__(self, e: Emitter, call: SearchCall, item: Item, panel: Panel, lists: Value, bits: int) -> None:
        self._e = e
        self._bits = bits
        self._list_bytes = (call.capacity + 1) * (bits // 8)
        self._lists = lists + (panel.first_row - item.first_row) * self._list_bytes
        first = e.at(panel.queries, call.head_dim)
        self.floor_scores, self.floor_indices, self.sizes, self.terms, self.errors = (
            first + offset * e.tile.rows for offset in range(0, ROW_BYTES, 8)
        )

    def candidates(self, row: Value) -> Entries:
        return Entries(self._lists + row * self._list_bytes + self._bits // 8, self._bits)

    def size(self, row: Value) -> Value:
        """Return the number of candidates of a row."""
        return (self.sizes + row * 8).load(I64)

    def set_floor(self, row: Value, entry: Value) -> None:
        score, index = decode(self._e, entry)
        self.candidates(row)[-1] = entry
        (self.floor_scores + row * self._e.itemsize).store(score)
        (self.floor_indices + row * 8).store(index)
