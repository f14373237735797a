"""Continue a job of an earlier release, whose record may hold the same mask in another form."""

from __future__ import annotations

import os
from itertools import product

import numpy as np

from ..durable.provenance.inputs import read_known_inputs
from ..durable.records.job_record import JobRecord
from ..engine import Inputs
from ..scoring.expressions.integers import values
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import FIRST_ARRAY, Condition, tree_of
from ..scoring.masking.intervals import Causal, Full
from ..scoring.ranges import Range
from ..storage import Argument, LazyArray, describe_argument
from ..storage.kinds.column import ResultOfUfunc
from ..system.errors import ArgumentError, StorageError
from ..system.json_text import compact
from .masks import gives_differences, is_column, with_sorted_differences
from .request import Request, unfinished_call

_TILE_ROWS = 64
_TILE_KEYS = 2048
# The number of pairs whose booleans are computed at a time, in at least one row.
_BOOLEAN_PAIRS = 1 << 15


def column_as_begun(argument: Argument, name: str, request: Request) -> Argument:
    """Return a NumPy column with an element for each key, if its job has recorded the input ``name`` so.

    Releases before 0.10.8 broadcast most columns to all keys.
    """
    array = argument.given
    if not (argument.is_numpy or isinstance(argument, ResultOfUfunc)) or not is_column(array):
        return argument
    record = unfinished_call(request)
    if record is None:
        return argument
    out = request.state.call_out or os.fspath(request.out)
    recorded = read_known_inputs(record.inputs, out, record.request).get(name)
    if recorded is None or recorded.shape[:-1] != array.shape[:-1]:  # the comparison with the record reports it
        return argument
    return describe_argument(np.broadcast_to(array, recorded.shape), argument.role)


def adopt_mask(record: JobRecord, given: Mask, causal: bool, mask: Mask, inputs: Inputs) -> tuple[Mask, Inputs]:
    """Return the mask in the form that the job has stored, because its cover depends on the form, and the inputs.

    ``mask`` is the resolved form of the caller's arguments ``given`` and ``causal``. If the job has a different mask,
    the usual comparison with its record refuses the result.
    """
    stored = Mask.from_dict(record.problem.get("mask"))
    if stored == mask:
        return mask, inputs
    if is_earlier_condition(stored, mask, inputs):
        return stored, inputs
    if inputs.masks:
        return mask, inputs
    if isinstance(stored, Condition):
        if stored.node == FIRST_ARRAY:  # the record has a hash of the booleans
            return _as_boolean_array(given, causal, inputs)
        return mask, inputs
    if _shows_same_pairs(mask, stored, inputs):
        return stored, inputs
    return mask, inputs


def condition_of_earlier_call(request: Request, mask: Mask, inputs: Inputs) -> Mask:
    """Return ``mask`` in the form that the unfinished job, or call of several passes, has recorded.

    Its windows over sorted positions are conditions if an earlier release began it, or if its budget was small.
    """
    call = unfinished_call(request) if gives_differences(request) else None
    if call is None or call.problem.get("mask") == compact(mask.json_record()):  # this reads no long table
        return mask
    try:
        stored = Mask.from_dict(call.problem.get("mask"))
    except (ValueError, StorageError):  # the comparison with the record reports it
        return mask
    return stored if is_earlier_condition(stored, mask, inputs) else mask


def is_earlier_condition(stored: Mask, mask: Mask, inputs: Inputs) -> bool:
    """Whether ``stored`` is the resolved ``mask``, but without the intervals of its windows over sorted positions."""
    try:
        return isinstance(stored, Condition) and with_sorted_differences(stored, inputs) == mask
    except ArgumentError:  # it was made for inputs of other shapes
        return False


def is_other_form(stored: Mask, mask: Mask, inputs: Inputs) -> bool:
    """Whether the masks differ at most in that one has kept its windows over sorted positions as conditions."""
    return is_earlier_condition(stored, mask, inputs) or is_earlier_condition(mask, stored, inputs)


def _as_boolean_array(given: Mask, causal: bool, inputs: Inputs) -> tuple[Mask, Inputs]:
    """Return a mask that reads an array, and the inputs with that array: the booleans of ``given``, made on demand."""
    batch, heads, queries, keys = inputs.lengths.values()
    shape = (batch if given.by_batch else 1, heads if given.by_head else 1, queries, keys)
    array = LazyArray(shape, np.dtype(bool), lambda key: _booleans(given, key, keys))
    mask = Condition(FIRST_ARRAY, Causal() if causal else Full())
    return mask, inputs.with_masks((describe_argument(array, "mask").tokens(),))


def _shows_same_pairs(mask: Mask, stored: Mask, inputs: Inputs) -> bool:
    """Whether both masks show the same pairs of these ``inputs``, in every batch entry and head."""
    batch, heads, queries, keys = inputs.lengths.values()
    batch_count = batch if mask.by_batch or stored.by_batch else 1
    head_count = heads if mask.by_head or stored.by_head else 1
    batch_sizes, head_sizes, _, _ = stored.sizes
    if batch_count >= batch_sizes.stop or head_count >= head_sizes.stop:
        return False
    last_row = Range(queries - 1, queries)  # compared first: one row tells most masks apart
    row_ranges = (last_row, *Range(0, queries).split(_TILE_ROWS))
    return all(
        np.array_equal(_edges(mask.of(entry, head), rows, keys), _edges(stored.of(entry, head), rows, keys))
        for entry, head in product(range(batch_count), range(head_count))
        for rows in row_ranges
    )


def _edges(mask: Mask, rows: Range, keys: int) -> np.ndarray:
    """Return the positions at which runs of visible pairs begin and end, with ``rows`` laid end to end."""
    edges = [np.empty(0, np.int64)]
    row_starts = np.arange(len(rows)) * keys
    if isinstance(mask, Condition):
        for run in mask.runs(rows):
            for tile in (run & Range(0, keys)).split(_TILE_KEYS):
                visible = np.broadcast_to(values(tree_of(mask), rows, tile).astype(bool), (len(rows), len(tile)))
                changes = np.flatnonzero(np.diff(visible, prepend=False, append=False))
                row, key = np.divmod(changes, len(tile) + 1)
                edges.append(row_starts[row] + tile.start + key)
    else:
        for layer in mask.layers:
            bounds = layer.bounds(rows).clip(0, keys)
            edges.append(np.maximum.accumulate(bounds) + row_starts)
    positions, counts = np.unique(np.concatenate(edges, axis=None), return_counts=True)
    return positions[counts % 2 == 1]  # where two runs touch, their edges cancel


def _booleans(mask: Mask, key: tuple[slice, ...], keys: int) -> np.ndarray:
    """Return the block ``key`` of the mask as an array of booleans (batch, heads, queries, keys)."""
    batch, heads, rows, columns = (Range(part.start or 0, part.stop or keys) for part in key)
    visible = np.empty((len(batch), len(heads), len(rows), len(columns)), bool)
    row_ranges = rows.split(max(1, _BOOLEAN_PAIRS // keys))
    for entry, head, part in product(range(len(batch)), range(len(heads)), row_ranges):
        tree = tree_of(mask.of(batch.start + entry, heads.start + head))
        visible[entry, head, part.within(rows)] = values(tree, part, columns)
    return visible
