"""Say where the elements of each part lie in the whole array. Does no input or output."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

Indices = range | np.ndarray
"""Ascending indices of one axis."""


@dataclass(frozen=True, slots=True)
class Runs:
    """Indices of one axis: ``count`` runs of ``block`` indices, which begin ``stride`` apart, as in a hyperslab.

    >>> Runs(1, 2, count=2, stride=5).at(np.arange(4)).tolist()
    [1, 2, 6, 7]
    """

    start: int
    block: int
    count: int = 1
    stride: int = 1

    def __len__(self) -> int:
        return self.count * self.block

    @property
    def stop(self) -> int:
        return self.start + (self.count - 1) * self.stride + self.block

    @property
    def is_consecutive(self) -> bool:
        return self.stop - self.start == len(self)

    @property
    def step(self) -> int:
        """The distance between neighbouring indices; 0 if it varies."""
        if self.is_consecutive:
            return 1
        return self.stride if self.block == 1 else 0

    def at(self, positions: Indices) -> Indices:
        """Return the indices at these positions of the runs."""
        if isinstance(positions, range) and self.step:
            return range(self.start, self.stop, self.step)[positions.start : positions.stop : positions.step]
        positions = np.asarray(positions)
        return self.start + positions // self.block * self.stride + positions % self.block

    def find(self, wanted: Indices) -> tuple[Indices, Indices]:
        """Return the positions of the indices that are both ``wanted`` and in the runs: in the one and in the other."""
        if isinstance(wanted, range) and wanted.step == 1 and self.step:  # no memory for long axes
            own = range(self.start, self.stop, self.step)
            positions = range(bisect_left(own, wanted.start), bisect_left(own, wanted.stop))
            common = own[positions.start : positions.stop]
            return range(common.start - wanted.start, common.stop - wanted.start, common.step), positions
        indices = np.arange(wanted.start, wanted.stop, wanted.step) if isinstance(wanted, range) else wanted
        first, last = np.searchsorted(indices, (self.start, self.stop))
        offsets = indices[first:last] - self.start
        if self.is_consecutive:
            return np.arange(first, last), offsets
        run, in_run = np.divmod(offsets, self.stride)
        is_selected = in_run < self.block
        return first + np.flatnonzero(is_selected), (run * self.block + in_run)[is_selected]


@dataclass(frozen=True, slots=True)
class Placement:
    """The elements ``origin`` of part number ``part`` lie at ``target`` in the whole, both counted in C order."""

    part: int
    target: tuple[Runs, ...]
    origin: tuple[Runs, ...]

    @property
    def is_evenly_spaced(self) -> bool:
        """Whether ``copy`` needs no arrays of indices for a box."""
        is_reshaped = long_axes(self.target) != long_axes(self.origin)
        return not is_reshaped and all(runs.step for runs in (*self.target, *self.origin))

    def paired_axes(self) -> list[tuple[int, int]]:
        """Return the axes of the whole, each with the axis of the part that it shows; none if the part is reshaped."""
        if list(map(len, self.target)) == list(map(len, self.origin)):
            return [(axis, axis) for axis in range(len(self.target))]
        if long_axes(self.target) != long_axes(self.origin):
            return []
        axes = [axis for axis, runs in enumerate(self.target) if len(runs) > 1]
        part_axes = [axis for axis, runs in enumerate(self.origin) if len(runs) > 1]
        return list(zip(axes, part_axes, strict=True))

    def copy(self, wanted: Sequence[Indices], out: np.ndarray, read: Callable[[list[Indices]], np.ndarray]) -> None:
        """Copy its share of the ``wanted`` elements of the whole to ``out``. ``read`` returns elements of the part."""
        in_out, positions = zip(*map(Runs.find, self.target, wanted), strict=True)
        shape = tuple(map(len, in_out))
        if 0 in shape:
            return
        if long_axes(self.target) == long_axes(self.origin):
            long_positions = iter([axis for axis, runs in zip(positions, self.target, strict=True) if len(runs) > 1])
            first = range(1)
            indices = [runs.at(next(long_positions) if len(runs) > 1 else first) for runs in self.origin]
            elements = read([_compact(axis) for axis in indices]).reshape(shape)
        else:
            elements = self._reshaped(positions, read)
        key = [_compact(axis) for axis in in_out]
        if all(isinstance(axis, range) for axis in key):
            out[tuple(map(as_key, key))] = elements
        else:
            out[np.ix_(*in_out)] = elements

    def _reshaped(self, positions: Sequence[Indices], read: Callable[[list[Indices]], np.ndarray]) -> np.ndarray:
        """Return the elements at these ``positions`` of the target, if the origin has another shape."""
        numbers = np.ravel_multi_index(np.ix_(*positions), tuple(map(len, self.target)))
        points = np.unravel_index(numbers.ravel(), tuple(map(len, self.origin)))
        distinct, inverses = zip(*(np.unique(axis, return_inverse=True) for axis in points), strict=True)
        box = read([_compact(runs.at(axis)) for runs, axis in zip(self.origin, distinct, strict=True)])
        return box[inverses].reshape(numbers.shape)


class PlacementIndex:
    """Finds the ``placements`` that a box may touch, without looking at the others."""

    def __init__(self, placements: Sequence[Placement], rank: int) -> None:
        self._placements = placements
        starts = np.array([[runs.start for runs in one.target] for one in placements], np.int64).reshape(-1, rank)
        stops = np.array([[runs.stop for runs in one.target] for one in placements], np.int64).reshape(-1, rank)
        # Sort them along the axis that tells most of them apart.
        self._axis = max(range(rank), key=lambda axis: len(np.unique(starts[:, axis])))
        self._numbers = np.argsort(starts[:, self._axis])
        self._starts = starts[self._numbers]
        self._stops = stops[self._numbers]
        self._sorted_starts = self._starts[:, self._axis].copy()
        self._furthest_stops = np.maximum.accumulate(self._stops[:, self._axis])

    def touching(self, wanted: Sequence[Indices]) -> list[Placement]:
        """Return the placements whose boxes overlap that around the ``wanted`` indices, in their given order."""
        firsts = [axis[0] for axis in wanted]
        lasts = [axis[-1] for axis in wanted]
        low = np.searchsorted(self._furthest_stops, firsts[self._axis], "right")
        high = np.searchsorted(self._sorted_starts, lasts[self._axis], "right")
        overlaps = ((self._starts[low:high] <= lasts) & (self._stops[low:high] > firsts)).all(axis=1)
        return [self._placements[number] for number in np.sort(self._numbers[low:high][overlaps])]


@dataclass(frozen=True, slots=True)
class Virtual:
    """The mappings of a virtual dataset, on its axes as HDF5 has them. Elements without one have the ``fill``."""

    placements: tuple[Placement, ...]
    fill: bytes


def long_axes(selection: Sequence[Runs]) -> list[int]:
    """Return the shape of a selection, without its axes of length 1."""
    return [len(runs) for runs in selection if len(runs) != 1]


def whole(shape: Sequence[int]) -> tuple[Runs, ...]:
    """Return the selection of all elements."""
    return tuple(Runs(0, length) for length in shape)


def as_key(indices: Indices) -> slice | np.ndarray:
    """Return ``indices`` in the form in which NumPy takes them fastest."""
    return slice(indices.start, indices.stop, indices.step) if isinstance(indices, range) else indices


def _compact(indices: Indices) -> Indices:
    """Return ``indices`` as a range if they are evenly spaced."""
    if isinstance(indices, range):
        return range(indices[0], indices[-1] + 1, indices.step if len(indices) > 1 else 1)
    step = int(indices[1] - indices[0]) if len(indices) > 1 else 1
    if (np.diff(indices) == step).all():
        return range(int(indices[0]), int(indices[-1]) + 1, step)
    return indices
