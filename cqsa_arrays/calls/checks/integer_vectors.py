"""Refuse a missing or wrong integer in a long mask or bias of the keys, before the work of a call starts.

A run reads such a vector with the blocks of keys, so it might reach that element only after hours.
"""

from __future__ import annotations

from itertools import product

import numpy as np

from ...planner.groups import ROWS
from ...scoring.masking.base import Mask
from ...scoring.ranges import Range
from ...storage import TokenSource, describe_argument
from ...storage.grids.source import patches_in
from ...storage.libraries.key_vectors import KeyVectors, VectorChunks, has_key_pieces
from ...storage.libraries.sliced import SlicedInput
from ...storage.sources.converted import as_booleans, as_given
from ...storage.sources.inputs import PAIRS
from ...storage.writing.partfile import is_taken
from ...system.errors import ArgumentError
from ..prepare import copy_lazy_grids, wait_for_inputs
from ..request import Job, Request, is_new

# A piece takes at most this share of the budget, because it is copied while it is decoded and checked.
PIECE_SHARE = 1 / 8


def check_integer_vectors(call: Request, first: Job) -> None:
    """Read the key vectors that could be refused, in pieces. Raises ArgumentError as the run of ``first`` would.

    Call it once for each call: all passes have the same masks and bias.
    """
    if "k" not in first.inputs.named:  # the bias of a layer belongs to no keys
        return
    vectors = {name: source for name, source in first.inputs.named.items() if name in PAIRS and _may_be_refused(source)}
    if not vectors or not _begins_work(call):
        return
    wait_for_inputs(first)
    if any(patches_in(source) is not None for source in vectors.values()):
        copy_lazy_grids(first)  # in large slices, as the run would
    for name in vectors:
        _check_vector(name, first)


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
        return describe_argument(stored.array).can_mark_missing_flags
    return stored.dtype.kind in "iu"  # masked floats are read as NaN


def _is_made_of_numbers(mask: TokenSource) -> bool:
    """Whether the caller has given the flags of ``mask`` as numbers, each of which must be 0 or 1."""
    patches = patches_in(mask)
    if patches is None:
        return as_given(mask).dtype != np.bool_
    return patches.cells.dtype != np.bool_ and not patches.geometry.is_presence


def _begins_work(call: Request) -> bool:
    """False if the call continues a job, or finds an output that it will return or refuse."""
    options = call.options
    may_replace = options.overwrite or options.restart
    if isinstance(call.out, str) and not may_replace and is_taken(call.out):
        return False
    return is_new(call)


def _check_vector(name: str, job: Job) -> None:
    """Raise ArgumentError for a wrong element of the input ``name``, unless the run will not read it."""
    source = job.inputs[name]
    batch, heads, _, _ = source.shape
    runs = _keys_of_run(name, job, job.attention.mask)
    if not runs:
        return
    try:  # first all heads at once, which decodes each chunk once
        _check_keys(source, job, Range(0, batch), Range(0, heads), Range(runs[0].start, runs[-1].stop))
    except ArgumentError:  # it may be in the padding of an entry
        boxes: dict[tuple[Range, Range, Range], None] = {}  # groups may share a vector
        for group in job.plan.groups:
            entries, some_heads, _ = group.block_of(ROWS, Range(0, 1), source.shape)
            for keys in _keys_of_run(name, job, group.share(job.attention).mask):
                boxes[entries, some_heads, keys] = None
        for box in boxes:
            _check_keys(source, job, *box)


def _keys_of_run(name: str, job: Job, mask: Mask) -> list[Range]:
    """Return the keys of a vector that the run reads for heads with this ``mask``."""
    _, _, queries, keys = job.inputs.lengths.values()
    runs = [run & Range(0, keys) for run in mask.runs(Range(0, queries))]
    runs = [run for run in runs if run]
    if runs and name not in job.plan.problem.paged_names:
        return [Range(0, keys)]
    return runs


def _check_keys(source: TokenSource, job: Job, entries: Range, heads: Range, keys: Range) -> None:
    """Read a box of ``source`` in pieces, each with as many heads of a chunk as fit the budget."""
    budget = job.plan.budget
    room_bytes = int((budget.host_bytes or budget.memory_bytes) * PIECE_SHARE)
    chunks = VectorChunks.of(source)
    piece = chunks.piece(max(1, room_bytes // chunks.piece_bytes(1)))
    vectors = KeyVectors(source)
    for box in product(*map(Range.split_at_multiples, (entries, heads, keys), piece)):
        elements = vectors.read_box(*box)  # raises for a masked element
        if source.dtype == np.bool_:
            as_booleans(elements)
