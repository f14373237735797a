"""Random patches, their rows by plain NumPy, and attention over them in float64."""

from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view


class PatchCase(NamedTuple):
    shape: tuple
    axes: tuple
    size: tuple
    edges: tuple

    @property
    def grid(self):
        return tuple(self.shape[axis] for axis in self.axes)

    @property
    def channels(self):
        return tuple(length for axis, length in enumerate(self.shape) if axis not in self.axes)

    @property
    def arguments(self):
        return {"size": self.size, "axes": self.axes, "edges": self.edges}


def random_patches(rng, max_rank=4, lengths=(1, 2, 3, 5, 8, 13), sizes=(1, 1, 3, 3, 5, 7), max_elements=100_000):
    while True:
        shape = tuple(map(int, rng.choice(lengths, rng.integers(1, max_rank + 1))))
        axes = tuple(sorted(map(int, rng.choice(len(shape), rng.integers(1, len(shape) + 1), replace=False))))
        size = tuple(map(int, rng.choice(sizes, len(axes))))
        if np.prod(shape) * np.prod(size) <= max_elements:
            return PatchCase(shape, axes, size, tuple(map(str, rng.choice(["reflect", "wrap"], len(axes)))))


def rows_by_numpy(array, size, axes=None, edges="reflect"):
    """Return the patches of ``array``, made with np.pad."""
    axes = tuple(range(array.ndim)) if axes is None else axes
    rank = len(axes)
    sizes = tuple(np.broadcast_to(size, rank))
    array = np.moveaxis(array, axes, range(rank))
    grid = array.shape[:rank]
    padded = array.reshape(*grid, -1)
    for axis, (length, edge) in enumerate(zip(sizes, np.broadcast_to(edges, rank), strict=True)):
        widths = [(0, 0)] * padded.ndim
        widths[axis] = (length // 2, length // 2)
        padded = np.pad(padded, widths, str(edge))
    windows = np.moveaxis(sliding_window_view(padded, sizes, tuple(range(rank))), rank, -1)
    return windows.reshape(np.prod(grid), -1)


def gaussian_scores(rows, bandwidth, shown=True):
    """Return the scores of all pairs of ``rows``; -inf for those that are not ``shown``."""
    rows = rows.astype("f8")
    squares = sum((column[:, None] - column) ** 2 for column in rows.T)
    return np.where(shown, -squares / (2 * bandwidth**2), -np.inf)


def near_pairs(grid, radius, wraps=False):
    """Return which cells see which, (cells, cells)."""
    shown = True
    for index, length, wrap in zip(
        np.indices(grid).reshape(len(grid), -1), grid, np.broadcast_to(wraps, len(grid)), strict=True
    ):
        distance = abs(index[:, None] - index)
        shown = shown & ((np.minimum(distance, length - distance) if wrap else distance) <= radius)
    return shown


def weighted_means(scores, values, empty=0.0):
    """Return attention in float64. Hidden values have no effect, and a row without keys is ``empty``."""
    shown = ~np.isneginf(scores)
    top = np.where(shown.any(axis=1), scores.max(axis=1), 0)
    weights = np.exp(scores - top[:, None])
    sums = np.stack([np.where(shown, weights * column, 0).sum(axis=1) for column in values.T.astype("f8")], axis=1)
    means = sums / np.where(shown.any(axis=1), weights.sum(axis=1), 1)[:, None]
    return np.where(shown.any(axis=1, keepdims=True), means, empty)


def nonlocal_means(array, size, radius, bandwidth):
    """Return the result of the usual call on all axes of ``array``."""
    scores = gaussian_scores(rows_by_numpy(array, size), bandwidth, near_pairs(array.shape, radius))
    return weighted_means(scores, array.reshape(-1, 1)).reshape(array.shape)


def missing_by_numpy(array, axes=None):
    """Return which cells are missing: those that lack a channel which another cell has, or that lack all."""
    gaps = np.isnan(rows_by_numpy(array, 1, axes))
    return (gaps & ~gaps.all(axis=0)).any(axis=1) | gaps.all(axis=1)


def filled_means(field, fill, size, radius, bandwidth, wraps=False):
    """Return ``nonlocal_means`` of a ``field`` with NaN, for patches with a ``fill``."""
    is_missing = np.isnan(field).ravel()
    rows = rows_by_numpy(np.nan_to_num(field, nan=fill), size, edges=np.where(wraps, "wrap", "reflect"))
    scores = gaussian_scores(rows, bandwidth, near_pairs(field.shape, radius, wraps) & ~is_missing)
    means = weighted_means(scores, field.reshape(-1, 1))[:, 0]
    return np.where(is_missing, np.nan, means).reshape(field.shape)
