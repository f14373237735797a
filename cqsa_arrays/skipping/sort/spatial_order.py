"""Sorts points into the order of a k-d tree."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div, round_up
from ..inputs.reading import Resources

# Points in a leaf of the tree. Its larger nodes are whole panels of the CPU kernel, and whole tiles of a GPU.
CELL = 12
# A node is split along the axis in which a sample of at most this many of its points is widest.
SAMPLE_POINTS = 24


class Excerpt(NamedTuple):
    """A part of a larger tree, which begins at ``first_place``. The tree has these node ``sizes`` and ``tokens``."""

    first_place: int
    sizes: list[int]
    tokens: int


def sort_in_space(
    entries: np.ndarray,
    points: np.ndarray,
    groups: Sequence[Range],
    factors: np.ndarray,
    resources: Resources,
    *,
    counts_from_lowest: bool = True,
    excerpt: Excerpt | None = None,
) -> None:
    """Sort each of the ``groups`` of ``entries`` in place. The entries are int64 indices of finite ``points``.

    The order is that of a k-d tree whose nodes are the aligned ranges of ``CELL * 2**n`` places. During the work, an
    entry is a sort key: a rounded coordinate in its high bits, and the token in its low bits. All keys are distinct, so
    the order is the same on every machine. ``factors`` scale the axes, as they do in a distance.

    So that rounding keeps their digits, coordinates are measured from the point of the node's range that is nearest to
    0. Jobs of 0.3.0 need ``counts_from_lowest``, which measures from the lowest point instead. A fill value such as
    -1e20 then makes all other coordinates round to the same number.
    """
    _, dim = points.shape
    first_place, sizes, tokens = excerpt or Excerpt(0, node_sizes(len(entries), dim), len(points))
    token_mask = (1 << tokens.bit_length()) - 1
    slice_entries = resources.slice_bytes // 8  # an entry has 8 bytes

    def sort_nodes(nodes: np.ndarray) -> None:
        """Sort each row of ``nodes`` (n, size) along the axis in which a sample of its points is widest."""
        sample = points.take(nodes[:, :: sample_stride(nodes.shape[1])].T & token_mask, axis=0)
        axes, origins = widest_axes(sample, factors, counts_from_lowest=counts_from_lowest)
        for some in Range(0, nodes.shape[1]).split(slice_entries):
            members = nodes[:, some.slice] & token_mask
            nodes[:, some.slice] = spatial_keys(points.take(members * dim + axes), origins, members, token_mask)
        nodes.sort(axis=1)

    def sort_levels(sizes: list[int], places: Range) -> None:
        """Sort the nodes of each of the ``sizes`` within ``places``, and the incomplete nodes at both ends."""
        for size in sizes:
            aligned_start = min(round_up(places.start, size), places.stop)
            aligned_stop = max(places.stop // size * size, aligned_start)
            if aligned_stop > aligned_start:
                sort_nodes(entries[aligned_start - first_place : aligned_stop - first_place].reshape(-1, size))
            for incomplete in (Range(places.start, aligned_start), Range(aligned_stop, places.stop)):
                if len(incomplete) > CELL:
                    sort_nodes(entries[None, incomplete.shifted(-first_place).slice])
        resources.advance(len(places) * len(sizes) / all_levels / tokens)

    all_levels = len(sizes)
    while sizes:  # the node size of each remaining level, largest first
        # Threads share the nodes of one level. Once a node fits a slice, its thread also sorts all levels below it.
        fits_slice = sizes[0] * max(8, points[0].nbytes) <= resources.slice_bytes
        levels = len(sizes) if fits_slice else 1
        nodes = [node for group in groups if len(group) for node in group.split_at_multiples(sizes[0])]
        resources.map(partial(sort_levels, sizes[:levels]), nodes)
        sizes = sizes[levels:]
    entries &= token_mask


def sample_stride(node_size: int) -> int:
    """Return the distance between the places of a node's sample."""
    return ceil_div(node_size, SAMPLE_POINTS)


def widest_axes(sample: np.ndarray, factors: np.ndarray, *, counts_from_lowest: bool) -> tuple[np.ndarray, np.ndarray]:
    """Return the widest axis (n, 1) of each node of a ``sample`` (points, n, D), and the origin of that coordinate."""
    low = sample.min(axis=0)
    high = sample.max(axis=0)
    axes = ((high - low) * factors).argmax(axis=1)[:, None]
    return axes, np.take_along_axis(low if counts_from_lowest else np.clip(0, low, high), axes, 1)


def spatial_keys(coordinates: np.ndarray, origins: np.ndarray, tokens: np.ndarray, token_mask: int) -> np.ndarray:
    """Return distinct integers that ascend with the ``coordinates``, and then with the ``tokens``."""
    bits = np.subtract(coordinates, origins, dtype=np.float64).view(np.int64)
    bits ^= (bits >> 63) & np.iinfo(np.int64).max  # negative floats then compare like integers
    return (bits & ~token_mask) | tokens


def node_sizes(tokens: int, dim: int) -> list[int]:
    """Return the node sizes of the levels that are sorted, from the root down.

    Sorting a node also orders the levels below it along the same axis. So some levels need no sort of their own, as
    long as enough remain to split each other axis equally often.
    """
    sizes = []
    level = ((tokens - 1) // CELL).bit_length()
    while level:
        sizes.append(CELL << level)
        level -= max(1, level // (dim + 1))
    return sizes
