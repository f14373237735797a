"""Layer norm and RMS norm."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...planner import Problem
from ...scoring.ranges import Range
from ..scratch import Scratch
from .layer import Layer, Shaped


@dataclass(frozen=True, kw_only=True)
class Norm(Layer):
    """Divides each row by its root mean square; if ``centered``, after its mean is subtracted."""

    kind = "layers.norm"
    centered: bool
    eps: float

    def weight_shapes(self, named: Shaped) -> dict[str, tuple[int, ...]]:
        return dict.fromkeys(("weight", "bias"), (self.in_width(named),))

    def scratch_width(self, named: Shaped) -> int:
        return 1 + self.centered * self.in_width(named)

    def constants(self, problem: Problem) -> dict[str, np.ndarray]:
        # A product sums rows several times as fast as np.sum.
        width = self.in_width(problem.named)
        return {"averaging": np.full((width, 1), 1 / width, problem.compute_dtype)}

    def transform(self, x: Any, out: Any, tokens: Range, weights: Mapping[str, Any], scratch: Scratch) -> None:
        x, out = self.as_matrix(x), self.as_matrix(out)
        xp, mean = scratch.xp, scratch.empty(len(x), 1)
        for _ in range(2 * self.centered):  # the second time removes the rounding error of a large mean
            x = xp.subtract(x, xp.matmul(x, weights["averaging"], out=mean), out=out)
        squares = xp.square(x, out=scratch.empty(*x.shape) if self.centered else out)
        xp.matmul(squares, weights["averaging"], out=mean)
        mean += self.eps
        xp.multiply(x, xp.reciprocal(xp.sqrt(mean, out=mean), out=mean), out=out)
        if "weight" in weights:
            out *= weights["weight"]
        if "bias" in weights:
            out += weights["bias"]

    def exact(self, x: np.ndarray, tokens: np.ndarray, weights: Mapping[str, Any]) -> tuple[np.ndarray, np.ndarray]:
        x = self.as_matrix(x)
        if self.centered:
            x = x - np.median(x, axis=1, keepdims=True)
            x = x - x.mean(axis=1, keepdims=True)
        x = x / np.sqrt((x * x).mean(axis=1, keepdims=True) + self.eps)
        weight = weights.get("weight", 1.0)
        errors = (8 + np.sqrt(x.shape[1])) * (np.abs(x) + self.centered) * np.abs(weight)
        return x * weight + weights.get("bias", 0.0), errors + np.abs(weights.get("bias", 0.0))
