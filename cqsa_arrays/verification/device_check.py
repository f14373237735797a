"""``cqsa doctor --check``: every kernel family on the GPU and on the CPU, compared with float64."""

from __future__ import annotations

import json
import logging
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from ..calls.options import Options
from ..calls.outputs.destinations import stored_results
from ..calls.request import Request, describe_arguments
from ..calls.resumable.share import resumed
from ..calls.run import plan_call, run_call, work_on
from ..diagnostics.doctor import MachineReport, examine
from ..durable import Share, Stop
from ..kernels.cuda.failures import REPORT, KernelFailure, failures_on, retry_advice
from ..masks import lengths
from ..operations import Case, collect
from ..scoring.scores.score import Distance
from ..storage import as_numpy, is_on_gpu
from ..system.devices import Gpu, usable_gpus
from ..system.errors import BudgetError, CqsaError, DeviceMemoryError, JobStopped
from ..system.gpu_health import NO_CUPY, cupy_obstacle
from ..system.gpu_scope import gpu_scope, synchronize
from ..system.lazy_loading import LazyModule
from .comparison import compare
from .reports.error_report import ErrorReport
from .reports.tolerance import HEADINGS, Report, Verdict
from .sampling.in_memory import verify_result
from .sliding_case import SLIDING_CASE, denoised

if TYPE_CHECKING:
    from ..operations.kernel_matrix import api as matrices
else:  # it imports SciPy, and every command imports this module
    matrices = LazyModule("..operations.kernel_matrix.api", __package__)

logger = logging.getLogger("cqsa_arrays")
# To measure a rate, the problem is doubled until it takes this long.
RATE_S = 0.05
# It stops growing before an input exceeds this size.
MAX_INPUT_BYTES = 128 << 20
# A GPU records the second of several like calls, and replays it from the third on.
LOOP_CALLS = 3
# The error that a kernel matrix's product or the sliding job may have, in units of the last place of its type.
MAX_ULPS = 50
_LEGEND = "Errors are relative Frobenius norms against float64; GPU-CPU is that of one device against the other."


def _padded_batch(q: Any, k: Any, v: Any) -> Request:
    """Make the two heads two batch entries of different lengths. Operations cannot import this mask."""
    keys = k.shape[2]
    arguments = describe_arguments(q=q.swapaxes(0, 1), k=k.swapaxes(0, 1), v=v.swapaxes(0, 1))
    return Request(arguments=arguments, mask=lengths([keys - 1, keys // 3]))


CASES: tuple[Case, ...] = (
    *collect("check", "CASES"),
    # With so many rows, a replay uploads their bounds from page-locked memory.
    Case("lengths", ("float16",), 64, _padded_batch, queries=2100, keys=40),
    SLIDING_CASE,
)


@dataclass(frozen=True, slots=True)
class Measurement:
    """One case on one device: its ``error`` against float64, operations per second, and why it failed, if it did."""

    device: str
    kernel: str = ""
    error: float | None = None
    allowed_error: float | None = None
    rate: float | None = None
    failure: str = ""


@dataclass(frozen=True, slots=True)
class CaseResult:
    """One case on the CPU and on a GPU, with the relative ``difference`` of their outputs."""

    case: str
    dtype: str
    cpu: Measurement
    gpu: Measurement | None = None
    difference: float | None = None

    @property
    def failures(self) -> list[str]:
        """A line for each device that failed."""
        failed = (run for run in (self.gpu, self.cpu) if run is not None and run.failure)
        return [f"{self.case}, {self.dtype}, on {run.device}: {run.failure}" for run in failed]

    def cells(self) -> dict[str, str]:
        """Return its row of the table, by heading; "" for what was not measured."""
        gpu = self.gpu or Measurement("")
        cpu = self.cpu
        errors = {"GPU error": gpu.error, "CPU error": cpu.error, "allowed": cpu.allowed_error}
        errors["GPU-CPU"] = self.difference
        rates = {"GPU GFLOP/s": gpu.rate, "CPU GFLOP/s": cpu.rate}
        return {
            "case": self.case,
            "dtype": self.dtype,
            "kernel": f"{gpu.device} {gpu.kernel.rpartition(' ')[2]}".strip(),
            **{name: "" if error is None else f"{error:.1e}" for name, error in errors.items()},
            **{name: "" if rate is None else f"{rate / 1e9:,.1f}" for name, rate in rates.items()},
            "result": "FAILED" if self.failures else "ok",
        }


@dataclass(frozen=True, slots=True)
class DeviceReport(Report):
    """The machine and all results. ``gpu_unusable``: CuPy is installed, but no GPU can compute.

    ``kernel_failures`` are those of this check, and of earlier calls on a machine like this one.
    """

    machine: MachineReport
    results: tuple[CaseResult, ...]
    gpu_unusable: bool
    kernel_failures: tuple[KernelFailure, ...] = ()

    @property
    def verdict(self) -> Verdict:
        """It has passed if every device that should compute did so within the allowed errors."""
        if self.gpu_unusable or self.kernel_failures:
            return "failed"
        return "failed" if any(result.failures for result in self.results) else "passed"

    def __str__(self) -> str:
        failures = [line for result in self.results for line in result.failures]
        good = sum(not result.failures for result in self.results)
        verdict = f"{HEADINGS[self.verdict]}: {good} of {len(self.results)} cases agree with float64."
        if self.kernel_failures:
            failures += [f"not used on {failure.machine}: {failure.cause}" for failure in self.kernel_failures]
            verdict += f" Some kernels have failed here. {REPORT} {retry_advice()}"
        if not any(result.gpu for result in self.results):
            verdict += " No GPU was checked; the top of this report says why."
        return "\n".join([str(self.machine), "", *self._table(), "", _LEGEND, *failures, verdict])

    def _table(self) -> list[str]:
        """Return the lines of the table, without the columns in which nothing was measured."""
        rows = [result.cells() for result in self.results]
        if not rows:
            return []
        headings = [heading for heading in rows[0] if any(row[heading] for row in rows)]
        columns = []
        for heading in headings:
            cells = [heading, *(row[heading] or "-" for row in rows)]
            width = max(map(len, cells))
            columns.append([cell.ljust(width) for cell in cells])
        return ["  ".join(line).rstrip() for line in zip(*columns, strict=True)]

    def to_json(self) -> str:
        """Return the report as strict JSON, in which NaN and infinities are text."""
        fields = {"passed": self.passed, **asdict(self.machine)}
        fields["results"] = [asdict(result) for result in self.results]
        fields["kernel_failures"] = [asdict(failure) for failure in self.kernel_failures]
        return json.dumps(json.loads(json.dumps(fields), parse_constant=str))


def check_devices(*, measure: bool = True) -> DeviceReport:
    """Compute ``CASES`` on the CPU and on one GPU of each model. With ``measure``, also find their rates."""
    first_of_each_model = {gpu.kind: gpu for gpu in reversed(usable_gpus())}
    models = sorted(first_of_each_model.values(), key=lambda gpu: gpu.name)
    results = [result for case in CASES for dtype in case.dtypes for result in _check(case, dtype, models, measure)]
    unusable = not models and cupy_obstacle() is not NO_CUPY
    kernel_failures = tuple(failure for gpu in usable_gpus() for failure in failures_on(gpu.index or 0))
    return DeviceReport(examine(measure=False), tuple(results), unusable, kernel_failures)


def _check(case: Case, dtype: str, models: list[Gpu], measure: bool) -> Iterator[CaseResult]:
    logger.info("checking %s, %s", case.name, dtype)
    cpu, on_cpu = _measurement(case, dtype, None, measure)
    if not models:
        yield CaseResult(case.name, dtype, cpu)
    for model in models:
        gpu, on_gpu = _measurement(case, dtype, model, measure)
        difference = None if on_gpu is None or on_cpu is None else compare(on_gpu, on_cpu).frobenius
        yield CaseResult(case.name, dtype, cpu, gpu, difference)


def _measurement(case: Case, dtype: str, gpu: Gpu | None, measure: bool) -> tuple[Measurement, np.ndarray | None]:
    """Compute ``case`` on a device; also return its first output. Errors are reported, so that others still run."""
    device = "cpu" if gpu is None else gpu.name
    try:
        if case.route == "matrix":
            return _matrix_measurement(case, dtype, gpu)
        if case.route == "planes":
            return _planes_measurement(case, dtype, gpu)
        request = _request(case, dtype, gpu)
        run = _run(case, request)
        error, allowed, failure = _verified(run.outputs, request)
        out = run.outputs[0]
        if case.route == "memory" and not failure:
            failure = _failure_of_loop(case, dtype, gpu, request)
        if case.route == "resume":
            uninterrupted = _run(replace(case, route="file"), request)
            if not failure and (out != uninterrupted.outputs[0]).any():
                failure = "the bits differ from those of a run without a stop"
        rate = None
        if measure and not failure and case.route != "resume":
            rate = _rate(case, dtype, gpu, run)
    except CqsaError as refusal:
        return Measurement(device, failure=str(refusal)), None
    return Measurement(device, run.kernel, error, allowed, rate, failure), out


def _failure_of_loop(case: Case, dtype: str, gpu: Gpu | None, first: Request) -> str:
    """Repeat the call ``first`` on other arrays until a GPU replays it. Return why the last result is wrong, or ""."""
    repeats = LOOP_CALLS - 1
    request = first
    if case.added_keys:  # as in decoding: a new step of the same loop, which each layer of a model repeats
        case = replace(case, keys=case.keys + case.added_keys)
        request = _request(case, dtype, gpu)
        repeats = LOOP_CALLS
    earlier = []  # their arrays stay alive, so that each call has other addresses
    for seed in range(1, repeats + 1):
        request = request.with_arrays(_request(case, dtype, gpu, seed).arrays)
        with _overwritten_allocations(gpu):
            results = run_call(request)
        earlier.append((request, results))
    _, _, failure = _verified(tuple(as_numpy(array, "out") for array in results.values()), request)
    return f"a repeated call on other arrays: {failure}" if failure else ""


@contextmanager
def _overwritten_allocations(gpu: Gpu | None) -> Iterator[None]:
    """Within this block, the memory that CuPy allocates on a ``gpu`` for this thread holds NaN, or -1 as integers.

    CuPy's pool gives a repeated call the workspace of the previous one. Its tables and results would still be there,
    and hide that a copy or a launch was lost.
    """
    if gpu is None:
        yield
        return
    import cupy

    allocate = cupy.cuda.get_allocator()

    def allocate_overwritten(size_bytes: int) -> Any:
        pointer = allocate(size_bytes)
        stream = cupy.cuda.get_current_stream()
        pointer.memset_async(0xFF, size_bytes, stream)
        stream.synchronize()  # the executor's streams do not wait for work that is queued after the call has begun
        return pointer

    with cupy.cuda.using_allocator(allocate_overwritten):
        yield


def _matrix_measurement(case: Case, dtype: str, gpu: Gpu | None) -> tuple[Measurement, np.ndarray]:
    """Multiply a kernel matrix by several sets of columns, and compare each product with that of its entries."""
    request = _request(case, dtype, gpu)
    score = cast("Distance", request.score)
    matrix = matrices.matrix_of(request.with_arrays({"v": None}))
    x, y = (as_numpy(request.arrays[name], "x").astype(np.float64) for name in "qk")
    entries = np.exp(-np.square((x[:, None] - y) * score.factors(case.dim)).sum(axis=2))  # a Gaussian

    all_columns = [_request(case, dtype, gpu, seed).arrays["v"] for seed in range(LOOP_CALLS)]
    with _overwritten_allocations(gpu):
        products = [as_numpy(matrix @ columns, "out") for columns in all_columns]
    errors = [
        compare(product, entries @ as_numpy(columns, "v")).frobenius
        for product, columns in zip(products, all_columns, strict=True)
    ]
    error = float(np.max(errors))  # NaN if any is
    allowed = MAX_ULPS * float(np.finfo(dtype).eps)
    failure = "" if error <= allowed else "successive products have the errors " + ", ".join(f"{e:.1e}" for e in errors)
    return Measurement(str(request.device), error=error, allowed_error=allowed, failure=failure), products[0]


def _planes_measurement(case: Case, dtype: str, gpu: Gpu | None) -> tuple[Measurement, np.ndarray]:
    """Run the job with sliding planes, and compare all its rows with float64."""
    request = _request(case, dtype, gpu)
    with tempfile.TemporaryDirectory(prefix="cqsa-check-") as folder:
        job = replace(request, out=os.path.join(folder, "out.h5"), options=replace(request.options, durable=True))
        run = _run_job(job, with_stop=False)
    out = run.outputs[0]
    q, _, v = _random_arrays(case, dtype, seed=0)
    error = compare(out, denoised(q, v)).frobenius
    allowed = MAX_ULPS * float(np.finfo(dtype).eps)
    failure = "" if error <= allowed else f"its relative Frobenius error is {error:.1e}"
    return Measurement(str(request.device), run.kernel, error, allowed, failure=failure), out


def _verified(outputs: tuple[np.ndarray, ...], request: Request) -> tuple[float, float | None, str]:
    """Return the relative error of a result, its limit if the report has a single one, and why it failed, or ""."""
    report = verify_result(outputs, request, np.arange)
    if isinstance(report, ErrorReport):
        return report.frobenius, report.tolerance.frobenius + report.inherent, "" if report.passed else repr(report)
    error = max(output.frobenius for output in report.outputs if output.name in request.reduction.returns)
    return error, None, "" if report.passed else str(report)


@dataclass(frozen=True, slots=True)
class _Run:
    outputs: tuple[np.ndarray, ...]
    kernel: str
    elapsed_s: float
    rate: float


def _rate(case: Case, dtype: str, gpu: Gpu | None, run: _Run) -> float:
    """Return the best operations per second of ``case``, which is doubled until it keeps the device busy.

    ``run`` is an earlier run of ``case`` at its given size.
    """
    best = run.rate
    bytes_per_key = 2 * case.dim * np.dtype(dtype).itemsize  # in both heads
    with suppress(BudgetError, DeviceMemoryError):
        run = _run(case, _request(case, dtype, gpu))  # the first run has also loaded code
        while run.elapsed_s < RATE_S and 2 * case.keys * bytes_per_key <= MAX_INPUT_BYTES:
            queries = 2 * case.queries if case.queries == case.keys else case.queries
            case = replace(case, keys=2 * case.keys, queries=queries)
            run = _run(case, _request(case, dtype, gpu))
            best = max(best, run.rate)
    return max(best, run.rate)


def _run(case: Case, request: Request) -> _Run:
    if case.route == "memory":
        return _run_in_memory(request)
    with tempfile.TemporaryDirectory(prefix="cqsa-check-") as folder:
        return _run_job(_through_files(request, folder), with_stop=case.route == "resume")


def _run_in_memory(request: Request) -> _Run:
    plans = plan_call(request)
    began = time.perf_counter()
    results = run_call(request).values()
    for array in filter(is_on_gpu, results):
        synchronize(array)
    elapsed_s = time.perf_counter() - began
    flops = sum(plan.problem.flops for plan in plans)
    outputs = tuple(as_numpy(array, "out") for array in results)
    return _Run(outputs, plans[-1].arithmetic, elapsed_s, flops / elapsed_s)


def _run_job(request: Request, *, with_stop: bool) -> _Run:
    """Run a durable job and read its outputs. ``with_stop``: stop it after the first part, and resume it."""
    if with_stop:
        with suppress(JobStopped):
            work_on(request, Share(), Stop(1e-9))  # computes one part, and commits it
        request = resumed(request.out, device=None, memory=None, options=request.options)
    ended, plan = work_on(request, Share())
    stored = stored_results(request.out, request.reduction, None)
    outputs = tuple(as_numpy(array[...], "out").copy() for array in stored.values())
    stored.clear()  # Windows does not remove a mapped file
    return _Run(outputs, plan.arithmetic, ended.report.elapsed_s, ended.report.rate)


def _request(case: Case, dtype: str, gpu: Gpu | None, seed: int = 0) -> Request:
    """Return the request of ``case``. Its arrays are on ``gpu``, unless they are to be written to a file."""
    request = case.build(*_random_arrays(case, dtype, seed))
    if gpu is not None and case.route in ("memory", "matrix"):
        import cupy

        with gpu_scope(gpu.index):
            request = request.with_arrays({name: cupy.asarray(array) for name, array in request.arrays.items()})
    options = replace(request.options, progress=False)
    return replace(request, device=gpu.name if gpu else "cpu", falls_back=False, options=options)


def _random_arrays(case: Case, dtype: str, seed: int) -> list[np.ndarray]:
    """Return q, k and v for ``case.build``."""
    rng = np.random.default_rng(seed)
    counts = (case.queries, case.keys, case.keys)
    return [rng.standard_normal((1, 2, tokens, case.dim), "f4").astype(dtype) for tokens in counts]


def _through_files(request: Request, folder: str) -> Request:
    """Return ``request`` as a durable job of several tasks, from one HDF5 file in ``folder`` to another."""
    import h5py

    path = os.path.join(folder, "qkv.h5")
    arrays = request.arrays
    with h5py.File(path, "w", locking=False) as file:  # some disks have no locks
        file.update(arrays)
    out = os.path.join(folder, "out.h5")
    options = Options(cover="cqs", chunks=3, durable=True, progress=False)
    return replace(request, out=out, options=options).with_arrays({name: f"{path}:/{name}" for name in arrays})
