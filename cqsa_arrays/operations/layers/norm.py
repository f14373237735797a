"""Layer norm and RMS norm."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...planner import Problem
from ...scoring.ranges import Range
from ..scratch import Scratch
from .layer import Layer, Shaped

# In longer rows, the running sums of BLAS lose the small squares that follow a large one. NumPy sums in pairs.
MAX_PRODUCT_WIDTH = 1024


@dataclass(frozen=True, kw_only=True)
class Norm(Layer):
    """Divides each row by its root mean square; if ``centered``, after its mean is subtracted."""

    kind = "layers.norm"
    centered: bool
    eps: float

    def weight_shapes(self, named: Shaped) -> dict[str, tuple[int, ...]]:
        return dict.fromkeys(("weight", "bias"), (self.in_width(named),))

    def scratch_width(self, named: Shaped) -> int:
        return 2 + self.centered * self.in_width(named)

    def constants(self, problem: Problem) -> dict[str, np.ndarray]:
        # A product sums rows several times as fast as np.sum.
        width = self.in_width(problem.named)
        return {"averaging": np.full((width, 1), 1 / width, problem.compute_dtype)}

    def transform(self, x: Any, out: Any, tokens: Range, weights: Mapping[str, Any], scratch: Scratch) -> None:
        x, out = self.as_matrix(x), self.as_matrix(out)
        xp, mean, averaging = scratch.xp, scratch.empty(len(x), 1), weights["averaging"]
        work = scratch.empty(*x.shape) if self.centered else out
        if self.centered:
            # Differences from the first feature make the mean of equal numbers exact.
            xp.matmul(xp.subtract(x, x[:, :1], out=work), averaging, out=mean)
            x = xp.subtract(x, xp.add(mean, x[:, :1], out=mean), out=out)
            x -= xp.matmul(x, averaging, out=mean)  # the rounding error of a large mean
        if xp is np:
            _mean_squares(xp, x, averaging, work, mean)
            mean += self.eps
        # On a GPU, looking at the sums would cost more than scaling every block.
        if xp is not np or not _is_in_range(mean):
            unit = self._row_units(xp, xp.matmul(xp.abs(x, out=work), averaging, out=scratch.empty(len(x), 1)))
            _mean_squares(xp, xp.divide(x, unit, out=work), averaging, work, mean)
            x = xp.divide(x, unit, out=out)
            if self.eps >= float(np.finfo(unit.dtype).tiny):
                mean += xp.multiply(xp.square(xp.reciprocal(unit, out=unit), out=unit), self.eps, out=unit)
        xp.multiply(x, xp.reciprocal(xp.sqrt(mean, out=mean), out=mean), out=out)
        if "weight" in weights:
            out *= weights["weight"]
        if "bias" in weights:
            out += weights["bias"]

    def _row_units(self, xp: Any, sizes: Any) -> Any:
        """Round the ``sizes`` of rows down to powers of two, in place. Dividing by them changes no digit."""
        info = np.finfo(sizes.dtype)
        xp.clip(sizes, max(float(info.tiny), math.sqrt(self.eps)), float(info.max), out=sizes)
        bits = sizes.view(f"i{sizes.itemsize}")
        bits &= -1 << info.nmant
        return sizes

    def exact(self, x: np.ndarray, tokens: np.ndarray, weights: Mapping[str, Any]) -> tuple[np.ndarray, np.ndarray]:
        x = self.as_matrix(x)
        if self.centered:
            x = x - np.median(x, axis=1, keepdims=True)
            x = x - x.mean(axis=1, keepdims=True)
        unit = np.clip(np.abs(x).max(axis=1, keepdims=True), max(1e-300, math.sqrt(self.eps)), 1e300)
        x = x / unit / np.sqrt(((x / unit) ** 2).mean(axis=1, keepdims=True) + self.eps / unit / unit)
        weight = weights.get("weight", 1.0)
        errors = (8 + np.sqrt(x.shape[1])) * (np.abs(x) + self.centered) * np.abs(weight)
        return x * weight + weights.get("bias", 0.0), errors + np.abs(weights.get("bias", 0.0))


def _mean_squares(xp: Any, x: Any, averaging: Any, work: Any, out: Any) -> None:
    if xp is np and x.shape[1] > MAX_PRODUCT_WIDTH:
        np.mean(np.square(x, out=work), axis=1, keepdims=True, out=out)
    else:
        xp.matmul(xp.square(x, out=work), averaging, out=out)


def _is_in_range(mean_squares: np.ndarray) -> bool:
    """Whether no square has overflowed, and none that matters has underflowed."""
    info = np.finfo(mean_squares.dtype)
    return bool(mean_squares.min() >= info.tiny / info.eps**2 and mean_squares.max() < np.inf)
