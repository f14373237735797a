"""The check at first use of a layer on a GPU: a small square instance of it, against its float64 reference."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import cupy
import numpy as np

from ...engine.cuda.self_test import require_cupy_passed, upload
from ...planner import Problem
from ...planner.groups import WHOLE
from ...scoring.ranges import Range
from ..exact import unit_roundoff
from ..scratch import Scratch
from .layer import Layer
from .rotation import Rotary

# Large enough for cuBLAS to consider tensor cores, which would lose digits.
TOKENS, WIDTH = 128, 64


def require_sound(layer: Layer, problem: Problem) -> None:
    """Raise DeviceError unless the current GPU computes ``layer`` within its error bound."""
    plain: dict[str, Any] = {"split_heads": layer.split_heads and 1, "join_heads": False}
    if isinstance(layer, Rotary):
        plain |= {"frequencies": None, "offset": 0}
    small = replace(layer, **plain)
    require_cupy_passed(layer.kind, (small, problem.compute_dtype), lambda: _mismatch(small, problem))


def _mismatch(layer: Layer, problem: Problem) -> str:
    dtype, rng = problem.compute_dtype, np.random.default_rng(0)
    rows = {"x": TOKENS} | {name: WIDTH if name in layer.matrices else 1 for name in problem.along(WHOLE)}
    operands = tuple((name, replace(problem.named[name], shape=(1, 1, count, WIDTH))) for name, count in rows.items())
    problem = replace(problem, reduction=layer, inputs=operands)
    weights = {name: rng.standard_normal((count, WIDTH)).astype(dtype) for name, count in rows.items()}
    x, tables = weights.pop("x").reshape(1, TOKENS, 1, WIDTH), weights | layer.constants(problem)
    scratch = np.empty(2 * layer.scratch_bytes(problem, 1, TOKENS), np.uint8)
    given, out, memory, *copies = upload(x, np.full_like(x, np.nan), scratch, *tables.values())
    layer.transform(given, out, Range(0, TOKENS), dict(zip(tables, copies, strict=True)), Scratch(cupy, memory, dtype))
    exact = {name: array.astype(np.float64) for name, array in weights.items()}
    values, errors = layer.exact(x.astype(np.float64), np.arange(TOKENS), exact)
    error = np.linalg.norm(out.get().ravel() - values.ravel())
    allowed = unit_roundoff(dtype) * np.linalg.norm(errors + 2 * np.abs(values))
    return "" if error <= allowed else f"its error is {error / allowed:.2g} times the allowed one"
