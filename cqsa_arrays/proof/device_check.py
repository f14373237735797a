"""``cqsa doctor --check``: every kernel family on the GPU and on the CPU, compared with float64."""

from __future__ import annotations

import logging
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from ..calls.options import Options
from ..calls.prepare import prepared
from ..calls.request import Request
from ..calls.resumable.share import resumed
from ..calls.run import plan_call, run_call, run_job
from ..diagnostics.doctor import examine
from ..durable import Stop
from ..operations import Case, collect
from ..operations.attention.reduction import SoftmaxAttention
from ..operations.attention.reference.rows import ReferenceRows, reference_rows
from ..storage import as_numpy
from ..system.devices import Gpu, usable_gpus
from ..system.errors import BudgetError, CqsaError, DeviceMemoryError, JobStopped
from ..system.gpu_health import NO_CUPY, cupy_obstacle
from ..system.gpu_scope import gpu_scope
from .comparison import compare, compare_rows
from .device_report import CaseResult, DeviceReport, Measurement
from .verification import verify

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
    reference = _reference(case, dtype)
    cpu, on_cpu = _measurement(case, dtype, None, reference, measure)
    if not models:
        yield CaseResult(case.name, dtype, cpu)
    for model in models:
        gpu, on_gpu = _measurement(case, dtype, model, reference, measure)
        difference = None if on_gpu is None or on_cpu is None else compare(on_gpu, on_cpu).frobenius
        yield CaseResult(case.name, dtype, cpu, gpu, difference)


def _reference(case: Case, dtype: str) -> ReferenceRows | None:
    if not isinstance((request := _request(case, dtype, None)).reduction, SoftmaxAttention):
        return None
    with prepared(request) as job:
        inputs, problem = job.inputs, job.plan.problem
        return reference_rows(
            inputs.q, inputs.k, inputs.v, np.arange(case.queries), attention=problem.attention, bias=inputs.bias,
            arithmetic=problem.compute_dtype,
        )  # fmt: skip


def _measurement(
    case: Case, dtype: str, gpu: Gpu | None, reference: ReferenceRows | None, measure: bool
) -> tuple[Measurement, np.ndarray | None]:
    """Compute ``case`` on one device; also return the output. An error is reported, so that other cases still run."""
    device = "cpu" if gpu is None else gpu.name
    try:
        run = _run(case, dtype, gpu)
        if reference is None:
            (error, failure), allowed = _verified(case, dtype, gpu), None
        else:
            report = compare_rows(run.out, None, reference, dtype=dtype)
            error, allowed = report.frobenius, report.tolerance.frobenius + report.inherent
            failure = "" if report.passed else repr(report)
        if case.route == "resume" and run.out.tobytes() != _run(replace(case, route="file"), dtype, gpu).out.tobytes():
            failure = failure or "the bits differ from those of a run without a stop"
        rate = _rate(case, dtype, gpu, run) if measure and not failure and case.route != "resume" else None
    except CqsaError as refusal:
        return Measurement(device, failure=str(refusal)), None
    return Measurement(device, run.kernel, error, allowed, rate, failure), run.out


def _verified(case: Case, dtype: str, gpu: Gpu | None) -> tuple[float, str]:
    """Compute a reduction into a file. Return the largest error of its outputs, and the report if it fails."""
    with tempfile.TemporaryDirectory(prefix="cqsa-check-") as folder:
        run_call(request := _through_files(_request(replace(case, route="file"), dtype, gpu), folder))
        report: Any = verify(request.out, rows=None)
    errors = (one.frobenius for one in report.outputs if one.name in request.reduction.returns)
    return max(errors), "" if report.passed else str(report)


@dataclass(frozen=True, slots=True)
class _Run:
    out: np.ndarray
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
    with tempfile.TemporaryDirectory(prefix="cqsa-check-") as folder:
        request = _request(case, dtype, gpu)
        if not isinstance(request.reduction, SoftmaxAttention):
            plans, began = plan_call(request), time.perf_counter()
            (out, *_), elapsed_s = run_call(request).values(), time.perf_counter() - began
            rate = sum(plan.problem.flops for plan in plans) / elapsed_s
            return _Run(as_numpy(out, "out"), plans[-1].arithmetic, elapsed_s, rate)
        if case.route != "memory":
            request = _through_files(request, folder)
        if case.route == "resume":
            with suppress(JobStopped), prepared(request) as job:
                run_job(job, Stop(1e-9))  # computes one part, and commits it
            request = resumed(request.out, device=None, memory=None, options=request.options)
        with prepared(request) as job:
            outputs, report = run_job(job)
            out = outputs["out"]
            return _Run(as_numpy(out[...], "out"), job.plan.arithmetic, report.elapsed_s, report.rate)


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
