"""Each variant of the vector kernel computes a small probe before it computes anything else.

A pass is cached beside the machine code, for that code and processor model. A failure is tested again by each process.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.masking.intervals import Causal, Full
from ...scoring.scores.bias import DistanceBias
from ...scoring.scores.score import Distance, DotProduct
from ...system.errors import KernelError
from ...system.forks import once
from ...system.machine_code import code_file
from ..base import KeyBlock
from .descriptor import Descriptor
from .driver import compute
from .processor import processor_name
from .symmetric import SymmetricKernel
from .tiles import SEGMENT_DIM, SPAN_KEYS, SYMMETRIC_TILE_TOKENS, symmetric_sizes

TOLERANCES = {"float32": 1e-4, "float64": 1e-12}
# More than one panel of rows and one span of keys, each with a rest. The row kernel needs whole vectors.
ROWS, KEYS, DIM = 53, SPAN_KEYS + 101, 16
# Three tiles with a rest, and values that take register tiles of every size.
SYMMETRIC_TOKENS, SYMMETRIC_DIM = 2 * SYMMETRIC_TILE_TOKENS + 53, 11


class Variant(NamedTuple):
    """What decides the machine code of a call, but for the steps of a user's formula."""

    dtype: str
    by_rows: bool = False
    kind: str = "product"
    is_long: bool = False
    has_distance_bias: bool = False
    has_bias: bool = False
    has_booleans: bool = False
    symmetric_value_dim: int | None = None  # of the probe of symmetric mode


def require_sound(
    dtype: str, by_rows: bool, attention: Attention, head_dim: int, has_bias: bool, has_booleans: bool
) -> None:
    """Raise KernelError unless the variant for such a call compiles and passes. Raises MemoryError."""
    score = attention.score
    kind = score.kind if isinstance(score, Distance) else "softcap" if getattr(score, "softcap", None) else "product"
    is_long = head_dim > SEGMENT_DIM and not by_rows
    if failure := failure_of(dtype, by_rows, kind, is_long, attention.bias is not None, has_bias, has_booleans):
        raise KernelError(failure)


def require_sound_symmetry(dtype: str, score: Distance, value_dim: int) -> None:
    """Do the same for symmetric mode."""
    if failure := failure_of(*Variant(dtype, kind=score.kind, symmetric_value_dim=SYMMETRIC_DIM * (value_dim > 0))):
        raise KernelError(failure)


@once
def failure_of(*fields: str | int | None) -> str:
    """Return what is wrong with the ``Variant`` of these ``fields``, or ""."""
    variant = Variant(*fields)  # type: ignore[arg-type]
    passed = replace(code_file(require_sound, (variant, processor_name())), variable="")
    if passed.load() is not None:
        return ""
    try:
        error = _error(variant) if variant.symmetric_value_dim is None else _symmetric_error(variant)
    except KernelError as failure:
        return str(failure)
    if not error <= TOLERANCES[variant.dtype]:
        return f"the vector kernel fails its self-test on {processor_name()} (error {error:.2g} in {variant.dtype})"
    passed.save(b"")
    return ""


@np.errstate(all="ignore")
def _error(variant: Variant) -> float:
    """Return the largest error of the outputs and log-sum-exps of the probe, against NumPy in float64."""
    dim, rows = DIM + SEGMENT_DIM * variant.is_long, 2 if variant.by_rows else ROWS
    q, k, v, bias = (
        np.sin(np.arange(n * width) ** 1.5 + seed).reshape(n, width).astype(variant.dtype)
        for seed, (n, width) in enumerate([(rows, dim), (KEYS, dim), (KEYS, DIM), (1, KEYS)])
    )
    kind = "gaussian" if variant.kind == "formula" else variant.kind
    score = (
        DotProduct(4 / dim**0.5, 3.0 if kind == "softcap" else None)
        if kind in ("product", "softcap")
        else Distance(kind, (dim**0.5 / 3,))
    )
    by_distance = DistanceBias(np.array([[-0.002, -0.004, 0.5, 0.0, 1.0]]), -1) if variant.has_distance_bias else None
    booleans, offset = bias > -0.5, KEYS - rows
    out, lse = np.full((1, 1, rows, DIM), np.nan, variant.dtype), np.full((1, 1, rows), np.nan, variant.dtype)
    inputs = Descriptor(
        q[None, None], 0, [(0, k[None, None], v[None, None])], Attention(Causal(offset), score, by_distance),
        bias if variant.has_bias else None, booleans if variant.has_booleans else None, 0, variant.by_rows,
    )  # fmt: skip
    compute(inputs, (out, lse, None), 1, (0, 0))

    errors, keys = [], np.arange(KEYS)
    for row, query in enumerate(q.astype(np.float64)):  # without BLAS, which would allocate its buffers
        if isinstance(score, DotProduct):
            scores = score.scale * (query * k).sum(axis=1)
            scores = scores if score.softcap is None else score.softcap * np.tanh(scores / score.softcap)
        else:
            squares = np.square((query - k) * score.factors(dim)).sum(axis=1)
            scores = -np.sqrt(squares) if kind == "laplacian" else -squares
        scores += variant.has_bias * bias[0] + (0 if by_distance is None else by_distance.at(keys - row)[0])
        weights = np.exp(scores) * ((keys <= row + offset) & (booleans[0] | (not variant.has_booleans)))
        errors += [lse[0, 0, row] - np.log(total := weights.sum()), *out[0, 0, row] - (v.T * weights).sum(1) / total]
    return float(np.abs(errors).max())


@np.errstate(all="ignore")
def _symmetric_error(variant: Variant) -> float:
    """Return the same for the probe of symmetric mode."""
    tokens, value_dim, score = SYMMETRIC_TOKENS, variant.symmetric_value_dim or 0, Distance(variant.kind, (0.5,))
    x, v = (np.sin(np.arange(tokens * n) ** 1.5).reshape(tokens, n).astype(variant.dtype) for n in (3, value_dim))
    scratch_bytes, shape = symmetric_sizes(x.itemsize, 1, 1, tokens, 3, value_dim)
    state = BlockStatistics.empty((1, 1, tokens), value_dim, variant.dtype)
    kernel = SymmetricKernel([np.empty(scratch_bytes, np.uint8)], np.empty(shape), tokens)
    block = KeyBlock(0, x[None, None], v[None, None])
    kernel.accumulate(block.tokens, [block], state, Attention(Full(), score), lambda _: None)
    errors, lse, out = [], state.lse()[0, 0], state.output()[0, 0]
    for row, point in enumerate(x.astype(np.float64)):
        squares = np.square((point - x) * score.factors(3)).sum(axis=1)
        weights = np.exp(-np.sqrt(squares) if variant.kind == "laplacian" else -squares)
        errors += [lse[row] - np.log(total := weights.sum()), *out[row] - (v.T * weights).sum(1) / total]
    return float(np.abs(errors).max())
