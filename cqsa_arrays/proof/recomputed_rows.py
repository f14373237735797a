"""Compute some rows of an operation other than attention again, from the inputs and statistics of its output file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ..calls.passes import planned_passes
from ..calls.prepare import prepared
from ..calls.request import Request
from ..calls.run import compute
from ..planner.groups import ROWS
from ..planner.reduction import Reduction, Verified
from ..scoring.ranges import Range
from ..storage import DiskArray, Layout, LazyArray, MatchedArray, TokenSource
from ..storage.inputs import PAIRS
from .checks import Computation

_LOGICAL = Layout("bhnd")
# Elements of a bias or mask that are read at once.
_READ_ELEMENTS = 1 << 22


def recomputed(
    computation: Computation, reduction: Reduction, rows: Range, arrays: Mapping[str, DiskArray], device: str,
    dtype: np.dtype,
) -> dict[str, np.ndarray]:  # fmt: skip
    """Return ``rows`` of the outputs of ``reduction`` by name, (B, H, R, dim), as ``device`` computes them.

    ``arrays`` are the inputs and outputs of the file. Keys take the statistics of all queries from there.
    """
    of_keys, sources = reduction.inputs[0].name == "k", computation.inputs
    names = {one.name for one in reduction.inputs if of_keys or not one.made_by} | (sources.named.keys() & PAIRS)
    given: dict[str, Any] = {name: arrays[name] for name in names}
    for name in names & sources.named.keys():
        if name in PAIRS and "q" in sources.named:
            given[name] = _columns(sources[name], rows) if of_keys else read_tokens(sources[name], rows)
        elif reduction.axis_of(name) == ROWS:
            given[name] = MatchedArray(read_tokens(sources[name], rows), _LOGICAL, {})
    attention = computation.attention
    shifted = attention.transposed().shifted(rows.start).transposed() if of_keys else attention.shifted(rows.start)
    reduction = Verified.of(reduction).of_rows(rows) or reduction
    request = Request(reduction=reduction, attention=shifted, device=device, dtype=dtype, resumes=True)
    results: dict[str, Any] = {}
    for one in planned_passes(request.with_arrays(given), None):
        with prepared(one.request.with_arrays(results)) as job:
            computed = compute(job)[0]
        results |= {output.name: MatchedArray(computed[output.name], output.layout, {}) for output in one.outputs}
    logical = {name: one.layout.logical(one.array) for name, one in results.items()}
    logical = Verified.of(computation.reduction).as_stored(logical)
    return {name: array for name, array in logical.items() if name in arrays}


def read_tokens(source: TokenSource, tokens: Range) -> np.ndarray:
    """Return some tokens of all batches and heads, in the element type of ``source``."""
    batch, heads, rows, dim = source.shape
    tokens = tokens if rows > 1 else Range(0, 1)  # a broadcast axis
    block = np.empty((batch, heads, len(tokens), dim), source.dtype)
    source.read(Range(0, batch), Range(0, heads), tokens, block)
    return block


def _columns(source: TokenSource, keys: Range) -> LazyArray:
    """Return some keys of a bias or mask. They are read when a kernel needs them."""
    first, width = (keys.start, len(keys)) if source.shape[3] > 1 else (0, 1)

    def read(key: tuple[slice, ...]) -> np.ndarray:
        batch, heads, rows = (Range(part.start, part.stop) for part in key[:3])
        block = np.empty((len(batch), len(heads), len(rows), width), source.dtype)
        for some in rows.split(max(1, _READ_ELEMENTS // (len(batch) * len(heads) * source.shape[3]))):
            source.read(
                batch, heads, some, whole := np.empty((*block.shape[:2], len(some), source.shape[3]), source.dtype)
            )
            block[:, :, some.within(rows)] = whole[..., first : first + width]
        return block[..., key[3]]

    return LazyArray((*source.shape[:3], width), source.dtype, read)
