"""Layers of matrix products: the linear layer and the feed-forward layer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ..scratch import Scratch
from .activations import ACTIVATIONS, TEMPORARIES
from .layer import BLOCK_ELEMENTS, Layer, Shaped

# BLAS packs the weights again for each block, which takes as long as multiplying some tens of rows.
PRODUCT_ROWS = 512
# The hidden activations of a block are activated in this many slices, whose temporaries stay in the cache.
SLICES = 3
# No activation is steeper.
MAX_SLOPE = 1.13


def _affine(xp: Any, x: Any, weight: Any, bias: Any, out: Any) -> Any:
    xp.matmul(x, weight.T, out=out)
    return out if bias is None else xp.add(out, bias, out=out)


def _exact_affine(x: np.ndarray, weight: np.ndarray, bias: Any) -> tuple[np.ndarray, np.ndarray]:
    """Return ``x @ weight.T + bias`` and its errors. The rounding errors of n terms add up like a random walk."""
    product = x @ weight.T
    errors = 4 * np.abs(x) @ np.abs(weight).T + np.sqrt(x.shape[1]) * np.abs(product)
    return product + bias, errors + np.abs(bias)


@dataclass(frozen=True, kw_only=True)
class Linear(Layer):
    """``x @ weight.T + bias``."""

    kind, matrices, chunk_blocks = "layers.linear", ("weight",), 16

    def out_width(self, named: Shaped) -> int:
        return named["weight"].shape[2]

    def weight_shapes(self, named: Shaped) -> dict[str, tuple[int, ...]]:
        return {"weight": (self.out_width(named), self.in_width(named)), "bias": (self.out_width(named),)}

    def matrix_rows(self, named: Shaped) -> int:
        return max(PRODUCT_ROWS, super().matrix_rows(named))

    def transform(self, x: Any, out: Any, tokens: Range, weights: Mapping[str, Any], scratch: Scratch) -> None:
        _affine(scratch.xp, self.as_matrix(x), weights["weight"], weights.get("bias"), self.as_matrix(out))

    def exact(self, x: np.ndarray, tokens: np.ndarray, weights: Mapping[str, Any]) -> tuple[np.ndarray, np.ndarray]:
        return _exact_affine(self.as_matrix(x), weights["weight"], weights.get("bias", 0.0))


@dataclass(frozen=True, kw_only=True)
class FeedForward(Layer):
    """``down(activation(up(x)))``, or with a gate ``down(activation(gate(x)) * up(x))``."""

    kind, matrices, chunk_blocks = "layers.feed_forward", ("up", "gate", "down"), 16
    activation: str

    def out_width(self, named: Shaped) -> int:
        return named["down"].shape[2]

    def weight_shapes(self, named: Shaped) -> dict[str, tuple[int, ...]]:
        hidden, width = named["up"].shape[2], self.in_width(named)
        shapes = {"up": (hidden, width), "gate": (hidden, width), "down": (self.out_width(named), hidden)}
        return {**shapes, **{f"{name}_bias": shape[:1] for name, shape in shapes.items()}}

    def matrix_rows(self, named: Shaped) -> int:
        return max(PRODUCT_ROWS, min(SLICES * BLOCK_ELEMENTS // named["up"].shape[2], super().matrix_rows(named)))

    def scratch_width(self, named: Shaped) -> int:
        hidden = named["up"].shape[2]
        return hidden + max(hidden * ("gate" in self.given), TEMPORARIES * -(-hidden // SLICES))

    def transform(self, x: Any, out: Any, tokens: Range, weights: Mapping[str, Any], scratch: Scratch) -> None:
        def project(name: str, rows: Any, to: Any) -> Any:
            return _affine(scratch.xp, rows, weights[name], weights.get(f"{name}_bias"), to)

        x, out = self.as_matrix(x), self.as_matrix(out)
        hidden = project("gate" if "gate" in weights else "up", x, scratch.empty(len(x), len(weights["up"])))
        step, used_bytes = -(-hidden.size // SLICES), scratch.used_bytes
        flat, temporaries = hidden.reshape(-1), scratch.empty(TEMPORARIES, step)
        for part in Range(0, hidden.size).split(step):
            ACTIVATIONS[self.activation].apply(scratch.xp, flat[part.slice], *temporaries[:, : len(part)])
        scratch.used_bytes = used_bytes
        if "gate" in weights:
            hidden *= project("up", x, scratch.empty(*hidden.shape))
        project("down", hidden, out)

    def exact(self, x: np.ndarray, tokens: np.ndarray, weights: Mapping[str, Any]) -> tuple[np.ndarray, np.ndarray]:
        def project(name: str, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            return _exact_affine(rows, weights[name], weights.get(f"{name}_bias", 0.0))

        x = self.as_matrix(x)
        hidden, errors = project("gate" if "gate" in weights else "up", x)
        hidden, errors = ACTIVATIONS[self.activation].exact(hidden), MAX_SLOPE * errors + 16 * np.abs(hidden)
        if "gate" in weights:
            up, up_errors = project("up", x)
            hidden, errors = hidden * up, errors * np.abs(up) + up_errors * np.abs(hidden)
        values, own_errors = project("down", hidden)
        return values, own_errors + np.sqrt(errors**2 @ (weights["down"] ** 2).T)
