"""Repeat the call that began a job under an earlier release, which has stored the same mask in another form."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import numpy as np

from ..durable import JobRecord
from ..engine import Inputs
from ..scoring.condition import FIRST_ARRAY, Condition, tree_of
from ..scoring.integers import values
from ..scoring.mask import Mask
from ..scoring.masks import Causal, Full
from ..scoring.ranges import Range
from ..storage import LazyArray, as_source

# Like inputs, masks are compared by a sample.
_SAMPLED_ROWS = 256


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
        return Condition(FIRST_ARRAY, Causal() if causal else Full()), replace(
            inputs, masks=(as_source(array, "mask"),)
        )
    counts = batch if mask.by_batch or stored.by_batch else 1, heads if mask.by_head or stored.by_head else 1
    rows = {0, queries - 1, *np.random.default_rng(0).integers(queries, size=_SAMPLED_ROWS).tolist()}
    is_same = all(count < sizes.stop for count, sizes in zip(counts, stored.sizes, strict=False)) and all(
        mask.of(b, h).keys_of(row, keys) == stored.of(b, h).keys_of(row, keys)
        for b, h, row in product(*map(range, counts), rows)
    )
    return stored if is_same else mask, inputs


def _booleans(mask: Mask, key: tuple[slice, ...], keys: int) -> np.ndarray:
    batch, heads, rows, columns = (Range(part.start or 0, part.stop or keys) for part in key)
    shown = np.empty((len(batch), len(heads), len(rows), len(columns)), bool)
    for b, h, row in product(range(len(batch)), range(len(heads)), rows.split(max(1, (1 << 15) // keys))):
        shown[b, h, row.within(rows)] = values(tree_of(mask.of(batch.start + b, heads.start + h)), row, columns)
    return shown
