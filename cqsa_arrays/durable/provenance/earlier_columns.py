"""Compare a mask or bias that has one element for each query with the record of an earlier release.

Releases before 0.10.8 broadcast such a NumPy column to all keys, and recorded the shape and the hashes of that view.
"""

from __future__ import annotations

import numpy as np

from ...scoring.ranges import Range
from ...storage import HostSource, TokenSource
from ...storage.sources.inputs import PAIRS
from ...storage.sources.source import Source
from .inputs import KnownInput


def broadcast_column(name: str, source: Source, stored: KnownInput) -> HostSource | None:
    """Return the column ``source`` with an element for each key, if the input ``name`` is ``stored`` so; else None.

    Only the shapes are compared here. The hashes of the result tell whether it is the recorded column.
    """
    column = source.innermost
    was_in_memory = stored.size is None
    if name not in PAIRS or not was_in_memory or not isinstance(column, TokenSource):
        return None
    shape = column.layout.order(column.shape)
    if column.shape[3] != 1 or shape == stored.shape or shape[:-1] != stored.shape[:-1]:
        return None
    elements = _elements_of(column).reshape(shape)
    return HostSource(np.broadcast_to(elements, stored.shape), column.layout, name)


def _elements_of(column: TokenSource) -> np.ndarray:
    """Return all elements in their logical shape. They fit in memory, because the recorded call had them there."""
    if isinstance(column, HostSource):
        return np.asarray(column.array)
    batch, heads, queries, _ = column.shape
    elements = np.empty(column.shape, column.dtype)
    column.read(Range(0, batch), Range(0, heads), Range(0, queries), elements)
    return elements
