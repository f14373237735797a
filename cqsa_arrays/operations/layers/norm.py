"""Layer norm and RMS norm."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from ...planner import Problem
from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ..blocks import ScratchAllocator
from .layer import Layer, Shaped
from .rounding import LayerRounding
from .step import DeviceRows

if TYPE_CHECKING:
    from .cuda import LayerLauncher

# In longer rows, the running sums of BLAS lose the small squares that follow a large one. NumPy sums in pairs.
# The limit allows for a BLAS with only four such sums, as MKL has on processors that it does not know.
MAX_PRODUCT_WIDTH = 256


@dataclass(frozen=True, kw_only=True)
class Norm(Layer):
    """Divides each row by its root mean square; if ``centered``, after its mean is subtracted."""

    kind = "layers.norm"
    probes_wide_rows = True
    centered: bool
    eps: float

    def weight_shapes(self, named: Shaped) -> dict[str, tuple[int, ...]]:
        return dict.fromkeys(("weight", "bias"), (self.in_width(named),))

    def scratch_width(self, named: Shaped) -> int:
        return 1 + self.in_width(named) if self.centered else 1

    def constants(self, problem: Problem) -> dict[str, np.ndarray]:
        # A product sums rows several times as fast as np.sum.
        width = self.in_width(problem.named)
        return {"averaging": np.full((width, 1), 1 / width, problem.compute_dtype)}

    def transform(self, x: Any, out: Any, tokens: Range, weights: Mapping[str, Any], scratch: ScratchAllocator) -> None:
        x = self.as_matrix(x)
        out = self.as_matrix(out)
        averaging = weights["averaging"]  # a column of 1 / width: a product with it gives the mean of each row
        half = ceil_div(len(x), 2)
        column = scratch.empty(2 * half, 1)  # one number for each row, rounded up to two equal halves
        mean = column[: len(x)]
        work = scratch.empty(*x.shape) if self.centered else out
        if self.centered:
            # Differences from the first feature make the mean of equal numbers exact.
            np.matmul(np.subtract(x, x[:, :1], out=work), averaging, out=mean)
            x = np.subtract(x, np.add(mean, x[:, :1], out=mean), out=out)
            x -= np.matmul(x, averaging, out=mean)  # the rounding error of a large mean
        _mean_squares(x, averaging, work, mean)  # from here on, ``mean`` holds the mean squares
        mean += self.eps
        if _is_in_range(mean):
            np.multiply(x, np.reciprocal(np.sqrt(mean, out=mean), out=mean), out=out)
        else:
            # Squares have overflowed or underflowed, so each row also needs a unit to scale it by. The plan counts only
            # one number for a row, so take half of the rows at a time.
            for rows in Range(0, len(x)).split(half):
                means = column[: len(rows)]
                units = column[half : half + len(rows)]
                self._scale_and_divide(x[rows.slice], out[rows.slice], work[rows.slice], averaging, means, units)
        if "weight" in weights:
            out *= weights["weight"]
        if "bias" in weights:
            out += weights["bias"]

    def _scale_and_divide(self, x: Any, out: Any, work: Any, averaging: Any, mean: Any, unit: Any) -> None:
        """Divide rows by their root mean square, where the squares would overflow or underflow.

        Each row is first divided by a power of two near its size, which is exact. ``unit`` receives these powers.
        """
        info = np.finfo(unit.dtype)
        np.matmul(np.abs(x, out=work), averaging, out=unit)
        np.clip(unit, max(float(info.tiny), math.sqrt(self.eps)), float(info.max), out=unit)
        bits = unit.view(f"i{unit.itemsize}")
        bits &= -1 << info.nmant  # clear the mantissa, which rounds down to a power of two
        _mean_squares(np.divide(x, unit, out=work), averaging, work, mean)
        np.divide(x, unit, out=out)
        if self.eps >= float(info.tiny):
            mean += np.multiply(np.square(np.reciprocal(unit, out=unit), out=unit), self.eps, out=unit)
        out *= np.reciprocal(np.sqrt(mean, out=mean), out=mean)

    def launch(self, launcher: LayerLauncher, x: DeviceRows, residual: DeviceRows | None, out: DeviceRows) -> None:
        launcher.normalize(x, residual, out, centered=self.centered, eps=self.eps, prefix="")

    def exact(self, x: Any, tokens: Any, weights: Mapping[str, Any], rounding: LayerRounding) -> tuple[Any, Any]:
        x = self.as_matrix(x)
        if self.centered:
            rounding.add_up(x)
            x = x - np.median(x, axis=1, keepdims=True)
            x = x - x.mean(axis=1, keepdims=True)
        unit = np.clip(np.abs(x).max(axis=1, keepdims=True), max(1e-300, math.sqrt(self.eps)), 1e300)
        x = x / unit / np.sqrt(((x / unit) ** 2).mean(axis=1, keepdims=True) + self.eps / unit / unit)
        weight = weights.get("weight", 1.0)
        errors = (8 + np.sqrt(x.shape[1])) * (np.abs(x) + self.centered) * np.abs(weight)
        return x * weight + weights.get("bias", 0.0), errors + np.abs(weights.get("bias", 0.0))


def _mean_squares(x: Any, averaging: Any, work: Any, out: Any) -> None:
    if x.shape[1] > MAX_PRODUCT_WIDTH:
        np.mean(np.square(x, out=work), axis=1, keepdims=True, out=out)
    else:
        np.matmul(np.square(x, out=work), averaging, out=out)


def _is_in_range(mean_squares: np.ndarray) -> bool:
    """Whether no square has overflowed, and none that matters has underflowed."""
    info = np.finfo(mean_squares.dtype)
    return not ((mean_squares < info.tiny / info.eps**2) | (mean_squares == np.inf)).any()
