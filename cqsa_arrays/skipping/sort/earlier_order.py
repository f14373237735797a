"""The order of version 1 of the verdicts. Jobs of release 0.3.0 have not stored it, so it must come out as it did."""

from __future__ import annotations

from functools import partial

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ..inputs.reading import Resources
from .spatial_order import flipped

# The values in version 1.
CELL = 12
SAMPLE_POINTS = 24


def first_order(points: np.ndarray, factors: np.ndarray, resources: Resources) -> np.ndarray:
    """Return the order of finite ``points`` (n, D). The nodes of some levels are sorted along their widest axis.

    During the work, an entry is a sort key: a rounded coordinate in its high bits, and the token in its low bits.
    """
    tokens, dim = points.shape
    token_mask = (1 << tokens.bit_length()) - 1
    slice_entries = resources.slice_bytes // 8
    entries = np.arange(tokens)

    def sort_nodes(size: int, places: Range) -> None:
        nodes = entries[places.slice].reshape(-1, min(size, len(places)))
        if nodes.shape[1] <= CELL:
            return
        sample = points.take(nodes[:, :: ceil_div(nodes.shape[1], SAMPLE_POINTS)].T & token_mask, axis=0)
        low = sample.min(axis=0)
        axes = ((sample.max(axis=0) - low) * factors).argmax(axis=1)[:, None]
        origins = np.take_along_axis(low, axes, 1)
        for some in Range(0, nodes.shape[1]).split(slice_entries):
            members = nodes[:, some.slice] & token_mask
            coordinates = np.subtract(points.take(members * dim + axes), origins, dtype=np.float64)
            nodes[:, some.slice] = (flipped(coordinates) & ~token_mask) | members
        nodes.sort(axis=1)

    level = ((tokens - 1) // CELL).bit_length()
    while level:
        size = CELL << level
        whole = Range(0, tokens - tokens % size)
        batches = whole.split(max(1, slice_entries // (dim * size)) * size)
        resources.map(partial(sort_nodes, size), batches + Range(whole.stop, tokens).split(size))
        level -= max(1, level // (dim + 1))
    entries &= token_mask
    return entries
