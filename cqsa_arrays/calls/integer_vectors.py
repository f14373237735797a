"""Refuse a missing or wrong integer in a long mask or bias of the keys, before the work of a call starts.

A run reads such a vector with the blocks of keys, so it might reach that element only after hours.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from ..storage import TokenSource
from ..storage.converted import as_booleans, as_given
from ..storage.grids.source import patches_in
from ..storage.inputs import PAIRS
from ..storage.key_vectors import KeyVectors, has_key_pieces
from ..storage.libraries.sliced import SlicedInput, is_frame
from ..storage.writing.partfile import is_taken
from .prepare import copy_lazy_grids, wait_for_inputs
from .request import Job, Request, is_new


def check_integer_vectors(call: Request, first: Job) -> None:
    """Read the key vectors that could be refused, in pieces. Raises ArgumentError as the run of ``first`` would.

    Call it once for each call: all passes have the same masks and bias.
    """
    vectors = [source for name, source in first.inputs.named.items() if name in PAIRS and _may_be_refused(source)]
    if not vectors or not _begins_work(call):
        return
    wait_for_inputs(first)
    if any(patches_in(source) is not None for source in vectors):
        copy_lazy_grids(first)  # in large slices, as the run would
    for source in vectors:
        _read_all(source)


def _may_be_refused(source: TokenSource) -> bool:
    """Whether ``source`` is a long key vector of flags that are integers, or of elements that may be masked."""
    if not has_key_pieces(source):
        return False
    if source.dtype == np.bool_ and _is_made_of_numbers(source):
        return True
    stored = source.innermost
    if not (isinstance(stored, SlicedInput) and stored.may_be_masked):
        return False
    if stored.dtype == np.bool_:  # plain booleans are always valid, and are not read for this
        return _can_mark_gaps(stored.array)
    return stored.dtype.kind in "iu"  # masked floats are read as NaN


def _is_made_of_numbers(mask: TokenSource) -> bool:
    """Whether the caller has given the flags of ``mask`` as numbers, each of which must be 0 or 1."""
    patches = patches_in(mask)
    if patches is None:
        return as_given(mask).dtype != np.bool_
    return patches.cells.dtype != np.bool_ and not patches.geometry.is_presence


def _can_mark_gaps(booleans: Any) -> bool:
    """Whether ``booleans`` are a masked array, or a Series whose type has a value for missing ones."""
    if is_frame(booleans):
        return booleans.ndim == 1 and booleans.dtype != np.bool_
    return isinstance(booleans, np.ma.MaskedArray)


def _begins_work(call: Request) -> bool:
    """False if the call continues a job, or finds an output that it will return or refuse."""
    options = call.options
    may_replace = options.overwrite or options.restart
    if isinstance(call.out, str) and not may_replace and is_taken(call.out):
        return False
    return is_new(call)


def _read_all(source: TokenSource) -> None:
    vectors = KeyVectors(source)
    for batch, head in np.ndindex(source.shape[:2]):
        for piece in vectors.pieces(batch, head):
            if source.dtype == np.bool_:
                as_booleans(piece)  # raises; a masked element has already failed the read
