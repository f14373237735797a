"""A NaN in a column of the values makes that column NaN for each query that sees its key, whatever the weight is.

So only a few such keys must be computed for all queries. The others can be skipped like any key.
"""

from __future__ import annotations

import numpy as np

from ..scoring.ranges import Range
from .reading import Head, Resources, Side, each_block, read_block
from .segments import Segments

# A query sees at least one of this many keys of a segment, even if the mask hides its own.
SPOILING_KEYS = 2


def spoiling_keys(
    keys: Side, head: Head, is_visible: np.ndarray, segments: Segments | None, resources: Resources
) -> np.ndarray:
    """Return the first visible keys of a ``head`` that have NaN, for each column and each segment of the mask."""
    values = keys.sources["v"]
    columns = values.shape[3]
    if segments is not None and segments.score is not None:  # labels hide no key
        segments = None
    # A case is a column in a segment.
    counts = np.zeros(columns * (1 if segments is None else segments.count), np.uint8)
    found = []
    block_tokens = resources.block_tokens(values, 8 * columns, resources.size_bytes // 4)
    for block in each_block(Range(0, keys.tokens), block_tokens):
        is_nan = np.isnan(read_block(values, head, block, keys.dtype)) & is_visible[block.slice, None]
        for some in resources.slices(len(block), 8 * columns):
            tokens, cases = np.nonzero(is_nan[some.slice])
            tokens += block.start + some.start
            if segments is not None:
                cases += columns * segments.of_tokens("key", head[0])[tokens].astype(np.intp)
            for _ in range(SPOILING_KEYS):
                lacking = np.flatnonzero(counts[cases] < SPOILING_KEYS)
                new_cases, first = np.unique(cases[lacking], return_index=True)
                counts[new_cases] += 1
                found.append(tokens[lacking[first]])
                others = np.delete(lacking, first)
                tokens = tokens[others]
                cases = cases[others]
    return np.concatenate(found)
