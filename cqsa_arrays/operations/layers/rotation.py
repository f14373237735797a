"""Rotary position embedding."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from ...planner import Problem
from ...planner.protocols import Verified
from ...scoring.ranges import Range
from ...storage.sources.inputs import Inputs
from ...system.errors import ArgumentError
from ..blocks import ScratchAllocator
from .layer import Layer, Shaped
from .rounding import LayerRounding
from .step import DeviceRows

if TYPE_CHECKING:
    from .cuda import LayerLauncher

# Positions are computed from a table of this many consecutive numbers, because np.arange would allocate.
RAMP = 4096


@dataclass(frozen=True, kw_only=True)
class Rotary(Layer, Verified):
    """Turns the pairs of each head's vector by ``position * frequency``, a product in ``angle_dtype``."""

    kind = "layers.rotary"
    base: float
    frequencies: tuple[float, ...] | None
    offset: int
    interleaved: bool
    angle_dtype: str

    def frequencies_for(self, dim: int) -> np.ndarray:
        """Return the frequencies of heads of this dimension."""
        if self.frequencies is not None:
            return np.array(self.frequencies, self.angle_dtype)
        exponents = np.arange(0, dim, 2, dtype=self.angle_dtype) / dim
        return 1 / (self.base ** exponents.astype(np.float64)).astype(self.angle_dtype)

    def without_offset(self) -> Rotary:
        return replace(self, offset=0)

    def of_rows(self, rows: Range) -> Rotary:
        return replace(self, offset=self.offset + rows.start)

    def _pairs(self, count: int) -> tuple[slice, slice]:
        """Return the first and the second features of ``count`` pairs."""
        if self.interleaved:
            return slice(0, 2 * count, 2), slice(1, 2 * count, 2)
        return slice(0, count), slice(count, 2 * count)

    def _head_dim(self, named: Shaped) -> int:
        if self.split_heads:
            return self.out_width(named) // self.split_heads
        if self.join_heads:
            return self.out_width(named) // named["x"].shape[1]
        return self.out_width(named)

    def checked(self, inputs: Inputs) -> Inputs:
        dim = self._head_dim(super().checked(inputs).named)
        count = len(self.frequencies_for(dim))
        if count > dim // 2:
            remedy = "Each frequency turns two features." + (
                f" Pass at most {dim // 2} as frequencies." if dim > 1 else ""
            )
            sentence = f"its vectors have length {dim}, but rotating them needs at least {2 * count}"
            raise ArgumentError("x", f"head_dim {dim}", f"at least {2 * count}", remedy, sentence=sentence)
        return inputs

    def frequency_count(self, named: Shaped) -> int:
        return len(self.frequencies) if self.frequencies else self._head_dim(named) // 2

    def scratch_width(self, named: Shaped) -> int:
        return self.out_width(named)

    def scratch_bytes(self, problem: Problem, heads: int, tokens: int) -> int:
        # A token has a position, and rows of angles, turns, sines and cosines.
        token_bytes = 8 + self._head_dim(problem.named) * (12 + 3 * problem.compute_itemsize)
        return super().scratch_bytes(problem, heads, tokens) + tokens * token_bytes

    def constants(self, problem: Problem) -> dict[str, np.ndarray]:
        return {"frequencies": self.frequencies_for(self._head_dim(problem.named)), "ramp": np.arange(float(RAMP))}

    def _angles(self, tokens: Range, tables: Mapping[str, Any], scratch: ScratchAllocator) -> Any:
        """Return the angles, (tokens, pairs), in the type of the arithmetic."""
        positions = scratch.empty(len(tokens), dtype="float64")
        for part in tokens.split(RAMP):
            np.add(tables["ramp"][: len(part)], self.offset + part.start, out=positions[part.within(tokens)])
        angles = scratch.empty(len(tokens), len(tables["frequencies"]), dtype=self.angle_dtype)
        np.multiply(positions[:, None], tables["frequencies"], out=angles)
        if scratch.dtype == "float64":
            return scratch.contiguous(angles)
        # A float32 sine is many times faster, and exact enough once the full turns are removed.
        turns, full_turns = scratch.empty(2, *angles.shape, dtype="float64")
        np.divide(angles, np.float64(2 * np.pi), out=turns)
        turns -= np.rint(turns, out=full_turns)
        return np.multiply(turns, 2 * np.pi, out=scratch.empty(*angles.shape))

    def transform(self, x: Any, out: Any, tokens: Range, weights: Mapping[str, Any], scratch: ScratchAllocator) -> None:
        angles = self._angles(tokens, weights, scratch)
        if self.split_heads:
            x = x.reshape(out.shape)
        out = out.reshape(x.shape)
        width = 2 * angles.shape[1]  # the features that turn
        first, second = self._pairs(angles.shape[1])
        # out = x * cos + swapped * sin, with tables for all these features: NumPy's loops over half of them are slow.
        cos, sin = scratch.empty(2, len(tokens), 1, width)
        cos[:, 0, first] = cos[:, 0, second] = np.cos(angles, out=scratch.empty(*angles.shape))
        sin[:, 0, second] = np.sin(angles, out=angles)
        sin[:, 0, first] = np.negative(angles, out=angles)
        swapped = scratch.empty(*x.shape[:3], width)
        swapped[..., first] = x[..., second]
        swapped[..., second] = x[..., first]
        out[..., width:] = x[..., width:]
        swapped *= sin
        turned = np.multiply(x[..., :width], cos, out=out[..., :width])
        turned += swapped

    def launch(self, launcher: LayerLauncher, x: DeviceRows, residual: DeviceRows | None, out: DeviceRows) -> None:
        launcher.rotate(
            x,
            residual,
            out,
            head_dim=out.dim if self.split_heads else x.dim,
            frequencies_for=self.frequencies_for,
            offset=self.offset,
            interleaved=self.interleaved,
            float_angles=self.angle_dtype == "float32",
        )

    def for_self_test(self) -> Layer:
        changes: dict[str, Any] = {"frequencies": (1.0, 0.3, 0.1) if self.frequencies else None, "offset": 1000}
        return replace(super().for_self_test(), **changes)

    @property
    def row_has_all_heads(self) -> bool:
        return True

    def exact(self, x: Any, tokens: Any, weights: Mapping[str, Any], rounding: LayerRounding) -> tuple[Any, Any]:
        if self.split_heads:
            x = x.reshape(*x.shape[:2], self.split_heads, -1)
        frequencies = self.frequencies_for(x.shape[3])
        angles = np.outer(self.offset + tokens, frequencies).astype(self.angle_dtype).astype(np.float64)[:, None]
        cos, sin = np.cos(angles), np.sin(angles)
        first, second = self._pairs(len(frequencies))
        a, b = x[..., first], x[..., second]
        values = x.copy()
        values[..., first] = a * cos - b * sin
        values[..., second] = a * sin + b * cos
        errors = np.zeros_like(x)
        errors[..., first] = errors[..., second] = (8 + np.abs(angles) * 2.0**-28) * np.hypot(a, b)
        return values, errors
