"""The check at first use of a layer on a GPU: small square instances of it, against its float64 reference."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Any

import cupy
import numpy as np

from ...engine.cuda.self_test import require_cupy_passed, upload
from ...kernels.cuda.cubin import load
from ..exact import unit_roundoff
from .cuda import Launcher
from .layer import Layer
from .norm import Norm
from .rotation import Rotary
from .step import step_variant

# Tokens, width, and whether the rows are scattered. The first is large enough for cuBLAS to consider TF32. The second
# is not aligned and has to be gathered. The third, for norms, needs several warps and exceeds their registers.
PROBES = (128, 64, False), (9, 20, True), (2, 8328, False)


def require_sound(layer: Layer, dtype: str, result: str) -> None:
    """Raise DeviceError unless the current GPU computes ``layer`` from ``dtype`` to ``result`` within its bound."""
    small, code = _small(layer), load(step_variant("add", dtype, dtype, dtype), cupy.cuda.runtime.getDevice()).digest

    def trial() -> str:
        mismatches = (_mismatch(small, dtype, result, *probe) for probe in PROBES[: 2 + isinstance(layer, Norm)])
        return next(filter(None, mismatches), "")

    require_cupy_passed(layer.kind, (small, dtype, result, code), trial)


@lru_cache(maxsize=64)
def _small(layer: Layer) -> Layer:
    plain: dict[str, Any] = {"split_heads": layer.split_heads and 2}
    if isinstance(layer, Rotary):
        plain |= {"frequencies": layer.frequencies and (1.0, 0.3, 0.1), "offset": 1000}
    return replace(layer, **plain)


def _mismatch(layer: Layer, dtype: str, result: str, tokens: int, width: int, is_scattered: bool) -> str:
    rng, given_heads, heads = np.random.default_rng(0), 1 + layer.join_heads, layer.split_heads or 1
    shapes = {name: (1, width if name in layer.matrices else 1, width) for name in layer.given}
    shapes |= {"x": (given_heads, tokens, width // given_heads)}
    shapes |= dict.fromkeys(("residual", "out"), (heads, tokens, width // heads))
    arrays = {
        name: (rng.standard_normal((1, *shape[:2], shape[2] + is_scattered)) / 4).astype(dtype)
        for name, shape in shapes.items()
    }
    arrays["out"] = np.full_like(arrays["out"], np.nan, result)
    frequencies, scratch, *copies = upload(np.empty(width), np.empty((8, tokens, width)), *arrays.values())
    at: dict[str, Any] = dict.fromkeys(arrays, np.s_[:, :, ::-1, 1:] if is_scattered else np.s_[:])
    at |= dict.fromkeys(layer.matrices, np.s_[..., int(is_scattered) :])
    device = {name: copy[at[name]] for name, copy in zip(arrays, copies, strict=True)}
    weights = {name: device[name] for name in layer.given if name != "residual"}
    exact = {name: array[at[name]].astype(np.float64) for name, array in arrays.items()}
    has_residual, launcher = "residual" in layer.given, Launcher(layer, weights, frequencies, scratch)
    launcher.compute(device["x"], device["residual"] if has_residual else None, device["out"], 0, tokens)
    values, allowed = layer.expected(
        exact["x"], exact["residual"] * has_residual, np.arange(tokens), {name: exact[name][0, 0] for name in weights},
        dtype,
    )  # fmt: skip
    errors = np.linalg.norm(copies[-1].get()[at["out"]].astype(np.float64) - values, axis=3)
    share = (errors / (allowed + unit_roundoff(result) * np.linalg.norm(values, axis=3))).max()
    return "" if share <= 1 else f"the error of a row is {share:.2g} times the allowed one"
