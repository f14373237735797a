"""Tests each variant of the vector kernel on a small probe before its first use. This module emits no code.

A pass is cached beside the machine code, for that code and processor model. A failure is not cached on disk, so each
process tests again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any, cast

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.definitions import bandwidths, in_intervals, key_intervals, scores_of
from ...scoring.expressions.tree import Table
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import FIRST_ARRAY, Condition
from ...scoring.masking.diagonals import diagonals_of
from ...scoring.masking.grid import GridWindow
from ...scoring.masking.intervals import Causal, Full
from ...scoring.masking.patterns import first_tokens
from ...scoring.masking.segment_ids import Ids, Segments
from ...scoring.ranges import Range
from ...scoring.scores.bias import DistanceBias
from ...scoring.scores.score import Distance, DotProduct, Score
from ...system.errors import KernelError
from ...system.lazy_loading import once
from ...system.machine_code import code_file
from ..base import KeyBlock, ignore_rows
from .code import source_folders
from .codegen.scores import Variant
from .descriptor import Descriptor
from .diagonal_tiles import Shape, best_tiling
from .diagonals import DiagonalKernel
from .driver import compute
from .processor import processor_name
from .symmetric import SymmetricKernel
from .tiles import CAPPED, DISTANCES, SEGMENT_DIM, SPAN_KEYS, SQUARES, SYMMETRIC_TILE_TOKENS, symmetric_sizes

TOLERANCES = {"float32": 1e-4, "float64": 1e-12}
# More than one panel of rows and one span of keys, each with a remainder, and likewise more than one vector.
ROWS = 53
KEYS = SPAN_KEYS + 101
DIM = 19
# Three tiles, the last incomplete, and a value dimension that needs register tiles of every size.
SYMMETRIC_TOKENS = 2 * SYMMETRIC_TILE_TOKENS + 53
SYMMETRIC_DIM = 11
# Several planes and lines, each of more than one vector with a remainder.
GRID = (2, 3, 19)
_PLAIN = Variant()


def require_self_test(dtype: str, by_rows: bool = False, variant: Variant = _PLAIN) -> None:
    """Raise KernelError unless this variant, without a user's formula, compiles and passes. Raises MemoryError."""
    if variant.steps or (by_rows and variant.is_long):
        variant = variant._replace(steps=(), is_long=variant.is_long and not by_rows)
    failure = failure_of(probe, dtype, by_rows, variant)
    if failure:
        raise KernelError(failure)


def require_symmetry_self_test(dtype: str, score: Distance, value_dim: int) -> None:
    """Raise KernelError unless the kernel of symmetric mode compiles and passes. Raises MemoryError."""
    failure = failure_of(symmetric_probe, dtype, score.kind, SYMMETRIC_DIM if value_dim > 0 else 0)
    if failure:
        raise KernelError(failure)


def require_diagonals_self_test(dtype: str, variant: Variant, has_factors: bool, widths: Iterable[int]) -> None:
    """Raise KernelError unless the diagonal kernel compiles and passes for runs of these widths. Raises MemoryError."""
    for width in widths:
        failure = failure_of(diagonal_probe, dtype, variant._replace(steps=()), has_factors, width)
        if failure:
            raise KernelError(failure)


@once
def failure_of(error_of: Callable[..., float], dtype: str, *features: object) -> str:
    """Run the probe ``error_of(dtype, *features)`` unless it has passed before. Return why it fails, or ""."""
    file = code_file(error_of, (dtype, features, processor_name()), folders=source_folders())
    pass_file = replace(file, variable="")
    if pass_file.load() is not None:
        return ""
    try:
        error = error_of(dtype, *features)
    except KernelError as failure:
        return str(failure)
    if not error <= TOLERANCES[dtype]:
        return f"the vector kernel fails its self-test on {processor_name()} (error {error:.2g} in {dtype})"
    pass_file.save(b"")
    return ""


def probe(dtype: str, by_rows: bool, variant: Variant) -> float:
    """Return the error of a causal problem with the kinds of score, bias and booleans of the ``variant``.

    ``by_rows`` tests the row kernel instead of the panels. The scale, softcap, bandwidth and biases are arbitrary.
    """
    dim = DIM + SEGMENT_DIM if variant.is_long else DIM
    rows = 2 if by_rows else ROWS
    q, k, v, bias = _arrays(dtype, (rows, dim), (KEYS, dim), (KEYS, DIM), (1, KEYS))
    attention = _attention(Causal(KEYS - rows), variant, dim)  # the last row sees all keys
    booleans = bias > -0.5 if variant.has_booleans else np.ones(bias.shape, bool)
    out = np.full((1, 1, rows, DIM), np.nan, dtype)
    lse = np.full((1, 1, rows), np.nan, dtype)
    inputs = Descriptor(
        q,
        0,
        [(0, k, v)],
        attention,
        bias=bias if variant.has_bias else None,
        booleans=booleans if variant.has_booleans else None,
        by_rows=by_rows,
    )
    threads = 1
    without_segments = 0, 0
    compute(inputs, (out, lse, None), threads, without_segments)
    # The reference takes the bias and the booleans as one term, which is -inf for a hidden key.
    added = np.where(booleans, bias if variant.has_bias else np.zeros_like(bias), -np.inf).ravel()
    return _error(attention, added, *(array[0, 0] for array in (q, k, v, out, lse)))


def _attention(mask: Mask, variant: Variant, dim: int) -> Attention:
    """Return an attention with the kinds of score and of bias by distance of the ``variant``."""
    score: Score = DotProduct(4 / dim**0.5, 3.0 if variant.form == CAPPED else None)
    if variant.form in (SQUARES, DISTANCES):
        score = Distance("gaussian" if variant.form == SQUARES else "laplacian", (dim**0.5 / 3,))
    by_distance = DistanceBias(np.array([[-0.002, -0.004, 0.5, 0.0, 1.0]]), -1) if variant.has_distance_bias else None
    return Attention(mask, score, by_distance)


def diagonal_probe(dtype: str, variant: Variant, has_factors: bool, width: int) -> float:
    """Return the error of a window in a grid that is ``width`` keys wide, with a bias and a mask of the keys.

    It is computed a second time with padding and segments, which take other branches of the same code.
    """
    dim = DIM + (SEGMENT_DIM if variant.is_long else 0)
    grid = GridWindow(GRID, before=(1, 1, width // 2), after=(0, 1, (width - 1) // 2), wraps=(True, False, False))
    q, k, v, bias = _arrays(dtype, (grid.cells, dim), (grid.cells, dim), (grid.cells, 2), (1, grid.cells))
    attention = _attention(grid, variant, dim)
    if has_factors:
        widths = np.linspace(1, 2, dim) * dim**0.5 / 3
        attention = replace(attention, score=replace(cast("Distance", attention.score), bandwidth=tuple(widths)))
    booleans = np.arange(grid.cells).reshape(bias.shape) % 5 > 0
    shape = Shape(q.itemsize, dim, v.shape[3])

    def error_under(mask: Mask, shown: np.ndarray) -> float:
        diagonals = diagonals_of(mask)
        assert diagonals is not None
        out = np.full(v.shape, np.nan, dtype)
        lse = np.full(v.shape[:3], np.nan, dtype)
        kernel = DiagonalKernel(dtype, attention, diagonals, dim)
        scratch = np.empty(best_tiling(diagonals, shape, grid.cells).scratch_bytes(shape), np.uint8)
        kernel.compute(q, 0, [(0, k, v)], replace(attention, mask=mask), bias, [booleans], (out, lse, None), [scratch])
        added = np.where(booleans & shown, bias, -np.inf)[0, 0]
        return _error(attention, added, *(array[0, 0] for array in (q, k, v, out, lse)))

    window = Condition(FIRST_ARRAY, grid)
    # Each cell still sees itself, or its twin in the other plane.
    cells = np.arange(grid.cells)
    ids = Ids(Table(cells % 3 == 0))
    selection = Condition(Segments(ids, ids).tree) & first_tokens(grid.cells - 1, None)
    selected = (cells < grid.cells - 1) & (ids.table.numbers[:, None] == ids.table.numbers)
    return float(np.max([error_under(window, np.array(True)), error_under(window & selection, selected)]))


def symmetric_probe(dtype: str, kind: str, value_dim: int) -> float:
    """Return the error of a problem in symmetric mode."""
    tokens = SYMMETRIC_TOKENS
    attention = Attention(Full(), Distance(kind, (0.5,)))
    x, v = _arrays(dtype, (tokens, 3), (tokens, value_dim))
    scratch_bytes, shape = symmetric_sizes(x.itemsize, 1, 1, tokens, 3, value_dim)
    state = BlockStatistics.empty((1, 1, tokens), value_dim, dtype)
    kernel = SymmetricKernel([np.empty(scratch_bytes, np.uint8)], np.empty(shape), tokens)
    kernel.accumulate(Range(0, tokens), [KeyBlock(0, x, v)], state, attention, ignore_rows)
    return _error(attention, 0.0, *(array[0, 0] for array in (x, x, v, state.output(), state.lse())))


def _arrays(dtype: str, *shapes: tuple[int, int]) -> Iterator[np.ndarray]:
    """Yield deterministic test data between -1 and 1, of shape (1, 1, tokens, width)."""
    for seed, (tokens, width) in enumerate(shapes):
        yield np.sin(np.arange(tokens * width) ** 1.5 + seed).reshape(1, 1, tokens, width).astype(dtype)


@np.errstate(all="ignore")
def _error(attention: Attention, added: Any, *arrays: np.ndarray) -> float:
    """Return the largest error of the outputs and log-sum-exps of one head, against their definition in float64.

    ``added`` is added to the scores, and broadcasts to (rows, keys).
    """
    q, k, v, out, lse = arrays
    score = attention.score
    errors = []
    keys = np.arange(len(k))
    added = np.broadcast_to(added, (len(q), len(k)))
    for row, query in enumerate(q.astype(np.float64)):  # without BLAS, which would allocate its buffers
        if isinstance(score, DotProduct):
            base = score.scale * (query * k).sum(axis=1)
        else:
            base = np.square((query - k) / bandwidths(score, len(query))).sum(axis=1)
        token = np.array([row])
        scores = scores_of(attention, Range(0, 1), base[None, None], 0.0, token, keys, 0.0)[0][0, 0]
        visible = in_intervals(key_intervals(attention.mask, 0, 0, token), keys)[0]
        weights = np.exp(scores + added[row]) * visible
        total = weights.sum()
        errors.append(lse[row] - np.log(total))
        errors.extend(out[row] - (v.T * weights).sum(1) / total)
    return float(np.abs(errors).max())
