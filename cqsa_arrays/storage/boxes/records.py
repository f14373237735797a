"""Read what the record of a grid hashes: its samples, or all of it. These are the bytes that ``content`` defines.

A record has a layout and at most four axes. So it labels the axes of a grid with the last letters of "bhnd", which
serve only to place the samples. They do not decide how the samples are read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from hashlib import sha256
from itertools import product
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ..base.dtypes import SLICE_BYTES
from ..base.layout import LOGICAL_AXES, Layout, Shape4
from ..base.tiles import Box, Shape, bounding_box, enclosing, intersection, shape_of, split, tile_shape, whole, within
from ..sources.box_source import BoxSource
from .copied import CopiedBoxes, TemporaryCopy

# A sample has all of the axis "d". A last axis of more elements than this gets another letter, if one is free.
MAX_SAMPLED_LENGTH = 1 << 14


def recorded_layout(shape: Shape) -> Layout:
    """Return the layout in the record of an array of ``shape``, unless it has parts. Stored jobs depend on it.

    >>> [recorded_layout(shape).name for shape in [(100,), (100, 200, 300), (3, 10**6)]]
    ['n', 'hnd', 'hn']
    """
    rank = min(len(shape), len(LOGICAL_AXES))
    has_free_letter = rank < len(LOGICAL_AXES)
    splits_last_axis = rank == 1 or (has_free_letter and shape[-1] > MAX_SAMPLED_LENGTH)
    letters = LOGICAL_AXES.removesuffix("d") if splits_last_axis else LOGICAL_AXES
    return Layout(letters[-rank:])


def recorded_shape(shape: Shape) -> Shape:
    """Return the shape in the record of an array of ``shape``. Beyond four axes, the first ones count as one."""
    if len(shape) <= len(LOGICAL_AXES):
        return shape
    return math.prod(shape[:-3]), *shape[-3:]


def recorded_source(source: BoxSource) -> BoxSource:
    """Return the source of the elements that the record of ``source`` describes. Stored jobs depend on the choice.

    These are the stored numbers. Beyond four axes they are the values, unless the record names a file.
    """
    if len(source.shape) > len(LOGICAL_AXES) and "path" not in source.identity:
        return source
    return source.undecoded


def hashed_dtype(source: BoxSource) -> np.dtype:
    """Return the type in which the elements of ``source`` are hashed. Stored jobs depend on it.

    Beyond four axes, it has the byte order of this machine, except for a plain array in C order.
    """
    if len(source.shape) > len(LOGICAL_AXES) and not source.is_plain_c_array:
        return source.box_dtype.newbyteorder("=")
    return source.box_dtype


@dataclass(frozen=True, slots=True)
class RecordedAxes:
    """The axes of an array of ``shape``, with the letters of the ``layout`` that its record has."""

    shape: Shape
    layout: Layout

    @property
    def logical_shape(self) -> Shape4:
        return self.layout.logical_shape(recorded_shape(self.shape))

    def box_of(self, batch: int, head: int, tokens: Range) -> Box:
        """Return the box that has these indices of the letters, and all of "d"."""
        vector = Range(0, self.logical_shape[3])
        box = self.layout.order((Range(batch, batch + 1), Range(head, head + 1), tokens, vector))
        if len(self.shape) == len(box):
            return box
        # Beyond four axes, "b" stands for all but the last three.
        outer_indices = map(int, np.unravel_index(batch, self.shape[:-3]))
        outer_ranges = [Range(index, index + 1) for index in outer_indices]
        return *outer_ranges, *box[1:]

    def ranges_of(self, box: Box) -> Box:
        """Return the range of each of the four letters, for a box that is contiguous in C order."""
        if len(box) > len(LOGICAL_AXES):
            outer = box[:-3]  # these axes together are "b"
            start = int(np.ravel_multi_index([axis.start for axis in outer], self.shape[:-3]))
            batch = Range(start, start + math.prod(shape_of(outer)))
            box = batch, *box[-3:]
        by_letter = dict(zip(self.layout.name, box, strict=True))
        return tuple(by_letter.get(letter, Range(0, 1)) for letter in LOGICAL_AXES)

    def logical(self, elements: np.ndarray) -> np.ndarray:
        """Return the ``elements`` of a box as (batch, heads, tokens, dim), the order in which they are hashed."""
        with_recorded_axes = elements.reshape(recorded_shape(elements.shape))  # at most four
        return self.layout.logical(with_recorded_axes)


def read_samples(source: BoxSource, boxes: Iterable[Box], check: Callable[[], None]) -> Iterator[np.ndarray]:
    """Yield the elements of each of the ``boxes``. Those that share a tile are read together, if memory allows."""
    if source.tile is None or isinstance(source.undecoded, CopiedBoxes):
        for box in boxes:
            check()
            yield source.read(box)
        return
    max_elements = max(SLICE_BYTES // source.box_dtype.itemsize, math.prod(source.tile))
    group: list[Box] = []
    for box in boxes:
        if group and (len(group) + 1) * math.prod(shape_of(box)) > max_elements:
            yield from _read_by_tiles(source, source.tile, group, check)
            group = []
        group.append(box)
    yield from _read_by_tiles(source, source.tile, group, check)


def _read_by_tiles(source: BoxSource, tile: Shape, boxes: list[Box], check: Callable[[], None]) -> list[np.ndarray]:
    """Return the elements of each of the ``boxes``, with one read for each tile that they touch."""
    samples = [np.empty(shape_of(box), source.box_dtype) for box in boxes]
    numbers_by_tile: dict[Box, list[int]] = {}
    for number, box in enumerate(boxes):
        for part in split(box, tile):
            numbers_by_tile.setdefault(enclosing(part, tile, source.shape), []).append(number)
    for tile_box, numbers in numbers_by_tile.items():
        check()
        parts = [intersection(boxes[number], tile_box) for number in numbers]
        read_box = bounding_box(parts)
        elements = source.read(read_box)
        for number, part in zip(numbers, parts, strict=True):
            samples[number][within(part, boxes[number])] = elements[within(part, read_box)]
        del elements  # before the next tile is read
    return samples


def head_digests(source: BoxSource, axes: RecordedAxes, check: Callable[[], None]) -> list[bytes]:
    """Return the SHA-256 of the elements of each pair of indices of "b" and "h". Calls ``check`` for every MiB."""
    batch, heads, tokens, dim = axes.logical_shape
    digests = [b""] * (batch * heads)
    unfinished: dict[int, Any] = {}
    for box, elements in _in_c_order(source):
        check()
        box_batch, box_heads, box_tokens, box_vector = axes.ranges_of(box)
        logical = axes.logical(elements.astype(hashed_dtype(source), copy=False))
        ends_heads = box_tokens.stop == tokens and box_vector.stop == dim
        for entry, head in product(range(len(box_batch)), range(len(box_heads))):
            pair = (box_batch.start + entry) * heads + box_heads.start + head
            if pair not in unfinished:
                unfinished[pair] = sha256()
            unfinished[pair].update(logical[entry, head].tobytes())
            if ends_heads:
                digests[pair] = unfinished.pop(pair).digest()
    return digests


def _in_c_order(source: BoxSource) -> Iterator[tuple[Box, np.ndarray]]:
    """Yield consecutive boxes with their elements. Chunks pass through a new copy: an older one would hide changes."""
    boxes = split(whole(source.shape), tile_shape(source.shape, source.box_dtype.itemsize))
    if source.tile is None or isinstance(source.undecoded, CopiedBoxes):
        for box in boxes:
            yield box, source.read(box)
        return
    with closing(TemporaryCopy()) as copy:
        copy.folder = source.scratch
        for box in boxes:
            yield box, copy.read(source, box)
