"""Multiplies one matrix, in one float type, by any number of vectors. The search and the plans are made once."""

from __future__ import annotations

import time
import weakref
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ...calls.arguments import resolve_budget
from ...calls.prepare import plan_pass
from ...calls.request import Job, Pass
from ...calls.run import execute
from ...calls.skipping import skipping, with_verdict
from ...engine import make_ready
from ...scoring.ranges import Range
from ...scoring.scores.score import table_bytes
from ...skipping.inputs.scratch import closing_files_on_error
from ...skipping.verdict import NORMALIZER, Relevance, Verdict
from ...storage import ArraySink, Layout, Output, TokenSource, copy_elements
from ...storage.base.dtypes import block_rows
from ...system.caches import clear_plan_caches
from ...system.devices import Gpu
from ...system.errors import BudgetError
from ...system.lazy_loading import LazyModule
from ...system.trace import recorded
from .reduction import KernelProduct

if TYPE_CHECKING:
    from . import cuda_multiplier
else:
    cuda_multiplier = LazyModule(".cuda_multiplier", __package__)

# The search is made if it pays within this many products. Iterative solvers need dozens or hundreds.
EXPECTED_PRODUCTS = 30
# More columns are multiplied in slices. Computing the scores again for each slice then costs little.
MAX_COLUMNS = 128


class _Columns(TokenSource):
    """The ``array`` (M, C) of the current product, as the values of attention. Its rows are read in ``order``."""

    def __init__(self, shape: tuple[int, int], dtype: np.dtype) -> None:
        self.shape = (1, 1, *shape)
        self.dtype = dtype
        self.layout = Layout("nd")
        self.cell = 1, 1, 1, shape[1]
        self.description = "v, in memory, copied block by block"
        self.identity = {"shape": list(shape), "dtype": dtype.name}
        self.array: np.ndarray | None = None
        self.order: np.ndarray | None = None
        # Gathering a row takes its elements and its index, each of at most 8 bytes.
        self._row_bytes = 8 * (shape[1] + 1)
        self._block_rows = min(shape[0], block_rows(self._row_bytes))

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return self._block_rows * self._row_bytes

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        assert self.array is not None
        for some in tokens.split(self._block_rows):
            rows = some.slice if self.order is None else self.order[some.slice]
            copy_elements(out[0, 0, some.within(tokens)], self.array[rows])


class _Planned(NamedTuple):
    """The ``job`` of a number of columns, and the source through which it reads them."""

    job: Job
    columns: _Columns


class Multiplier:
    """Keeps the search of the points of a ``checked`` pass, and a plan for each number of columns that occurs.

    The pass has the inputs q and k. The search is made if there is a ``relevance``, and if it pays within this many
    ``products``. Only one thread at a time may multiply. Raises BudgetError or DeviceError.
    """

    def __init__(
        self, checked: Pass, relevance: Relevance | None = NORMALIZER, products: int = EXPECTED_PRODUCTS
    ) -> None:
        dtype = checked.rows.dtype
        # Plans need only the kind and the type of the result. Each product has an array of its own.
        reduction = KernelProduct(relevance=relevance or NORMALIZER)
        request = replace(checked.request, reduction=reduction, out=np.empty((0, 1), dtype), dtype=None)
        expected_runs = max(request.state.expected_runs, products)
        self._checked = replace(checked, request=request.with_state(expected_runs=expected_runs))
        self._planned: dict[int, _Planned] = {}
        self._max_columns = MAX_COLUMNS
        self._on_gpus: dict[int | None, cuda_multiplier.DeviceMultiplier] = {}
        self._table_bytes = table_bytes(checked.attention.score, dtype.name)
        if self._table_bytes:
            weakref.finalize(self, clear_plan_caches)  # they would keep the tables after the matrix is gone

        self._verdict: Verdict | None = None
        self.gpus = checked.gpus
        if relevance is not None:
            self._search()

    def _search(self) -> None:
        # The search reads values, but its result does not depend on them.
        job, columns = self._plan_all_pairs(1)
        columns.array = np.broadcast_to(np.ones((), columns.dtype), columns.shape[2:])
        with skipping(job) as decided:
            self._verdict = decided.plan.problem.skipping
        self._planned[1] = self._plan(1)
        self._verdict = self._planned[1].job.plan.problem.skipping  # without a sorted copy of those values
        self.gpus = self._planned[1].job.gpus

    @property
    def verdict(self) -> Verdict | None:
        """What the search has found, if the products leave out entries."""
        return self._verdict

    @property
    def held_bytes(self) -> int:
        """The host memory that it keeps between products."""
        return 0 if self._verdict is None else self._verdict.held_bytes

    def multiply(self, v: np.ndarray) -> np.ndarray:
        """Return the product (N, C) with the columns ``v`` (M, C)."""
        rows = self._checked.rows
        product = np.empty((rows.shape[2], v.shape[1]), rows.dtype)
        began = time.monotonic()
        start = 0
        with recorded(self._checked.request.options.trace), closing_files_on_error():
            while start < v.shape[1]:
                job, columns = self._widest_plan(v.shape[1] - start)
                some = slice(start, start + columns.shape[3])
                columns.array = v[:, some]
                job.began = began  # each product is a call of its own, with its own delay of the progress bar
                try:
                    execute(job, ArraySink({"out": product[None, None, :, some]}))
                finally:
                    columns.array = None
                start = some.stop
        return product

    def multiply_on_gpu(self, v: Any, gpu: Gpu, budget_share: float) -> Any | None:
        """Like ``multiply``, for an array on the current ``gpu``; None if that needs the executor. Raises DeviceError.

        What stays on the GPU may take a ``budget_share`` of its budget.
        """
        import cupy

        multiplier, slices = self._slices_on_gpu(v.shape[1], gpu, budget_share)
        product = cupy.empty((self._checked.rows.shape[2], v.shape[1]), v.dtype)
        for some in slices:
            if not multiplier.multiply(v[:, some.slice], product[:, some.slice]):
                return None
        return product

    def prepare_capture(self, columns: int, dtype: np.dtype, gpu: Gpu, budget_share: float) -> None:
        """Call this before ``multiply_on_gpu`` in a capture. Raises DeviceError if it would upload or wait."""
        multiplier, slices = self._slices_on_gpu(columns, gpu, budget_share)
        for count in set(map(len, slices)):
            multiplier.prepare_capture(count, dtype)

    def _slices_on_gpu(
        self, columns: int, gpu: Gpu, budget_share: float
    ) -> tuple[cuda_multiplier.DeviceMultiplier, list[Range]]:
        """Return the multiplier of ``gpu``, and the slices in which it takes so many ``columns``."""
        if gpu.index not in self._on_gpus:
            self._on_gpus[gpu.index] = self._device_multiplier(gpu, budget_share)
        multiplier = self._on_gpus[gpu.index]
        return multiplier, list(Range(0, columns).split(min(multiplier.max_columns, MAX_COLUMNS)))

    def leave_gpus(self) -> None:
        """Free what ``multiply_on_gpu`` keeps on a GPU."""
        for multiplier in self._on_gpus.values():
            multiplier.release()

    def _device_multiplier(self, gpu: Gpu, budget_share: float) -> cuda_multiplier.DeviceMultiplier:
        checked = self._checked
        request = checked.request
        verdict = self._verdict
        order = None if verdict is None else verdict.order
        if verdict is not None:
            checked = replace(checked, attention=verdict.applied_to(checked.attention))
        if order is not None:
            checked = replace(checked, inputs=order.inputs)
        budget = resolve_budget(request.memory, request.options, None, (gpu,))
        device_bytes = int(budget.memory_bytes * budget_share)
        held_bytes = request.state.earlier_bytes + self.held_bytes + self._table_bytes
        host_bytes = (budget.host_bytes or budget.memory_bytes) - held_bytes
        return cuda_multiplier.DeviceMultiplier(checked, order, gpu, device_bytes=device_bytes, host_bytes=host_bytes)

    def _widest_plan(self, count: int) -> _Planned:
        """Return the plan of ``count`` columns, or of fewer if these do not fit the budget. One column does."""
        count = min(count, self._max_columns)
        if count not in self._planned:
            try:
                self._planned[count] = self._plan(count)
            except BudgetError:
                self._max_columns = count // 2
                return self._widest_plan(count)
        return self._planned[count]

    def _plan(self, count: int) -> _Planned:
        job, columns = self._plan_all_pairs(count)
        verdict = self._verdict
        if verdict is not None and verdict.order is not None:
            columns.order = verdict.order.keys[0, 0]
            order = replace(verdict.order, inputs=verdict.order.inputs.updated(v=columns))
            verdict = replace(verdict, order=order)
        if verdict is not None:
            job = with_verdict(job, verdict)
            clear_plan_caches()  # they would keep the sorted points after the matrix is gone
        make_ready(job.plan)
        return _Planned(job, columns)

    def _plan_all_pairs(self, count: int) -> _Planned:
        checked = self._checked
        dtype = checked.rows.dtype
        columns = _Columns((checked.inputs.k.shape[2], count), dtype)
        output = Output("out", (1, 1, checked.rows.shape[2], count), dtype, Layout("nd"))
        job = plan_pass(replace(checked, inputs=checked.inputs.updated(v=columns), outputs=[output]))
        return _Planned(job, columns)
