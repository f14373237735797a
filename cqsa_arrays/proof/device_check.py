"""``cqsa doctor --check``: every kernel family on the GPU and on the CPU, compared with float64."""

from __future__ import annotations

import logging
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from ..calls.options import Options
from ..calls.prepare import prepared
from ..calls.request import Request
from ..calls.resumable.share import resumed
from ..calls.run import plan_call, run_call, run_job
from ..diagnostics.doctor import examine
from ..durable import Stop
from ..operations import Case, collect
from ..storage import as_numpy, is_on_gpu
from ..system.devices import Gpu, usable_gpus
from ..system.errors import BudgetError, CqsaError, DeviceMemoryError, JobStopped
from ..system.gpu_health import NO_CUPY, cupy_obstacle
from ..system.gpu_scope import gpu_scope, synchronize
from .comparison import compare
from .device_report import CaseResult, DeviceReport, Measurement
from .error_report import ErrorReport
from .in_memory import verify_result

logger = logging.getLogger("cqsa_arrays")
# For its rate, a problem is doubled until it takes this long, or until an input has this size.
RATE_S, MAX_INPUT_BYTES = 0.05, 128 << 20
CASES: tuple[Case, ...] = tuple(collect("check", "CASES"))


def check_devices(*, measure: bool = True) -> DeviceReport:
    """Compute ``CASES`` on the CPU and on one GPU of each model. With ``measure``, also find their rates."""
    models = sorted({gpu.kind: gpu for gpu in reversed(usable_gpus())}.values(), key=lambda gpu: gpu.name)
    results = [result for case in CASES for dtype in case.dtypes for result in _check(case, dtype, models, measure)]
    unusable = not models and cupy_obstacle() is not NO_CUPY
    return DeviceReport(examine(measure=False), tuple(results), gpu_unusable=unusable)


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
        run, request = _run(case, dtype, gpu), _request(case, dtype, gpu)
        report, (out, *_) = verify_result(run.outputs, request, np.arange), run.outputs
        if isinstance(report, ErrorReport):
            error, allowed = report.frobenius, report.tolerance.frobenius + report.inherent
        else:
            error, allowed = max(one.frobenius for one in report.outputs if one.name in request.reduction.returns), None
        failure = "" if report.passed else str(report) if allowed is None else repr(report)
        if case.route == "resume" and (out != _run(replace(case, route="file"), dtype, gpu).outputs[0]).any():
            failure = failure or "the bits differ from those of a run without a stop"
        rate = _rate(case, dtype, gpu, run) if measure and not failure and case.route != "resume" else None
    except CqsaError as refusal:
        return Measurement(device, failure=str(refusal)), None
    return Measurement(device, run.kernel, error, allowed, rate, failure), out


@dataclass(frozen=True, slots=True)
class _Run:
    outputs: tuple[np.ndarray, ...]
    kernel: str
    elapsed_s: float
    rate: float


def _rate(case: Case, dtype: str, gpu: Gpu | None, run: _Run) -> float:
    """Return the operations per second of ``case`` at a size that keeps the device busy; ``run`` is of its own size."""
    best, key_bytes = run.rate, 2 * case.dim * np.dtype(dtype).itemsize
    with suppress(BudgetError, DeviceMemoryError):
        run = _run(case, dtype, gpu)  # the first run has also loaded code
        while run.elapsed_s < RATE_S and 2 * case.keys * key_bytes <= MAX_INPUT_BYTES:
            case = replace(case, keys=2 * case.keys, queries=case.queries * (2 if case.queries == case.keys else 1))
            best = max(best, (run := _run(case, dtype, gpu)).rate)
    return max(best, run.rate)


def _run(case: Case, dtype: str, gpu: Gpu | None) -> _Run:
    request = _request(case, dtype, gpu)
    if case.route == "memory":
        plans, began = plan_call(request), time.perf_counter()
        results = run_call(request).values()
        for array in filter(is_on_gpu, results):
            synchronize(array)
        elapsed_s, flops = time.perf_counter() - began, sum(plan.problem.flops for plan in plans)
        return _Run(tuple(as_numpy(one, "out") for one in results), plans[-1].arithmetic, elapsed_s, flops / elapsed_s)
    with tempfile.TemporaryDirectory(prefix="cqsa-check-") as folder:
        request = _through_files(request, folder)
        if case.route == "resume":
            with suppress(JobStopped), prepared(request) as job:
                run_job(job, Stop(1e-9))  # computes one part, and commits it
            request = resumed(request.out, device=None, memory=None, options=request.options)
        with prepared(request) as job:
            stored, report = run_job(job)
            outputs = tuple(as_numpy(one[...], "out") for one in stored.values())
            return _Run(outputs, job.plan.arithmetic, report.elapsed_s, report.rate)


def _request(case: Case, dtype: str, gpu: Gpu | None) -> Request:
    """Return the request of ``case``. Its arrays are on ``gpu``, unless they are to be written to a file."""
    rng, lengths = np.random.default_rng(0), (case.queries, case.keys, case.keys)
    request = case.build(*(rng.standard_normal((1, 2, tokens, case.dim), "f4").astype(dtype) for tokens in lengths))
    if gpu is not None and case.route == "memory":
        import cupy

        with gpu_scope(gpu.index):
            request = request.with_arrays({name: cupy.asarray(array) for name, array in request.arrays.items()})
    return replace(request, device=gpu.name if gpu else "cpu")


def _through_files(request: Request, folder: str) -> Request:
    """Return ``request`` as a durable job of several tasks, from one HDF5 file in ``folder`` to another."""
    import h5py

    path = os.path.join(folder, "qkv.h5")
    with h5py.File(path, "w") as file:
        file.update(arrays := {name: array for name, array in request.arrays.items() if array is not None})
    out, options = os.path.join(folder, "out.h5"), Options(cover="cqs", chunks=3, durable=True)
    return replace(request, out=out, options=options).with_arrays({name: f"{path}:/{name}" for name in arrays})
