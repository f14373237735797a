"""Repeat the call that began a job under an earlier release, which has stored the same mask in another form."""

from __future__ import annotations

from itertools import product

import numpy as np

from ..durable.job_record import JobRecord
from ..engine import Inputs
from ..scoring.expressions.integers import values
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import FIRST_ARRAY, Condition, tree_of
from ..scoring.masking.intervals import Causal, Full
from ..scoring.ranges import Range
from ..storage import LazyArray, as_source

_TILE_ROWS, _TILE_KEYS = 64, 2048


def adopt_mask(record: JobRecord, given: Mask, causal: bool, mask: Mask, inputs: Inputs) -> tuple[Mask, Inputs]:
    """Return the job's own form of ``mask``, which ``given`` and ``causal`` make: its cover depends on the form.

    If the job has another mask, the usual comparison with its record refuses the result.
    """
    stored = Mask.from_dict(record.problem.get("mask"))
    if stored == mask or inputs.masks:
        return mask, inputs
    batch, heads, queries, keys = inputs.lengths.values()
    if isinstance(stored, Condition) and stored.node == FIRST_ARRAY:  # the record has a hash of the booleans
        shape = batch if given.by_batch else 1, heads if given.by_head else 1, queries, keys
        array = LazyArray(shape, np.dtype(bool), lambda key: _booleans(given, key, keys))
        return Condition(FIRST_ARRAY, Causal() if causal else Full()), inputs.with_masks((as_source(array, "mask"),))
    counts = batch if mask.by_batch or stored.by_batch else 1, heads if mask.by_head or stored.by_head else 1
    parts = Range(queries - 1, queries), *Range(0, queries).split(_TILE_ROWS)  # one row tells most masks apart
    fits = all(count < sizes.stop for count, sizes in zip(counts, stored.sizes, strict=False))
    if isinstance(stored, Condition) or not fits:
        return mask, inputs
    is_same = all(
        np.array_equal(_edges(mask.of(b, h), rows, keys), _edges(stored.of(b, h), rows, keys))
        for b, h in product(*map(range, counts))
        for rows in parts
    )
    return stored if is_same else mask, inputs


def _edges(mask: Mask, rows: Range, keys: int) -> np.ndarray:
    """Return where runs of visible pairs begin and end, with ``rows`` laid end to end."""
    edges, starts = [np.empty(0, np.int64)], np.arange(len(rows)) * keys
    if isinstance(mask, Condition):
        for tile in (tile for run in mask.runs(rows) for tile in (run & Range(0, keys)).split(_TILE_KEYS)):
            shown = np.broadcast_to(values(tree_of(mask), rows, tile).astype(bool), (len(rows), len(tile)))
            row, key = np.divmod(np.flatnonzero(np.diff(shown, prepend=False, append=False)), len(tile) + 1)
            edges.append(starts[row] + tile.start + key)
    else:
        edges += [np.maximum.accumulate(layer.bounds(rows).clip(0, keys)) + starts for layer in mask.layers]
    places, counts = np.unique(np.concatenate(edges, axis=None), return_counts=True)
    return places[counts % 2 == 1]  # runs that touch are one


def _booleans(mask: Mask, key: tuple[slice, ...], keys: int) -> np.ndarray:
    batch, heads, rows, columns = (Range(part.start or 0, part.stop or keys) for part in key)
    shown = np.empty((len(batch), len(heads), len(rows), len(columns)), bool)
    for b, h, row in product(range(len(batch)), range(len(heads)), rows.split(max(1, (1 << 15) // keys))):
        shown[b, h, row.within(rows)] = values(tree_of(mask.of(batch.start + b, heads.start + h)), row, columns)
    return shown
