"""What all layers share: weights, a residual, and heads that are joined before or split after them."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

import ml_dtypes
import numpy as np

from ...planner import Problem
from ...planner.groups import ROWS, WHOLE
from ...planner.kernel import Block, GpuCode, Slots
from ...planner.reduction import Input
from ...planner.sample import Expected, Sample
from ...planner.sizes import MEMORY, Buffer, Residency
from ...scoring.ranges import Range
from ...scoring.state_layout import Field, State
from ...storage import Layout, TokenSource
from ...storage.inputs import Inputs
from ...system.devices import Gpu
from ...system.errors import ArgumentError
from ...system.forks import LazyModule
from ..blocks import ALIGNMENT, BlockReduction, Scratch
from ..exact import read_tokens, unit_roundoff
from .step import MAX_BLOCK_ELEMENTS, Rows

if TYPE_CHECKING:
    from . import cuda, self_test
else:
    cuda = LazyModule(".cuda", __package__)
    self_test = LazyModule(".self_test", __package__)

# Elements of a block that is computed element by element: it stays in the cache, and its calls cost little.
BLOCK_ELEMENTS = 1 << 18
# Blocks of a GPU are this many times as large, because Python launches each of their steps.
DEVICE_BLOCK_FACTOR = 16
# Rows that are on a GPU already make blocks of up to so many operations. Those that need scratch are cut again: into
# slices of about so many bytes of it, but no fewer rows than keep cuBLAS fast.
RESIDENT_FLOPS, RESIDENT_SCRATCH_BYTES, MIN_RESIDENT_ROWS = 1 << 41, 60 << 20, 2048
# The operands of a problem or the open inputs, by name: both have a logical ``shape``.
Shaped = Mapping[str, Any]
# Returns the errors, in units of roundoff, with which a device stores these intermediate results.
Rounding = Callable[[Any], Any]


@dataclass(frozen=True, kw_only=True)
class Layer(BlockReduction):
    """A function of the rows of "x". ``given`` names its other inputs. ``tokens_first`` is for split heads."""

    accumulates_in_output, new_axis, chunk_blocks = True, "feature", 4
    # The weights that have two axes. Others have one.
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
    def transform(self, x: Any, out: Any, tokens: Range, weights: Mapping[str, Any], scratch: Scratch) -> None:
        """Write the results of ``x`` to ``out``: both are contiguous, (batch, tokens, heads, dim)."""

    @abstractmethod
    def exact(self, x: Any, tokens: Any, weights: Mapping[str, Any], rounding: Rounding) -> tuple[Any, Any]:
        """Return the results of such an ``x`` in float64, and the errors that they may have, in units of roundoff."""

    @abstractmethod
    def launch(self, launcher: cuda.Launcher, x: Rows, residual: Rows | None, out: Rows) -> None:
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
        """Return such an ``x`` or ``out`` as a matrix of the rows that the layer maps."""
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
        results = () if self.split_heads else ("out" if self.matrices else "in",)
        return x, *(
            Input(name, ROWS, layouts=self._result_layouts, features=results)
            if name == "residual"
            else Input(name, WHOLE, layouts=("nd" if name in self.matrices else "d",), features=self.features[name])
            for name in self.given
        )

    @property
    def _result_layouts(self) -> tuple[str, ...]:
        """The layouts without and with a batch, if the heads are not those of x."""
        name = ("nhd" if self.tokens_first else "hnd") if self.split_heads else "nd"
        return (name, f"b{name}") if self.mixed_heads else ()

    @property
    def mixed_heads(self) -> int | None:
        return self.split_heads or (1 if self.join_heads else None)

    def result_layout(self, layout: Layout) -> Layout:
        return Layout(self._result_layouts["b" in layout.name]) if self.mixed_heads else layout.of_result

    def labelled_like(self, output: str) -> tuple[str, str]:
        return "x", "" if self.mixed_heads or self.matrices else "x"

    def checked(self, inputs: Inputs) -> Inputs:
        x, width = inputs["x"], self.out_width(inputs.named)
        refuse_empty(inputs)
        if "d" not in x.layout.name:
            raise ArgumentError("x", "1 dimension", "(..., tokens, features)", "For a single row, pass x[None].")
        for name, shape in self.weight_shapes(inputs.named).items():
            if name in self.given and (own := stored_shape(inputs[name])) != shape:
                remedy = "Matrices are (out, in), as PyTorch stores them; vectors have a number for each output."
                expected = f"{shape}, for rows of {self.in_width(inputs.named)} features"
                raise ArgumentError(name, f"shape {own}", expected, remedy)
        if width % (heads := self.split_heads or 1):
            raise ArgumentError("split_heads", heads, f"a divisor of the {width} features", "Pass the number of heads.")
        if "residual" in self.given:
            shape = x.shape[0], self.mixed_heads or x.shape[1], x.shape[2], width // heads
            check_rows("residual", inputs["residual"], shape, self.result_layout(x.layout))
        return inputs

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return (Field("out", self.out_width(inputs.named) // (self.split_heads or 1), dtype),)

    def state(self, problem: Problem) -> tuple[Field, ...]:
        return (Field("out", problem.result.outputs[0].width, problem.compute_dtype, None),)

    def flops_per_pair(self, problem: Problem) -> int:
        elements = sum(int(np.prod(problem.named[name].shape)) for name in self.matrices if name in self.given)
        return (2 * elements or 6 * self.in_width(problem.named)) // (self.split_heads or 1)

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

    def slice_rows(self, problem: Problem, sizes: Residency) -> int:
        """Return the rows of a block for which a GPU has scratch."""
        rows, row_bytes = self.block_rows(problem, gpu=True), self._device_row_bytes(problem, sizes)
        if _is_resident(problem) and row_bytes:
            return min(rows, max(MIN_RESIDENT_ROWS, RESIDENT_SCRATCH_BYTES // row_bytes) * (self.split_heads or 1))
        return rows

    def _device_row_bytes(self, problem: Problem, sizes: Residency) -> int:
        widths, itemsize = self.device_widths(problem.named), problem.rows.itemsize
        is_widened = _written_dtype(problem, sizes) != problem.rows.dtype
        return sum(widths) * itemsize + is_widened * sum(widths[-1:]) * (problem.compute_itemsize - itemsize)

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
        similar = "double.cu" if dtype == "float64" else "hopper.cu" if has_tensor_cores else "fma.cuh"
        products = f", and products of {dtype} by cuBLAS" if self.matrices else ""
        # Hidden activations are written and read twice.
        elements = self.in_width(problem.named) + 4 * sum(self.device_widths(problem.named)[1:-1])
        pair_bytes = elements * problem.rows.itemsize / (self.split_heads or 1) + problem.result.row_bytes
        return GpuCode(self.kind, f"step.cu{products}", similar, 128, pair_bytes=pair_bytes)

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        self.load(problem, sizes, gpu=True)
        return cuda.DeviceLayer(self, problem, sizes, slots_of)

    def load(self, problem: Problem, sizes: Residency, *, gpu: bool) -> None:
        if gpu:
            self_test.require_sound(self, problem.rows.dtype, _written_dtype(problem, sizes))

    @np.errstate(all="ignore")  # NaN and infinities follow the formula
    def compute(self, rows: Block, whole: Mapping[str, Any], state: State, scratch: Scratch) -> None:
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
        rows, whole = sample.rows(inputs["x"].shape[2]), [one.name for one in self.inputs if one.along == WHOLE]
        weights = {name: read_tokens(inputs[name], 0, 0, np.arange(inputs[name].shape[2])) for name in whole}
        residual = _read_rows(inputs["residual"], rows) if "residual" in self.given else 0.0
        values, allowed = self.expected(_read_rows(inputs["x"], rows), residual, rows, weights, sample.arithmetic)
        shape = values.shape
        if self.join_heads and not self.split_heads:  # a file of three axes is opened as (heads, tokens, dim)
            shape = 1, len(values), *shape[2:]
        return {"out": Expected(rows, values.reshape(shape), allowed.reshape(shape[:3]))}

    def expected(
        self, x: np.ndarray, residual: Any, tokens: np.ndarray, weights: Mapping[str, Any], arithmetic: str
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the results of ``x``, (batch, heads, tokens, dim) in float64, and the allowed error of each row."""
        unit = unit_roundoff("float64" if arithmetic == "float64" else "float32")
        # Products of 16 bits have operands and results of 16 bits. Twice the bound covers sums of few such errors.
        ratio = 2 * unit_roundoff(arithmetic) / unit if self.matrices and unit_roundoff(arithmetic) > unit else 0

        def rounding(stored: Any) -> Any:
            return ratio and ratio * (np.abs(stored) + float(ml_dtypes.finfo(arithmetic).tiny))

        values, errors = (
            array.reshape(len(x), len(tokens), self.mixed_heads or x.shape[1], -1).swapaxes(1, 2)
            for array in self.exact(x.swapaxes(1, 2), tokens, weights, rounding)
        )
        values = values + residual
        errors = np.nan_to_num(errors + rounding(residual) + 2 * np.abs(values), posinf=0)
        return values, np.hypot.reduce(unit * errors, axis=3)


def _is_resident(problem: Problem) -> bool:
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
            raise ArgumentError(name, f"shape {stored_shape(source)}", "elements", "Pass arrays without empty axes.")


def check_rows(name: str, source: TokenSource, shape: tuple[int, ...], layout: Layout) -> None:
    """Raise ArgumentError unless ``source`` has this logical ``shape``, but for batch and heads that are broadcast."""
    batch, heads, tokens, dim = shape
    if source.shape[0] not in (1, batch) or source.shape[1] not in (1, heads) or source.shape[2:] != (tokens, dim):
        expected = f"{layout.order((batch, heads, tokens, dim))}, which is {layout.axes}"
        remedy = "Only batch and heads are broadcast. Check the layout, too."
        raise ArgumentError(name, f"shape {stored_shape(source)}", expected, remedy)
