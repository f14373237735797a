"""What all layers share: weights, a residual, and heads that are joined before or split after them."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from ...planner import Problem
from ...planner.groups import ROWS, WHOLE
from ...planner.kernel import GpuCode, InputBlock, Slots
from ...planner.reduction import Input
from ...planner.sample import Expected, Sample
from ...planner.sizes import MEMORY, Buffer, Residency
from ...scoring.ranges import Range
from ...scoring.state_layout import Field, State
from ...storage import Layout, TokenSource
from ...storage.sources.inputs import Inputs
from ...system.devices import Gpu
from ...system.errors import ArgumentError
from ...system.lazy_loading import LazyModule
from ..blocks import ALIGNMENT, BlockReduction, ScratchAllocator
from ..exact import read_tokens
from .rounding import LayerRounding
from .step import MAX_BLOCK_ELEMENTS, DeviceRows

if TYPE_CHECKING:
    from . import cuda, self_test
else:
    cuda = LazyModule(".cuda", __package__)
    self_test = LazyModule(".self_test", __package__)

# The size of a block for element-wise work: small enough for the cache, and large enough to repay the NumPy calls.
BLOCK_ELEMENTS = 1 << 18
# Blocks of a GPU are this many times as large, because Python launches each of their steps.
DEVICE_BLOCK_FACTOR = 16
# Resident rows, which are already on the GPU, form blocks of at most this many operations.
RESIDENT_FLOPS = 1 << 41
# If such a block needs scratch, it is cut into slices. Their scratch is this many times as large as the rows and their
# results, so that a few slices suffice, but within the two limits. Slices change bits, so none depends on the GPU.
RESIDENT_SCRATCH_FACTOR = 2
MIN_RESIDENT_SCRATCH_BYTES = 60 << 20
RESIDENT_SCRATCH_BYTES = 1 << 30
# cuBLAS is slow for blocks and slices with fewer rows.
MIN_RESIDENT_ROWS = 2048
# The operands of a problem or the open inputs, by name: both have a logical ``shape``.
Shaped = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Layer(BlockReduction):
    """A function of the rows of "x". ``given`` names its other inputs.

    With ``tokens_first``, a result with split heads has the token axis before the head axis.

    A subclass defines ``transform`` for the CPU, ``launch`` for a GPU, and ``exact`` as the reference for both.
    """

    accumulates_in_output = True
    new_axis = "feature"
    chunk_blocks = 4
    # The names of the weights that are matrices. The others are vectors.
    matrices: ClassVar[tuple[str, ...]] = ()
    # What the axes of each weight stand for; see ``Input``.
    features: ClassVar[Mapping[str, tuple[str, ...]]] = dict.fromkeys(("weight", "bias"), ("in",))
    # Whether the self-test on a GPU includes rows that are too wide for the registers.
    probes_wide_rows: ClassVar[bool] = False

    given: tuple[str, ...] = ()
    split_heads: int | None = None
    join_heads: bool = False
    tokens_first: bool = False

    def weight_shapes(self, named: Shaped) -> dict[str, tuple[int, ...]]:
        """Return the shapes that the weights must have."""
        return {}

    @abstractmethod
    def transform(self, x: Any, out: Any, tokens: Range, weights: Mapping[str, Any], scratch: ScratchAllocator) -> None:
        """Write the results of ``x`` to ``out``: both are contiguous, (batch, tokens, heads, dim)."""

    @abstractmethod
    def exact(self, x: Any, tokens: Any, weights: Mapping[str, Any], rounding: LayerRounding) -> tuple[Any, Any]:
        """Return the results of ``x`` in float64, and their allowed errors in units of roundoff.

        ``x`` has the same shape as in ``transform``.
        """

    @abstractmethod
    def launch(self, launcher: cuda.LayerLauncher, x: DeviceRows, residual: DeviceRows | None, out: DeviceRows) -> None:
        """Launch the GPU steps that write the results of ``x``, plus the ``residual``, to ``out``."""

    def for_self_test(self) -> Layer:
        """Return a layer with the same GPU code, whose parameters suit the small arrays of the self-test."""
        return replace(self, split_heads=2 if self.split_heads else None)

    @property
    def row_has_all_heads(self) -> bool:
        """Whether a row on a GPU is a token with all its heads, rather than the vector of one head."""
        return bool(self.mixed_heads)

    @property
    def is_single_product(self) -> bool:
        """Whether the layer is one matrix product, which cuBLAS may write directly to the result."""
        return False

    def as_matrix(self, block: Any) -> Any:
        """Return the ``x`` or ``out`` of ``transform`` as a matrix of the rows that the layer maps."""
        return block.reshape(-1, block.shape[3] * (block.shape[2] if self.mixed_heads else 1))

    def scratch_width(self, named: Shaped) -> int:
        """Return how many elements of scratch ``transform`` takes for each row."""
        return 0

    def device_widths(self, named: Shaped) -> tuple[int, ...]:
        """Return the widths of the arrays that a GPU takes from its scratch for a block; the last holds results."""
        return ()

    def frequency_count(self, named: Shaped) -> int:
        return 0

    def in_width(self, named: Shaped) -> int:
        _, heads, _, dim = named["x"].shape
        return heads * dim if self.join_heads else dim

    def out_width(self, named: Shaped) -> int:
        return self.in_width(named)

    def matrix_rows(self, named: Shaped) -> int:
        """Return how many rows ``transform`` gets at most on the CPU."""
        return max(1, BLOCK_ELEMENTS // max(self.in_width(named), self.out_width(named)))

    @property
    def inputs(self) -> tuple[Input, ...]:
        layouts = ("nd", "bnd") if self.split_heads and not self.join_heads else ()
        x = Input("x", ROWS, layouts=layouts, features=() if self.join_heads else ("in",))
        return x, *map(self._given_input, self.given)

    def _given_input(self, name: str) -> Input:
        """Describe a weight or the residual."""
        if name != "residual":
            layout = "nd" if name in self.matrices else "d"
            return Input(name, WHOLE, layouts=(layout,), features=self.features[name])
        feature = "out" if self.matrices else "in"
        return Input(name, ROWS, layouts=self._result_layouts, features=() if self.split_heads else (feature,))

    @property
    def _result_layouts(self) -> tuple[str, ...]:
        """The layouts of the result without and with a batch axis; none if the result has the heads of x."""
        if self.split_heads:
            return ("nhd", "bnhd") if self.tokens_first else ("hnd", "bhnd")
        return ("nd", "bnd") if self.join_heads else ()

    @property
    def mixed_heads(self) -> int | None:
        """The number of heads of the result if the layer splits or joins heads, and otherwise None."""
        if self.split_heads:
            return self.split_heads
        return 1 if self.join_heads else None

    def result_layout(self, layout: Layout) -> Layout:
        if not self.mixed_heads:
            return layout.of_result
        without_batch, with_batch = self._result_layouts
        return Layout(with_batch if "b" in layout.name else without_batch)

    def labelled_like(self, output: str) -> tuple[str, str]:
        return "x", "" if self.mixed_heads or self.matrices else "x"

    def checked(self, inputs: Inputs) -> Inputs:
        x = inputs["x"]
        width = self.out_width(inputs.named)
        refuse_empty(inputs)
        if "d" not in x.layout.name:
            raise ArgumentError("x", "a vector", "the axes (..., tokens, features)", "For a single row, pass x[None].")
        for name, shape in self.weight_shapes(inputs.named).items():
            if name in self.given and stored_shape(inputs[name]) != shape:
                remedy = "Matrices are (out, in), as PyTorch stores them; vectors have a number for each output."
                expected = f"{shape}, for rows of {self.in_width(inputs.named)} features"
                raise ArgumentError(name, f"shape {stored_shape(inputs[name])}", expected, remedy)
        heads = self.split_heads or 1
        if width % heads:
            raise ArgumentError("split_heads", heads, f"a divisor of the {width} features")
        if "residual" in self.given:
            shape = x.shape[0], self.mixed_heads or x.shape[1], x.shape[2], width // heads
            check_rows(inputs, "residual", shape, self.result_layout(x.layout))
        return inputs

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return (Field("out", self.out_width(inputs.named) // (self.split_heads or 1), dtype),)

    def state(self, problem: Problem) -> tuple[Field, ...]:
        return (Field("out", problem.result.outputs[0].width, problem.compute_dtype, None),)

    def flops_per_pair(self, problem: Problem) -> int:
        weight_count = sum(int(np.prod(problem.named[name].shape)) for name in self.matrices if name in self.given)
        row_flops = 2 * weight_count if weight_count else 6 * self.in_width(problem.named)
        return row_flops // (self.split_heads or 1)

    def block_rows(self, problem: Problem, *, gpu: bool) -> int:
        rows = self.matrix_rows(problem.named) * (DEVICE_BLOCK_FACTOR if gpu else 1)
        if _is_resident(problem):
            width = max(self.in_width(problem.named), self.out_width(problem.named))
            row_flops = self.flops_per_pair(problem) * (self.split_heads or 1)
            rows = max(MIN_RESIDENT_ROWS, min(MAX_BLOCK_ELEMENTS // width, RESIDENT_FLOPS // row_flops))
        heads = self.split_heads or 1
        if problem.max_block_rows is not None:
            rows = min(rows, max(1, problem.max_block_rows // heads))
        return rows * heads

    def resident_scratch_bytes(self, problem: Problem) -> int:
        rows_bytes = math.prod(problem.rows.shape) * problem.rows.itemsize
        result_bytes = problem.batch * problem.query_heads * problem.query_tokens * problem.result.row_bytes
        wanted_bytes = RESIDENT_SCRATCH_FACTOR * (rows_bytes + result_bytes)
        return min(max(wanted_bytes, MIN_RESIDENT_SCRATCH_BYTES), RESIDENT_SCRATCH_BYTES)

    def slice_rows(self, problem: Problem, sizes: Residency) -> int:
        """Return how many rows of a block a GPU computes at once, which is the number that its scratch holds."""
        rows = self.block_rows(problem, gpu=True)
        row_bytes = self._device_row_bytes(problem, sizes)
        if _is_resident(problem) and row_bytes:
            fitting_rows = max(MIN_RESIDENT_ROWS, self.resident_scratch_bytes(problem) // row_bytes)
            return min(rows, fitting_rows * (self.split_heads or 1))
        return rows

    def _device_row_bytes(self, problem: Problem, sizes: Residency) -> int:
        """Return the scratch of one row on a GPU."""
        widths = self.device_widths(problem.named)
        itemsize = problem.rows.itemsize
        row_bytes = sum(widths) * itemsize
        if widths and _written_dtype(problem, sizes) != problem.rows.dtype:
            row_bytes += widths[-1] * (problem.compute_itemsize - itemsize)  # the results are in the compute type
        return row_bytes

    def scratch_bytes(self, problem: Problem, heads: int, tokens: int) -> int:
        width = self.in_width(problem.named) + self.out_width(problem.named) + self.scratch_width(problem.named)
        return heads // (self.split_heads or 1) * tokens * width * problem.compute_itemsize

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        if not gpu:
            return super().workspace(problem, sizes, gpu=gpu)
        rows = sizes.query_heads // (self.split_heads or 1) * sizes.max_block_tokens(self.slice_rows(problem, sizes))
        size_bytes = rows * self._device_row_bytes(problem, sizes) + ALIGNMENT * len(self.device_widths(problem.named))
        return (
            Buffer("scratch", "scratch of the blocks", MEMORY, (1, size_bytes), "uint8"),
            Buffer("frequencies", "frequencies", MEMORY, (1, self.frequency_count(problem.named)), "float64"),
        )

    def finishes_in_one_launch(self, problem: Problem) -> bool:
        return problem.result.place != "file"  # a job that is saved within a chunk needs the state of its rows

    @property
    def uses_cublas(self) -> bool:
        return bool(self.matrices)

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode:
        dtype = problem.rows.dtype
        has_tensor_cores = dtype == "float16" or (dtype == "bfloat16" and gpu.capability >= (8, 0))
        if dtype == "float64":
            similar = "double.cu"
        elif has_tensor_cores:
            similar = "hopper.cu"
        else:
            similar = "fma.cuh"
        products = f", and products of {dtype} by cuBLAS" if self.matrices else ""
        # Hidden activations are written and read twice.
        elements = self.in_width(problem.named) + 4 * sum(self.device_widths(problem.named)[1:-1])
        pair_bytes = elements * problem.rows.itemsize / (self.split_heads or 1) + problem.result.row_bytes
        return GpuCode(self.kind, f"step.cu{products}", similar, 128, pair_bytes=pair_bytes)

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        self.load(problem, sizes, gpu=True)
        block_tokens = sizes.block_tokens(self.block_rows(problem, gpu=True))
        slice_tokens = sizes.block_tokens(self.slice_rows(problem, sizes))
        return cuda.DeviceLayer(self, problem, slots_of, block_tokens=block_tokens, slice_tokens=slice_tokens)

    def load(self, problem: Problem, sizes: Residency, *, gpu: bool) -> None:
        if gpu:
            self_test.require_self_test(self, problem.rows.dtype, _written_dtype(problem, sizes))

    @np.errstate(all="ignore")  # NaN and infinities follow the formula
    def compute(self, rows: InputBlock, whole: Mapping[str, Any], state: State, scratch: ScratchAllocator) -> None:
        x = scratch.contiguous(rows["x"].swapaxes(1, 2))
        target = state["out"].swapaxes(1, 2)
        out = target if target.flags.c_contiguous else scratch.empty(*target.shape)
        weights = {name: array[0, 0] if name in self.given else array for name, array in whole.items()}
        self.transform(x, out, rows.tokens, weights, scratch)
        if "residual" in self.given:
            np.add(out, rows["residual"].swapaxes(1, 2), out=target)
        elif out is not target:
            target[...] = out

    @np.errstate(all="ignore")
    def reference(self, sample: Sample) -> dict[str, Expected]:
        inputs = self.checked(sample.inputs)
        rows = sample.rows(inputs["x"].shape[2])
        weight_names = [declared.name for declared in self.inputs if declared.along == WHOLE]
        weights = {name: read_tokens(inputs[name], 0, 0, np.arange(inputs[name].shape[2])) for name in weight_names}
        residual = _read_rows(inputs["residual"], rows) if "residual" in self.given else 0.0
        x = _read_rows(inputs["x"], rows)
        expected = self.expected(x, residual, rows, weights, sample.arithmetic, on_gpu=sample.on_gpu)
        shape = expected.values.shape
        if self.join_heads and not self.split_heads:  # a file of three axes is opened as (heads, tokens, dim)
            shape = 1, shape[0], *shape[2:]
        return {"out": expected.reshaped(shape)}

    def expected(
        self, x: np.ndarray, residual: Any, tokens: np.ndarray, weights: Mapping[str, Any], arithmetic: str, *,
        on_gpu: bool,
    ) -> Expected:  # fmt: skip
        """Return the results of ``x``, (batch, heads, tokens, dim) in float64, and the allowed error of each row."""
        terms = max((weights[name].shape[1] for name in self.matrices if name in weights), default=0)
        rounding = LayerRounding(arithmetic, terms, (len(x), len(tokens)), on_gpu=on_gpu)
        values, errors = self.exact(x.swapaxes(1, 2), tokens, weights, rounding)
        shape = len(x), len(tokens), self.mixed_heads or x.shape[1], -1
        values = values.reshape(shape).swapaxes(1, 2) + residual
        errors = errors.reshape(shape).swapaxes(1, 2) + rounding.of_operand(residual) + 2 * np.abs(values)
        errors += 2 * rounding.underflow
        allowed = np.hypot.reduce(rounding.unit * np.nan_to_num(errors, posinf=0), axis=3)

        # In units of roundoff, the errors are a few times the sum of the absolute terms.
        may_overflow = rounding.may_overflow[:, None] | ~(errors < rounding.largest_sum).all(axis=3)
        # NaN and infinities of the inputs are no overflow: they must follow the formula.
        may_overflow &= np.isfinite(x).all(axis=(1, 3))[:, None]
        may_overflow &= np.isfinite(np.broadcast_to(residual, values.shape)).all(axis=3)
        may_overflow &= all(np.isfinite(weight).all() for weight in weights.values())
        # An activation may turn an infinity into 0. And a bound says nothing if it has overflowed itself.
        is_unbounded = may_overflow & ((len(self.matrices) > 1) | ~np.isfinite(errors).all(axis=3))
        return Expected(tokens, values, allowed, may_overflow=may_overflow, is_unbounded=is_unbounded)


def _is_resident(problem: Problem) -> bool:
    """Whether both the rows and the result are used in place on a GPU."""
    return problem.result.on_device and problem.rows.in_place


def _written_dtype(problem: Problem, sizes: Residency) -> str:
    """Return the type of the rows that a GPU's kernel writes."""
    return problem.result.dtype if sizes.state is None else problem.compute_dtype


def _read_rows(source: TokenSource, rows: np.ndarray) -> np.ndarray:
    batch, heads, *_ = source.shape
    return np.array([[read_tokens(source, b, h, rows) for h in range(heads)] for b in range(batch)])


def stored_shape(source: TokenSource) -> tuple[int, ...]:
    """Return the shape of the caller's array."""
    return source.layout.order(source.shape)


def refuse_empty(inputs: Inputs) -> None:
    """Raise ArgumentError for an input without elements."""
    for name, source in inputs.named.items():
        if not all(source.shape):
            found = f"shape {inputs.given_shape(name)}"
            raise ArgumentError(name, found, "elements", sentence=f"it is empty ({found})")


def check_rows(inputs: Inputs, name: str, shape: tuple[int, ...], layout: Layout) -> None:
    """Raise ArgumentError unless the input ``name`` has this logical ``shape``. Batch and heads may be broadcast."""
    source = inputs[name]
    batch, heads, tokens, dim = shape
    if source.shape[0] not in (1, batch) or source.shape[1] not in (1, heads) or source.shape[2:] != (tokens, dim):
        expected = f"{inputs.expected_shape(source, layout.order((batch, heads, tokens, dim)))}, which is {layout.axes}"
        remedy = "Only batch and heads are broadcast."
        if not inputs.batch_axes:  # no layout has several
            remedy += " Check the layout, too."
        raise ArgumentError(name, f"shape {inputs.given_shape(name)}", expected, remedy)
