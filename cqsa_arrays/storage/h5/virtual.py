"""Read the mappings of a virtual dataset. HDF5 never reads its elements: it would fill in for a missing source."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import h5py
import numpy as np
from h5py import h5s

from ...system.errors import StorageError
from ..base.placement import Placement, Runs, whole
from .links import External, decoded

_SUBSTITUTION = re.compile("%([%b])")
_COPY_IT = "Copy it to a regular dataset with h5py."

Selection = list[list[Runs]]
"""The runs of each axis. An axis has several only in an irregular selection."""


class Mapping(NamedTuple):
    """The elements ``origin`` of ``source`` lie at ``target``; None stands for all of them.

    A mapping that ``grows`` has as many elements as its source has now.
    """

    source: External
    target: Selection
    origin: Selection | None
    grows: bool = False


class StoredMapping(NamedTuple):
    """A mapping as the file has it.

    One with "%b" in its ``names`` is a series of numbered sources. Those that the dataset holds begin at ``blocks``.
    """

    names: tuple[str, str]
    target: Selection
    origin: Selection | None
    blocks: range | None

    def source(self, number: int | str) -> External:
        file, name = (_SUBSTITUTION.sub(lambda m: "%" if m[1] == "%" else str(number), text) for text in self.names)
        return External(file, "/" + name.lstrip("/"))

    @property
    def length(self) -> int:
        """The number of sources of a series that the dataset holds."""
        return len(self.blocks or ())


def mappings(dataset: h5py.Dataset, location: str) -> Iterator[Mapping]:
    """Yield the mappings of ``dataset``. One with "%b" in its names becomes a mapping for each block."""
    for stored in _stored_mappings(dataset, location):
        target = stored.target
        axis = _unlimited_axis(target)
        if axis is None or stored.blocks is None:
            yield Mapping(stored.source(0), target, stored.origin, grows=axis is not None)
            continue
        [runs] = target[axis]
        for number, start in enumerate(stored.blocks):
            block_target = [*target[:axis], [Runs(start, runs.block)], *target[axis + 1 :]]
            yield Mapping(stored.source(number), block_target, stored.origin)


def numbered_series(dataset: h5py.Dataset, location: str) -> list[StoredMapping]:
    """Return the mappings that have "%b" in their names."""
    if None not in dataset.maxshape:
        return []
    return [mapping for mapping in _stored_mappings(dataset, location) if mapping.blocks is not None]


def _stored_mappings(dataset: h5py.Dataset, location: str) -> Iterator[StoredMapping]:
    properties = dataset.id.get_create_plist()
    shape = dataset.shape
    for index in range(properties.get_virtual_count()):
        names = decoded(properties.get_virtual_filename(index)), decoded(properties.get_virtual_dsetname(index))
        target_space = properties.get_virtual_vspace(index)
        if target_space.get_select_type() == h5s.SEL_NONE:
            continue
        target = _selection(target_space, location) or [[runs] for runs in whole(target_space.shape)]
        origin = _selection(properties.get_virtual_srcspace(index), location)
        if not all(map(_length, target)):
            continue
        axis = _unlimited_axis(target)
        blocks = None
        if axis is not None and (origin is None or _unlimited_axis(origin) is None):
            [runs] = target[axis]
            blocks = range(runs.start, shape[axis], runs.stride)
        yield StoredMapping(names, target, origin, blocks)


def source_names(dataset: h5py.Dataset, location: str) -> tuple[str, ...]:
    """Return the files and names of the sources, as ``dataset`` stores them."""
    return tuple(
        dict.fromkeys(f"{mapping.source.file}:{mapping.source.name}" for mapping in mappings(dataset, location))
    )


def fill_of(dataset: h5py.Dataset, dtype: np.dtype) -> bytes:
    """Return the element that stands where no mapping does."""
    fill = np.asarray(dataset.fillvalue)
    is_bits = fill.dtype.kind != "f" and fill.itemsize == dtype.itemsize  # bfloat16 may be stored as its bits
    return fill.astype(dataset.dtype if is_bits else dtype).tobytes()


def _selection(space: h5s.SpaceID, location: str) -> Selection | None:
    """Return what ``space`` selects; None for all elements. Raises StorageError unless its axes are independent."""
    if space.get_select_type() == h5s.SEL_ALL:
        return None
    if space.is_regular_hyperslab():
        slabs = zip(*space.get_regular_hyperslab(), strict=True)
        return [[Runs(start, block, count, stride)] for start, stride, count, block in slabs]
    corners = space.get_select_hyper_blocklist()  # the first and the last index of each block, on each axis
    selection = []
    for axis in range(corners.shape[2]):
        intervals = sorted({(int(first), int(last)) for first, last in corners[:, :, axis]})
        selection.append([Runs(first, last - first + 1) for first, last in intervals])
    if math.prod(map(len, selection)) != len(corners) or not all(map(_is_ascending, selection)):
        raise StorageError(f"{location} has a mapping whose selection is not rectangular. {_COPY_IT}")
    return selection


def _is_ascending(axis: Sequence[Runs]) -> bool:
    return all(before.stop <= after.start for before, after in itertools.pairwise(axis))


def _length(axis: Sequence[Runs]) -> int:
    return sum(runs.count * runs.block for runs in axis)


def _unlimited_axis(selection: Selection) -> int | None:
    is_unlimited = [h5s.UNLIMITED in (axis[0].count, axis[0].block) for axis in selection]
    return is_unlimited.index(True) if any(is_unlimited) else None


def placements(mapping: Mapping, part: int, part_shape: tuple[int, ...], location: str) -> list[Placement]:
    """Return ``mapping`` as placements of the source ``part``. Raises StorageError if it lacks the elements."""
    target = mapping.target
    origin = mapping.origin or [[runs] for runs in whole(part_shape)]
    subject = f"{location} has the source {mapping.source.file}:{mapping.source.name}"
    if mapping.grows and len(origin) == len(part_shape):
        target, origin = _limited(target, origin, part_shape)
        if not all(map(_length, origin)):
            return []
    ends = [axis[-1].stop for axis in origin]
    is_inside = len(ends) == len(part_shape) and all(map(int.__le__, ends, part_shape))
    if not is_inside or math.prod(map(_length, origin)) != math.prod(map(_length, target)):
        needed = " x ".join(str(_length(axis)) for axis in target)
        raise StorageError(
            f"{subject} of shape {part_shape}, which does not fit the {needed} elements that are mapped from it."
            " Restore that source, or create the virtual dataset again."
        )
    if all(len(axis) == 1 for axis in (*target, *origin)):
        return [Placement(part, tuple(runs for [runs] in target), tuple(runs for [runs] in origin))]
    return _regular_pieces(part, target, origin, subject)


def falls_short(mapping: Mapping, part_shape: tuple[int, ...], shape: tuple[int, ...]) -> bool:
    """Whether the source of a growing mapping ends before the dataset of ``shape``, which other sources extend."""
    if not mapping.grows or mapping.origin is None:
        return False
    return _count_within(mapping.origin, part_shape) < _count_within(mapping.target, shape)


def _count_within(selection: Selection, shape: tuple[int, ...]) -> int:
    """Return how many indices of its unlimited axis ``selection`` has in an array of ``shape``."""
    axis = _unlimited_axis(selection)
    assert axis is not None
    [runs] = selection[axis]
    length = max(0, shape[axis] - runs.start)
    if runs.block == h5s.UNLIMITED:
        return length
    return length // runs.stride * runs.block + min(length % runs.stride, runs.block)


def _limited(target: Selection, origin: Selection, part_shape: tuple[int, ...]) -> tuple[Selection, Selection]:
    """Return two unlimited selections, cut to the elements that the source has."""
    target_axis = _unlimited_axis(target)
    origin_axis = _unlimited_axis(origin)
    assert target_axis is not None
    assert origin_axis is not None
    length = _count_within(origin, part_shape)
    target = [*target[:target_axis], _first(target[target_axis][0], length), *target[target_axis + 1 :]]
    return target, [*origin[:origin_axis], _first(origin[origin_axis][0], length), *origin[origin_axis + 1 :]]


def _first(runs: Runs, length: int) -> list[Runs]:
    """Return the first ``length`` indices of ``runs``."""
    count, rest = divmod(length, runs.block)
    if runs.stride == runs.block or not count:
        return [Runs(runs.start, length)]
    complete = Runs(runs.start, runs.block, count, runs.stride)
    return [complete, Runs(runs.start + count * runs.stride, rest)] if rest else [complete]


def _regular_pieces(part: int, target: Selection, origin: Selection, subject: str) -> list[Placement]:
    """Cut irregular selections into placements, each with one ``Runs`` on every axis."""
    target_axes = [axis for axis, runs in enumerate(target) if _length(runs) > 1]
    origin_axes = [axis for axis, runs in enumerate(origin) if _length(runs) > 1]
    if [_length(target[axis]) for axis in target_axes] != [_length(origin[axis]) for axis in origin_axes]:
        raise StorageError(f"{subject}, which is both reshaped and selected irregularly. {_COPY_IT}")
    pairs_by_axis = [_paired(target[a], origin[b]) for a, b in zip(target_axes, origin_axes, strict=True)]
    pieces = []
    for pairs in itertools.product(*pairs_by_axis):
        piece_target = [axis[0] for axis in target]
        piece_origin = [axis[0] for axis in origin]
        for a, b, (target_runs, origin_runs) in zip(target_axes, origin_axes, pairs, strict=True):
            piece_target[a] = target_runs
            piece_origin[b] = origin_runs
        pieces.append(Placement(part, tuple(piece_target), tuple(piece_origin)))
    return pieces


def _paired(target: list[Runs], origin: list[Runs]) -> list[tuple[Runs, Runs]]:
    """Cut the runs of two axes of the same length into pairs of the same length."""
    if len(target) == len(origin) == 1:
        return [(target[0], origin[0])]
    pairs = []
    origin_blocks = _blocks(origin)
    rest = Runs(0, 0)
    for block in _blocks(target):
        while len(block):
            rest = rest if len(rest) else next(origin_blocks)
            length = min(len(block), len(rest))
            pairs.append((Runs(block.start, length), Runs(rest.start, length)))
            block = Runs(block.start + length, len(block) - length)
            rest = Runs(rest.start + length, len(rest) - length)
    return pairs


def _blocks(axis: list[Runs]) -> Iterator[Runs]:
    """Yield each stretch of consecutive indices."""
    for runs in axis:
        if runs.is_consecutive:
            yield Runs(runs.start, len(runs))
        else:
            yield from (Runs(runs.start + number * runs.stride, runs.block) for number in range(runs.count))
