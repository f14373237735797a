"""Compare chosen rows of the outputs of any operation with its reference, wherever inputs and outputs are."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any

import numpy as np

from ...calls.arguments import compute_dtype
from ...calls.prepare import Job
from ...durable.saved import SavedRows
from ...engine import Inputs
from ...engine.missing_rows import filled_queries
from ...engine.progress import ShareBar
from ...operations.attention.reference.rows import sample_rows
from ...operations.attention.reference.without_bounds import expected_without_bounds
from ...operations.exact import spans_of
from ...planner import Group
from ...planner.kernel import NUMBA
from ...planner.protocols import Compiled, Fusing, Reshaping, Verified
from ...planner.reduction import Reduction
from ...planner.sample import Expected, HeadChoice, Sample
from ...scoring.attention import Attention
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...storage import DiskArray, TokenSource
from ...storage.base.dtypes import SUPPORTED
from ...storage.grids.patches import Patches
from ...storage.reading.contiguous import ContiguousSource
from ...storage.sources.converted import RepeatedHeads
from ...system.blas import without_blas_threads
from ..reading.gaps import Gaps
from ..reading.sources import exact_sources, read_exactly
from ..reports.coverage import out_of
from ..reports.outputs_report import OutputsReport, output_errors
from ..reports.tolerance import tolerance_error
from .missing_rows import expected_with_gaps

# Takes the number of tokens, and returns the rows to check in ascending order.
RowChoice = Callable[[int], np.ndarray]
# The consecutive rows to recompute, by the input along whose tokens they lie.
Runs = Mapping[str, Range]
# Takes R rows, and returns which of them count in each batch entry and head. It broadcasts to (batch, heads, R).
RowFilter = Callable[[np.ndarray], Any]
# The inputs and outputs of a file by name, each with a row for each token.
StoredArrays = Mapping[str, DiskArray | Patches]
_BY_PRECISION = ("bfloat16", "float16", "float32", "float64")


def sampled(count: int | None, seed: int) -> RowChoice:
    """Return the choice of ``count`` random rows, or with None of all."""
    return np.arange if count is None else partial(sample_rows, count=count, seed=seed)


def with_rows(rows: RowChoice, further: np.ndarray) -> RowChoice:
    """Return the choice of ``rows`` and of ``further`` ones, as far as an output has these."""
    return lambda tokens: np.union1d(rows(tokens), further[further < tokens])


def every_row(rows: np.ndarray) -> np.bool_:
    """The ``RowFilter`` by which all rows count."""
    return np.True_


@dataclass(frozen=True, slots=True)
class Computation:
    """The call under test: a ``reduction`` of the caller's ``inputs``, which are promoted to their common type.

    ``device`` computed it. ``by_numba`` says whether it used the Numba kernel. With a ``choice``, checks see only these
    heads, and number them from 0.
    """

    reduction: Reduction
    inputs: Inputs
    attention: Attention
    device: str
    by_numba: bool = False
    choice: HeadChoice | None = None

    @property
    def dtype(self) -> np.dtype:
        """The type of the inputs."""
        return self.inputs[self.reduction.inputs[0].name].dtype

    @property
    def arithmetic(self) -> str:
        """The narrowest type in which the device has multiplied."""
        return tolerance_dtype(np.dtype(np.float64), self.dtype, self.device)

    @property
    def is_softmax(self) -> bool:
        """Whether it is attention or its statistics, whose bounds follow the scores of each row."""
        return self.reduction.kind in ("attention", "attention.statistics")

    @property
    def has_distances(self) -> bool:
        """Whether the score is one of distances, for which attention gives NaN in a row without weight."""
        return isinstance(self.attention.score, Distance)

    @property
    def has_values_first(self) -> bool:
        """Whether a right result can pass without error bounds: attention, its statistics, or a log-sum-exp."""
        return self.is_softmax or self.reduction.kind == "attention.log_sum_exp"

    def expected(self, outputs: Inputs, rows: RowChoice, progress: bool | None = False) -> dict[str, Expected]:
        """Return the reference of the reduction. It avoids the Numba loops if these are under test."""
        compiled = Compiled.of(self.reduction)
        reduction = self.reduction
        if self.by_numba and NUMBA in compiled.cpu_kernels:
            reduction = compiled.with_numba()
        with self._sample(outputs, rows, progress) as sample:
            expected = reduction.reference(sample)
        return self._with_gaps(expected, outputs)

    def expected_without_bounds(
        self, outputs: Inputs, rows: RowChoice, progress: bool | None = False
    ) -> dict[str, Expected] | None:
        """Return a reference that takes less time than ``expected`` and allows less, or None if there is none."""
        if not self.has_values_first:
            return None
        with self._sample(outputs, rows, progress) as sample:
            expected = expected_without_bounds(sample, loops=not self.by_numba)
        return None if expected is None else self._with_gaps(expected, outputs)

    @contextmanager
    def _sample(self, outputs: Inputs, rows: RowChoice, progress: bool | None) -> Iterator[Sample]:
        """Yield what a reference needs, and show its progress."""
        with closing(ShareBar("verify", progress)) as bar, without_blas_threads():
            inputs = exact_sources(self.inputs)
            on_gpu = self.device != "cpu"
            yield Sample(
                inputs, exact_sources(outputs), self.attention, rows, self.arithmetic, bar.reach, on_gpu, self.choice
            )
            bar.reach(1)

    def _with_gaps(self, expected: dict[str, Expected], outputs: Inputs) -> dict[str, Expected]:
        """Return ``expected``, in which the rows of missing cells must be missing."""
        queries = filled_queries(self.inputs)
        if queries is not None:
            gaps = Gaps(queries)
            for name, of_output in expected.items():
                is_missing = gaps.at(of_output.rows)
                if is_missing.any():
                    expected[name] = expected_with_gaps(of_output, is_missing, outputs[name].dtype)
        return expected

    def output_rows(self, outputs: Inputs, arrays: StoredArrays | None, name: str, rows: np.ndarray) -> np.ndarray:
        """Return ``rows`` of the checked heads of the output ``name``, (B, H, R, dim) in float64."""
        if self.choice is None:
            return read_output_rows(outputs, arrays, name, rows)
        source = outputs[name]
        by_head = [rows_of(source, rows, one_head(source, number)) for number in self.head_numbers(source)]
        return np.reshape(by_head, (*self.choice.shape(self._heads_per_entry(source)), len(rows), source.shape[3]))

    def head_numbers(self, output: TokenSource) -> Sequence[int]:
        """Return the checked heads of an ``output``, numbered through all batch entries."""
        if self.choice is None:
            return range(output.shape[0] * output.shape[1])
        head_count = self._heads_per_entry(output)
        return [batch * head_count + head for batch, head in product(self.choice.batch, self.choice.heads(head_count))]

    def _heads_per_entry(self, output: TokenSource) -> int:
        # A file of three axes is opened as (heads, tokens, dim), even if it has a batch instead.
        return output.shape[0] * output.shape[1] // self.inputs.q.shape[0]

    def row_input(self, output: str) -> str:
        """Return the input whose tokens are the rows of ``output``. Values count as keys."""
        name, _ = self.reduction.labelled_like(output)
        return "k" if name == "v" else name

    def rows_of_runs(self, runs: Runs, tokens: int) -> np.ndarray:
        """With ``runs``, a ``RowChoice``. If queries and keys are equally many, each gets the rows of both."""
        fitting = [run for name, run in runs.items() if self.inputs[name].shape[2] == tokens]
        return np.unique(np.concatenate([np.arange(run.start, run.stop) for run in fitting]))

    def output_shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the logical shape of each array of an output file: results of rows and columns, and copied inputs."""
        reduction = self.reduction
        shapes = self._row_shapes(reduction)
        for field in Fusing.of(reduction).column_outputs(self.inputs, self.dtype.name):
            rows_from, _ = reduction.labelled_like(field.name)
            shapes[field.name] = (*self.inputs[rows_from].shape[:3], field.width or 1)
        for declared in reduction.inputs:
            if not declared.copied:
                continue
            if declared.made_by:
                shapes[declared.name] = self._row_shapes(declared.made_by)[declared.name]
            else:
                shapes[declared.name] = self.inputs[declared.name].shape
        return shapes

    def _row_shapes(self, reduction: Reduction) -> dict[str, tuple[int, ...]]:
        """Return the logical shapes of the outputs that ``reduction`` computes for its rows."""
        batch, input_heads, tokens, _ = self.inputs[reduction.inputs[0].name].shape
        heads = Reshaping.of(reduction).mixed_heads or Verified.of(reduction).output_heads(self.inputs) or input_heads
        fields = reduction.outputs(self.inputs, self.dtype.name, compute_dtype(self.dtype), in_file=True)
        return {field.name: (batch, heads, reduction.row_count(tokens), field.width or 1) for field in fields}


def computation_of(job: Job) -> Computation:
    """Return the computation of the call whose last pass is ``job``, with the inputs as the caller gave them."""
    reduction = job.request.reduction
    from_earlier_passes = {declared.name: None for declared in reduction.inputs if declared.made_by}
    given = job.inputs.updated(**from_earlier_passes).named
    sources = {name: source.original if isinstance(source, RepeatedHeads) else source for name, source in given.items()}
    return Computation(reduction, Inputs(**sources), job.plan.problem.definition, "cpu")


def check_outputs(
    computation: Computation, outputs: Inputs, rows: RowChoice, *, tolerance: float | None = None,
    progress: bool | None = False, arrays: StoredArrays | None = None, only: Mapping[str, RowFilter] | None = None,
) -> OutputsReport:  # fmt: skip
    """Compare the chosen ``rows`` of ``outputs`` with the reference of ``computation``; see ``compare_outputs``."""
    expected = computation.expected(outputs, rows, progress)
    return compare_outputs(computation, outputs, expected, tolerance=tolerance, arrays=arrays, only=only)


def compare_outputs(
    computation: Computation, outputs: Inputs, reference: Mapping[str, Expected], *, tolerance: float | None,
    arrays: StoredArrays | None, only: Mapping[str, RowFilter] | None = None,
) -> OutputsReport:  # fmt: skip
    """Compare ``outputs`` with the rows of their ``reference``.

    ``arrays`` are the same outputs as arrays of a file, if they are in one. ``only`` limits the report to the outputs
    that it names, and to the rows that pass their filters. Raises ArgumentError if ``tolerance`` is NaN or negative.
    """
    if tolerance is not None and not tolerance >= 0:
        raise tolerance_error(tolerance)
    errors = []
    for name, expected in reference.items():
        if only is not None and name not in only:
            continue
        got = computation.output_rows(outputs, arrays, name, expected.rows)
        # A file of three axes is opened as (heads, tokens, dim), also if it has a batch instead.
        reshaped = expected.reshaped(got.shape)
        counted = None if only is None else only[name](expected.rows)
        dtype = outputs[name].dtype
        of_rows = output_errors(name, got, dtype, reshaped, tolerance, computation.arithmetic, counted)
        errors.append(out_of(of_rows, row_count(outputs[name])))
    return OutputsReport(str(computation.reduction), tuple(errors))


def row_count(source: TokenSource) -> int:
    """Return the number of rows in all batch entries and heads."""
    return math.prod(source.shape[:3])


def tolerance_dtype(output: np.dtype, inputs: np.dtype, device: str) -> str:
    """Return the dtype whose tolerance applies: an output is no more exact than the arithmetic that computed it.

    On any ``device`` but a CPU, weights have 16 bits if the inputs have.
    """
    sums = compute_dtype(inputs)
    weights = sums if device == "cpu" else inputs.name
    return coarsest(output.name, sums, weights)


def coarsest(*dtypes: str) -> str:
    """Return the float type with the fewest digits."""
    return min(dtypes, key=_BY_PRECISION.index)


def one_head(source: TokenSource, number: int) -> Group:
    """Return the head of ``source`` that has this ``number`` among those of all batch entries."""
    batch, head = divmod(number, source.shape[1])
    heads = Range(head, head + 1)
    return Group(Range(batch, batch + 1), heads, heads)


def read_output_rows(
    outputs: Inputs, arrays: StoredArrays | None, name: str, rows: np.ndarray, group: Group | None = None
) -> np.ndarray:
    """Return ``rows`` of the output ``name``, as ``rows_of`` does."""
    array = arrays.get(name) if arrays else None
    if isinstance(array, DiskArray) and array.stored.chunks is not None:
        indices: dict[str, Any] = {"n": rows}
        if group:
            indices |= {"b": group.batch.slice, "h": group.query_heads.slice}
        key = tuple(indices.get(axis, slice(None)) for axis in array.layout.name)
        return array.layout.logical(array[key]).astype(np.float64)  # one selection reads each chunk once
    return rows_of(outputs[name], rows, group)


def rows_of(source: TokenSource | SavedRows, rows: np.ndarray, group: Group | None = None) -> np.ndarray:
    """Return ``rows`` of the heads of ``group``, or else of all heads, as (B, H, R, dim) in float64."""
    if group:
        batch, heads = group.batch, group.query_heads
    else:
        batch, heads = Range(0, source.shape[0]), Range(0, source.shape[1])
    # Converting each of many scattered reads would take longer than the read.
    dtype = source.dtype if isinstance(source, ContiguousSource) and source.dtype in SUPPORTED.values() else np.float64
    values = np.empty((len(batch), len(heads), len(rows), source.shape[3]), dtype)
    done = 0
    for span, places in spans_of(rows, source, len(batch) * len(heads)):
        if isinstance(places, slice):
            count = len(span)
            read_exactly(source, batch, heads, span, values[:, :, done : done + count])
        else:
            count = len(places)
            block = np.empty((len(batch), len(heads), len(span), source.shape[3]), dtype)
            read_exactly(source, batch, heads, span, block)
            values[:, :, done : done + count] = block[:, :, places]
        done += count
    with np.errstate(invalid="ignore"):  # signaling NaN
        return values.astype(np.float64, copy=False)
