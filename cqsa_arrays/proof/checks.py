"""Compare chosen rows of the outputs of any operation with its reference, wherever inputs and outputs are."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from ..calls.arguments import compute_dtype
from ..engine import Inputs
from ..engine.progress import ShareBar
from ..operations.backward.column_sums import ColumnSums
from ..planner import Group
from ..planner.reduction import Fusing, Reduction, Reshaping, Sample
from ..scoring.attention import Attention
from ..scoring.ranges import Range
from ..storage import DiskArray
from ..system.errors import ArgumentError
from .comparison import ErrorReport, compare_rows
from .exact_rows import ReferenceRows
from .outputs_report import OutputsReport, output_errors
from .reference import TokenBlocks, reference_rows, sample_rows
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

    def check(
        self, outputs: Inputs, rows: RowChoice, *, seed: int | None = None, tolerance: float | None = None,
        progress: bool = False, arrays: Mapping[str, DiskArray] | None = None,
    ) -> ErrorReport | OutputsReport:  # fmt: skip
        """Return the errors of ``outputs``. ``arrays`` are those of a file. ``seed`` is only reported."""
        if self.reduction.kind not in ("attention", "attention.statistics"):
            return self.check_outputs(outputs, rows, tolerance=tolerance, progress=progress, arrays=arrays)
        lse = outputs.named.get("lse")
        arithmetic = compute_dtype(self.dtype if lse is None else lse.dtype)  # which a formula may have made float64
        reference = self.attention_rows(rows(self.inputs.q.shape[2]), arithmetic, progress)
        got = {name: _read(outputs, arrays, name, reference.rows) for name in outputs.named}
        dtype = tolerance_dtype(outputs["out"].dtype, self.dtype, self.device)
        got_lse = None if lse is None else got["lse"][..., 0]
        return compare_rows(got["out"], got_lse, reference, dtype, seed=seed, tolerance=tolerance)

    def attention_rows(self, rows: np.ndarray, arithmetic: str, progress: bool = False) -> ReferenceRows:
        """Return the reference of attention. NumPy computes it if the Numba loops are under test."""
        inputs = self.inputs
        return reference_rows(
            inputs.q, inputs.k, inputs.v, rows, attention=self.attention, bias=inputs.bias, masks=inputs.masks,
            arithmetic=arithmetic, progress=progress, loops=not self.by_numba,
        )  # fmt: skip

    def check_outputs(
        self, outputs: Inputs, rows: RowChoice, *, tolerance: float | None = None, progress: bool = False,
        arrays: Mapping[str, DiskArray] | None = None, only: Mapping[str, Callable[..., Any]] | None = None,
    ) -> OutputsReport:  # fmt: skip
        """Return the errors of an operation other than attention.

        ``only`` names the outputs to report. For each it tells which of some rows count, (batch, heads, R).
        """
        errors = []
        with closing(ShareBar("verify", progress)) as bar:
            sources = exact_sources(self.inputs), exact_sources(outputs)
            sample = Sample(*sources, self.attention, rows, self.arithmetic, bar.reach)
            for name, expected in self.reduction.reference(sample).items():
                if only is not None and name not in only:
                    continue
                got = _read(outputs, arrays, name, expected.rows)
                # A file of three axes is opened as (heads, tokens, dim), also if it has a batch instead.
                expected = replace(
                    expected, values=expected.values.reshape(got.shape), allowed=expected.allowed.reshape(got.shape[:3])
                )
                counted = None if only is None else only[name](expected.rows)
                dtype = outputs[name].dtype
                errors.append(output_errors(name, got, dtype, expected, tolerance, self.arithmetic, counted))
            bar.reach(1)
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
        heads = self.inputs.q.shape[1] if isinstance(reduction, ColumnSums) else heads
        heads = Reshaping.of(reduction).mixed_heads or heads
        fields = reduction.outputs(self.inputs, self.dtype.name, compute_dtype(self.dtype), in_file=True)
        return {field.name: (batch, heads, reduction.row_count(tokens), field.width or 1) for field in fields}


def require_shape(label: str, shape: tuple[int, ...], expected: tuple[int, ...]) -> None:
    """Raise ArgumentError unless an array of an output file has the ``expected`` logical shape."""
    if shape != expected and not (expected[1] == 1 and shape == (1, expected[0], *expected[2:])):
        found = f"{label} of logical shape {shape}"
        raise ArgumentError("path", found, f"{expected}, as its inputs give", "It has changed: compute it again.")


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
