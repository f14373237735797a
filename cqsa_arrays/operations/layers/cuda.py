"""Layers on a GPU: cuBLAS multiplies in the type of the inputs, and step.cu computes all that lies between."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import cupy
import numpy as np

from ...engine.cuda.kernel import QueuedKernel
from ...kernels.cuda.cubin import load
from ...planner import Problem
from ...planner.kernel import Part, Slots
from ...planner.sizes import Residency
from ...scoring.state_layout import State, rows_of_state
from ...system.cupy_internals import Matrices, multiply_transposed, without_tf32
from ..blocks import ALIGNMENT, Scratch
from .dense import Dense, FeedForward, Linear
from .function import RowFunction
from .layer import Layer
from .norm import Norm
from .rotation import Rotary
from .step import ITEMSIZES, Rotation, Rows, Shape, pack_step, step_variant

# Several matrices with fewer rows are multiplied more slowly than they are copied into one.
MIN_MATRIX_ROWS = 128
_NAMES = {np.dtype(name): name for name in ("float16", "bfloat16", "float32", "float64")}  # dtype.name is slow


class DeviceLayer(QueuedKernel):
    """Computes one block of a part after the other."""

    is_serial = True

    def __init__(self, layer: Layer, problem: Problem, sizes: Residency, slots_of: Slots) -> None:
        super().__init__(problem)
        self._layer, self._tokens = layer, sizes.block_tokens(layer.block_rows(problem, gpu=True))
        self._slice_tokens = sizes.block_tokens(layer.slice_rows(problem, sizes))
        self._memory = [next(iter(slots_of(name)), None) for name in ("frequencies", "scratch")]
        self._launcher: Launcher | None = None

    def launch(self, part: Part, state: State) -> object:
        self._launcher = self._launcher or Launcher(self._layer, part.whole, *self._memory)
        for tokens in part.rows.tokens.split(self._tokens):
            rows, out = part.rows.part(tokens), state["out"][:, :, tokens.within(part.rows.tokens)]
            self._launcher.compute(rows["x"], rows.arrays.get("residual"), out, tokens.start, self._slice_tokens)
        return self._launcher.copied


class Launcher:
    """Puts blocks of ``layer`` on the current stream. ``whole`` has its weights, (1, 1, rows, width), on the device.

    ``frequencies`` is device memory for those of rotary, and ``scratch`` for the ``device_widths`` of a slice.
    """

    def __init__(self, layer: Layer, whole: Mapping[str, Any], frequencies: Any, scratch: Any) -> None:
        self._layer, self._frequencies, self._scratch = layer, frequencies, scratch
        self._whole = {name: _in_order(array) for name, array in whole.items()}
        self._device, self.copied = cupy.cuda.runtime.getDevice(), np.empty(0)
        self._shape: Shape = 0, 0, 0
        self._element, self._used_bytes, self._position = "", 0, 0

    def compute(self, x: Any, residual: Any, out: Any, first_token: int, slice_tokens: int) -> None:
        """Write the results of a block. Arrays are (batch, heads, tokens, dim); the ``residual`` may be None."""
        layer, (batch, heads, tokens, _) = self._layer, x.shape
        axes: tuple[int, int | None, int]
        if layer.mixed_heads or isinstance(layer, Rotary):  # a row has all heads
            axes, shape = (0, None, 2), (batch, 1, tokens)
        elif x.strides[1] < x.strides[2]:
            axes, shape = (0, 2, 1), (batch, tokens, heads)
        else:
            axes, shape = (0, 1, 2), (batch, heads, tokens)
        self._element, self._shape, along = _NAMES[x.dtype], shape, axes.index(2)
        added = None if residual is None else _rows_of(residual, axes, out.shape[1])
        rows, target = _rows_of(x, axes, heads), _rows_of(out, axes, out.shape[1])
        is_one_product = type(layer) is Linear and not layer.norm and self._writes(rows, target)
        for start in range(0, tokens, step := tokens if is_one_product else slice_tokens):
            count, self._used_bytes, self._position = min(step, tokens - start), 0, first_token + start
            self._shape = (batch, count, heads) if along == 1 else (batch, shape[1], count)
            self._slice(rows.moved(along, start), added and added.moved(along, start), target.moved(along, start))

    def _slice(self, x: Rows, residual: Rows | None, out: Rows) -> None:
        if isinstance(layer := self._layer, Dense):
            self._dense(layer, x, residual, out)
        elif isinstance(layer, Norm):
            self._norm(x, out, "", layer.centered, layer.eps, residual)
        else:
            self._finish(x, 0, residual, out)

    def _writes(self, x: Rows, out: Rows) -> bool:
        """Whether cuBLAS can write a product of ``x`` to ``out``."""
        ways = self._matrices(x).keys() & self._matrices(out).keys()
        return bool(ways) and out.dtype == _product_dtype(x, out)

    def _dense(self, layer: Dense, x: Rows, residual: Rows | None, out: Rows) -> None:
        if layer.norm:
            self._norm(x, x := self._empty(x.width, x.dtype), "norm_", layer.norm == "layer", layer.eps or 0.0, None)
        elif not self._matrices(x):
            self._step("add", x, x := self._empty(x.width, x.dtype))
        weight, bias = "weight", self._address("bias")
        if isinstance(layer, FeedForward):
            x, weight, bias = self._hidden(layer.activation, x), "down", self._address("down_bias")
        if isinstance(layer, Rotary) or not self._writes(x, out):
            product = self._empty(out.width, _product_dtype(x, out))
            self._finish(self._multiply(x, weight, product), bias, residual, out)
            return
        if adds := bool(bias or residual):  # cuBLAS adds to them, which saves a pass
            self._step("add", None, out, bias=bias, residual=residual)
        self._multiply(x, weight, out, adds=adds)

    def _hidden(self, activation: str, x: Rows) -> Rows:
        names, width = [name for name in ("gate", "up") if name in self._whole], self._whole["up"].shape[2]
        hidden, *up = (self._multiply(x, name, self._empty(width, x.dtype)) for name in names)
        gated = {"up": up[0], "up_bias": self._address("up_bias")} if up else {}
        self._step(activation, hidden, hidden, bias=self._address(f"{names[0]}_bias"), **gated)
        return hidden

    def _norm(self, x: Rows, out: Rows, prefix: str, centered: bool, eps: float, residual: Rows | None) -> None:
        weight, bias = self._address(f"{prefix}weight"), self._address(f"{prefix}bias")
        self._step("norm", x, out, weight=weight, bias=bias, centered=centered, eps=eps, residual=residual)

    def _finish(self, x: Rows, bias: int, residual: Rows | None, out: Rows) -> None:
        if not isinstance(layer := self._layer, Rotary):
            self._step("add", x, out, bias=bias, residual=residual)
            return
        head_dim = out.dim if layer.split_heads else x.dim
        if not self.copied.size:
            self.copied, runtime = layer.frequencies_for(head_dim).astype(np.float64), cupy.cuda.runtime
            places = self._frequencies.data.ptr, self.copied.ctypes.data, self.copied.nbytes
            runtime.memcpyAsync(*places, runtime.memcpyHostToDevice, cupy.cuda.get_current_stream().ptr)
        self._step(
            "rotate", x, out, bias=bias, residual=residual, frequencies=self._frequencies.data.ptr,
            position=layer.offset + self._position,
            rotation=Rotation(head_dim, self.copied.size, layer.interleaved, layer.angle_dtype == "float32"),
        )  # fmt: skip

    def _step(self, step: str, x: Rows | None, out: Rows, **arguments: Any) -> None:
        variant = step_variant(step, self._element, x.dtype if x else self._element, out.dtype)
        blocks, argument = pack_step(variant, self._shape, x, out, **arguments)
        load(variant, self._device).function((blocks,), (variant.threads,), (argument,))

    def _multiply(self, x: Rows, name: str, out: Rows, *, adds: bool = False) -> Rows:
        """Write or add the product of ``x`` and a transposed weight to ``out``, in the fewest matrices."""
        weight, left, results = self._whole[name], self._matrices(x), self._matrices(out)
        count, pitch = min(left.keys() & results.keys()), weight.strides[2] // weight.itemsize
        right = Matrices(weight.data.ptr, x.dtype, pitch if out.width > 1 else x.width, 0)
        rows = math.prod(self._shape) // count
        a, c = Matrices(x.address, x.dtype, *left[count]), Matrices(out.address, out.dtype, *results[count])
        multiply_transposed(a, right, c, (count, rows, x.width, out.width), adds=adds)
        return out

    def _matrices(self, rows: Rows) -> dict[int, tuple[int, int]]:
        """Return the ways in which cuBLAS can take ``rows``: pitch and stride, by the number of matrices."""
        is_cut = rows.dim < rows.width and rows.head_stride != rows.dim
        return {} if is_cut else _matrices(self._shape, rows.strides, rows.width)

    def _empty(self, width: int, dtype: str) -> Rows:
        (_, middle, inner), itemsize, start = self._shape, ITEMSIZES[dtype], self._used_bytes
        self._used_bytes += -(-math.prod(self._shape) * width * itemsize // ALIGNMENT) * ALIGNMENT
        assert self._used_bytes <= self._scratch.nbytes, "the plan has not counted this array"
        strides = middle * inner * width, inner * width, width
        return Rows(self._scratch.data.ptr + start, strides, 0, width, width, dtype)

    def _address(self, name: str) -> int:
        return self._whole[name].data.ptr if name in self._whole else 0


def _rows_of(array: Any, axes: tuple[int | None, ...], heads: int) -> Rows:
    """Return the rows of a block along these ``axes``; with None among them, each has all ``heads``."""
    dim = array.shape[3]
    strides = [step // array.itemsize * (length > 1) for length, step in zip(array.shape, array.strides, strict=True)]
    width = dim * heads if None in axes else dim
    along = tuple(0 if axis is None else strides[axis] for axis in axes)
    return Rows(array.data.ptr, along, strides[1] * (width > dim), dim, width, _NAMES[array.dtype])


def _product_dtype(x: Rows, out: Rows) -> str:
    """cuBLAS gives the type of the factors, or that of the sums."""
    return x.dtype if x.dtype in (out.dtype, "float64") else "float32"


@lru_cache(maxsize=64)
def _matrices(shape: Shape, strides: tuple[int, ...], width: int) -> dict[int, tuple[int, int]]:
    axes, ways = [pair for pair in zip(shape, strides, strict=True) if pair[0] > 1], {}
    for cut in range(max(1, len(axes))):
        (count, stride), (length, pitch) = _joined(axes[:cut], 0), _joined(axes[cut:], width)
        if stride >= 0 and width <= pitch < 1 << 31 and (count == 1 or length >= MIN_MATRIX_ROWS):
            ways[count] = pitch, stride
    return ways


def _joined(axes: list[tuple[int, int]], stride: int) -> tuple[int, int]:
    """Return the length and stride of several axes as one: -1 if there is none, and ``stride`` without axes."""
    length, stride = 1, axes[-1][1] if axes else stride
    for own_length, own_stride in reversed(axes):
        length, stride = length * own_length, stride if own_stride == length * stride else -1
    return length, stride


def _in_order(weight: Any) -> Any:
    """Return ``weight``, or a copy if its rows overlap or run backwards, which cuBLAS cannot read."""
    *_, rows, width = weight.shape
    return weight if rows == 1 or weight.strides[2] >= width * weight.itemsize else cupy.ascontiguousarray(weight)


class DeviceFunction(QueuedKernel):
    """Calls the caller's function on one block after the other."""

    is_serial = True

    def __init__(self, reduction: RowFunction, problem: Problem, sizes: Residency, slots_of: Slots) -> None:
        super().__init__(problem)
        self._reduction, self._tokens = reduction, sizes.block_tokens(reduction.block_rows(problem, gpu=True))
        self._memory = slots_of("scratch")[0]

    def launch(self, part: Part, state: State) -> None:
        with without_tf32():
            for tokens in part.rows.tokens.split(self._tokens):
                own = rows_of_state(state, tokens.within(part.rows.tokens))
                scratch = Scratch(cupy, self._memory, self.problem.compute_dtype)
                self._reduction.compute(part.rows.part(tokens), part.whole, own, scratch)
