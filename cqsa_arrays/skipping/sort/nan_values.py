"""Finds the few keys with NaN values that every query must compute.

A NaN in a column of the values makes that column NaN for each query that sees its key, whatever the weight is. One such
key is enough for that, so the others can be skipped like any key.
"""

from __future__ import annotations

import numpy as np

from ..inputs.file_arrays import Vector
from ..inputs.mask_pieces import each_advancing
from ..inputs.reading import Head, Resources, Side, read_block
from ..segments.token_segments import Segments

# The number of keys that are kept for each column. They have different owners, and a mask hides at most one owner from
# a query, so each query sees one of them.
SPOILING_KEYS = 2


def spoiling_keys(
    keys: Side, head: Head, is_visible: Vector, segments: Segments | None, resources: Resources
) -> np.ndarray:
    """Return the first visible keys of a ``head`` that have NaN, for each column and each segment that is searched.

    A key's *owner* is the unit in which the mask may hide it: its segment under ``~segments``, and else the key itself.
    """
    values = keys.sources["v"]
    columns = values.shape[3]
    entry, _ = head
    ids = None if segments is None else segments.of_tokens("key", entry)
    are_inverse = segments is not None and segments.are_inverse
    searched = None
    if segments is not None and segments.are_separate:
        searched = np.flatnonzero(segments.are_searched(entry))

    # A case is a column in a searched segment.
    counts = np.zeros(columns * (1 if searched is None else len(searched)), np.uint8)
    last_owners = np.full(len(counts), -1, np.int32)
    found = [np.zeros(0, np.intp)]
    block_tokens = resources.block_tokens(values, 8 * columns, resources.size_bytes // 4)
    for block in each_advancing(keys.tokens, resources, block_tokens):
        is_nan = np.isnan(read_block(values, head, block, keys.dtype)) & is_visible[block.slice][:, None]
        block_ids = None if ids is None else ids[block.slice]
        if block_ids is not None and searched is not None:
            is_nan &= np.isin(block_ids, searched)[:, None]
        for some in resources.slices(len(block), 8 * columns):
            places, cases = np.nonzero(is_nan[some.slice])
            places += some.start
            tokens = block.start + places
            if block_ids is not None and searched is not None:
                cases += columns * searched.searchsorted(block_ids[places])
            owners = block_ids[places] if block_ids is not None and are_inverse else tokens
            for _ in range(SPOILING_KEYS):
                lacking = np.flatnonzero((counts[cases] < SPOILING_KEYS) & (last_owners[cases] != owners))
                if not len(lacking):
                    break
                new_cases, first = np.unique(cases[lacking], return_index=True)
                counts[new_cases] += 1
                last_owners[new_cases] = owners[lacking[first]]
                found.append(tokens[lacking[first]])
    return np.concatenate(found)
