"""Compare chosen rows of the outputs of any operation with its reference, wherever inputs and outputs are."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from ..calls.arguments import compute_dtype
from ..engine import Inputs
from ..engine.progress import ShareBar
from ..operations.attention.reference.rows import ExpectedAttention, TokenBlocks, sample_rows
from ..planner import Group
from ..planner.kernel import NUMBA
from ..planner.protocols import Compiled, Fusing, Reshaping, Verified
from ..planner.reduction import Reduction
from ..planner.sample import Expected, Sample
from ..scoring.attention import Attention
from ..scoring.ranges import Range
from ..storage import DiskArray
from .attention_rows import compare_rows
from .outputs_report import OutputsReport, output_errors
from .sources import exact_sources, read_exactly

# Returns the ascending rows to check of so many tokens.
RowChoice = Callable[[int], np.ndarray]
_BY_PRECISION = ("bfloat16", "float16", "float32", "float64")


def sampled(count: int | None, seed: int) -> RowChoice:
    """Return the choice of ``count`` random rows, or with None of all."""
    return np.arange if count is None else partial(sample_rows, count=count, seed=seed)


@dataclass(frozen=True, slots=True)
class Computation:
    """A ``reduction`` of the caller's promoted ``inputs``, which ``device`` has computed, perhaps ``by_numba``."""

    reduction: Reduction
    inputs: Inputs
    attention: Attention
    device: str
    by_numba: bool = False

    @property
    def dtype(self) -> np.dtype:
        """The type of the inputs."""
        return self.inputs[self.reduction.inputs[0].name].dtype

    @property
    def arithmetic(self) -> str:
        """The narrowest type in which the device has multiplied."""
        return tolerance_dtype(np.dtype(np.float64), self.dtype, self.device)

    def expected(self, outputs: Inputs, rows: RowChoice, progress: bool = False) -> dict[str, Expected]:
        """Return the reference of the reduction. It avoids the Numba loops if these are under test."""
        compiled = Compiled.of(self.reduction)
        reduction = compiled.with_numba() if self.by_numba and NUMBA in compiled.cpu_kernels else self.reduction
        with closing(ShareBar("verify", progress)) as bar:
            sources = exact_sources(self.inputs), exact_sources(outputs)
            expected = reduction.reference(Sample(*sources, self.attention, rows, self.arithmetic, bar.reach))
            bar.reach(1)
        return expected

    def check(
        self, outputs: Inputs, rows: RowChoice, *, seed: int | None = None, tolerance: float | None = None,
        progress: bool = False, arrays: Mapping[str, DiskArray] | None = None,
        only: Mapping[str, Callable[..., Any]] | None = None,
    ) -> Any:  # fmt: skip
        """Return the errors of ``outputs``: an OutputsReport, or the ErrorReport of a reference that has its bounds.

        ``arrays`` are those of a file. ``seed`` is only reported. ``only`` names the outputs to report, and tells for
        each which of some rows count, (batch, heads, R).
        """
        errors = []
        for name, expected in self.expected(outputs, rows, progress).items():
            if only is not None and name not in only:
                continue
            got, dtype = _read(outputs, arrays, name, expected.rows), outputs[name].dtype
            if isinstance(expected, ExpectedAttention):
                lse = _read(outputs, arrays, "lse", expected.rows)[..., 0] if "lse" in outputs.named else None
                precision = tolerance_dtype(dtype, self.dtype, self.device)
                return compare_rows(
                    got, lse, expected.exact, precision, seed=seed, tolerance=tolerance,
                    has_float16_weights=self.arithmetic == "float16",
                )  # fmt: skip
            # A file of three axes is opened as (heads, tokens, dim), also if it has a batch instead.
            values, allowed = expected.values.reshape(got.shape), expected.allowed.reshape(got.shape[:3])
            may_be_nan = None if expected.may_be_nan is None else expected.may_be_nan.reshape(got.shape)
            counted = None if only is None else only[name](expected.rows)
            shaped = Expected(expected.rows, values, allowed, may_be_nan=may_be_nan)
            errors.append(output_errors(name, got, dtype, shaped, tolerance, self.arithmetic, counted))
        return OutputsReport(str(self.reduction), tuple(errors))

    def output_shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the logical shape of each array of an output file."""
        reduction, inputs, shapes = self.reduction, self.inputs, self._row_shapes(self.reduction)
        for field in Fusing.of(reduction).column_outputs(inputs, self.dtype.name):
            shapes[field.name] = *inputs[reduction.labelled_like(field.name)[0]].shape[:3], field.width or 1
        for one in filter(lambda one: one.copied, reduction.inputs):
            shapes[one.name] = self._row_shapes(one.made_by)[one.name] if one.made_by else inputs[one.name].shape
        return shapes

    def _row_shapes(self, reduction: Reduction) -> dict[str, tuple[int, ...]]:
        batch, heads, tokens, _ = self.inputs[reduction.inputs[0].name].shape
        heads = Reshaping.of(reduction).mixed_heads or Verified.of(reduction).output_heads(self.inputs) or heads
        fields = reduction.outputs(self.inputs, self.dtype.name, compute_dtype(self.dtype), in_file=True)
        return {field.name: (batch, heads, reduction.row_count(tokens), field.width or 1) for field in fields}


def tolerance_dtype(output: np.dtype, inputs: np.dtype, device: str) -> str:
    """Return the dtype whose tolerance applies: an output is no more exact than the arithmetic that computed it.

    On any ``device`` but a CPU, weights have 16 bits if the inputs have.
    """
    return coarsest(output.name, compute_dtype(inputs), compute_dtype(inputs) if device == "cpu" else inputs.name)


def coarsest(*dtypes: str) -> str:
    """Return the float type with the fewest digits."""
    return min(dtypes, key=_BY_PRECISION.index)


def _read(outputs: Inputs, arrays: Mapping[str, DiskArray] | None, name: str, rows: np.ndarray) -> np.ndarray:
    if arrays and name in arrays and (array := arrays[name]).stored.chunks is not None:
        key = tuple(rows if axis == "n" else slice(None) for axis in array.layout.name)
        return array.layout.logical(array[key]).astype(np.float64)  # one selection reads each chunk once
    return rows_of(outputs[name], rows)


def rows_of(source: TokenBlocks, rows: np.ndarray, group: Group | None = None) -> np.ndarray:
    """Return the chosen tokens, (B, H, R, dim) in float64; of the heads of ``group``, if there is one."""
    batch, heads = (group.batch, group.query_heads) if group else (Range(0, n) for n in source.shape[:2])
    found = np.empty((len(batch), len(heads), len(rows), source.shape[3]))
    for i, row in enumerate(rows.tolist()):
        read_exactly(source, batch, heads, Range(row, row + 1), found[:, :, i : i + 1])
    return found
