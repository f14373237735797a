"""``cqsa doctor --check``: every kernel family on the GPU and on the CPU, compared with float64."""

from __future__ import annotations

import logging
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np

from ..calls.arguments import FLOATS
from ..calls.options import Options
from ..calls.prepare import prepared
from ..calls.request import Request
from ..calls.resumable.share import resumed, run_job
from ..calls.run import plan_call, run_call
from ..diagnostics.doctor import examine
from ..durable import Stop
from ..operations.attention.reduction import SoftmaxAttention
from ..operations.backward.column_sums import ColumnSums
from ..operations.backward.reduction import KeyGradients
from ..operations.layers.reduction import FeedForward
from ..operations.linear_attention.api import chunk_tokens
from ..operations.linear_attention.reduction import LinearAttention
from ..operations.top_k.reduction import TopK
from ..planner.reduction import Reduction
from ..scoring.scores.score import Distance
from ..storage import as_numpy
from ..system.devices import Gpu, usable_gpus
from ..system.errors import BudgetError, CqsaError, DeviceMemoryError, JobStopped
from ..system.gpu_health import NO_CUPY, cupy_obstacle
from ..system.gpu_scope import gpu_scope
from .comparison import compare, compare_rows
from .device_report import CaseResult, DeviceReport, Measurement
from .reference import ReferenceRows, reference_rows
from .verification import verify

logger = logging.getLogger("cqsa_arrays")
# For its rate, a problem is doubled until it takes this long, or until an input has this size.
RATE_S, MAX_INPUT_BYTES = 0.05, 128 << 20


@dataclass(frozen=True, slots=True)
class Case:
    """A problem of two heads whose shape and score select one family of kernels."""

    name: str
    dtypes: tuple[str, ...]
    dim: int
    score: Literal["product", "distance", "bias"] = "product"
    route: Literal["memory", "file", "resume"] = "memory"
    queries: int = 270
    keys: int = 270
    reduction: Reduction | None = None  # instead of attention


CASES = (
    Case("causal", FLOATS, 64),
    Case("long vectors", FLOATS, 192),
    Case("few queries", FLOATS, 64, queries=3, keys=1600),
    Case("distances, 3-D", FLOATS, 3, "distance"),
    Case("distances, 40-D", FLOATS, 40, "distance", queries=140, keys=140),
    Case("additive mask", FLOATS, 64, "bias"),
    Case("streamed file", ("float16",), 64, route="file", queries=400, keys=400),
    Case("resumed job", ("float32",), 64, route="resume", queries=400, keys=400),
    Case("gradients", FLOATS, 64, reduction=KeyGradients()),
    Case("column sums", ("float16", "float32"), 64, reduction=ColumnSums()),
    Case("top-k", ("float16", "float32"), 64, reduction=TopK(10)),
    Case(
        "linear attention", ("float16", "float32"), 16, reduction=LinearAttention("elu", (0.99,), True, 0, (0, 0, 0, 0))
    ),
    Case("feed-forward", ("float16", "float32"), 64, reduction=FeedForward(given=("up", "down"), activation="gelu")),
)


def check_devices(*, measure: bool = True) -> DeviceReport:
    """Compute ``CASES`` on the CPU and on one GPU of each model. With ``measure``, also find their rates."""
    models = sorted({gpu.kind: gpu for gpu in reversed(usable_gpus())}.values(), key=lambda gpu: gpu.name)
    results = [result for case in CASES for dtype in case.dtypes for result in _check(case, dtype, models, measure)]
    unusable = not models and cupy_obstacle() is not NO_CUPY
    return DeviceReport(examine(measure=False), tuple(results), gpu_unusable=unusable)


def _check(case: Case, dtype: str, models: list[Gpu], measure: bool) -> Iterator[CaseResult]:
    logger.info("checking %s, %s", case.name, dtype)
    reference = None if case.reduction else _reference(case, dtype)
    cpu, on_cpu = _measurement(case, dtype, None, reference, measure)
    if not models:
        yield CaseResult(case.name, dtype, cpu)
    for model in models:
        gpu, on_gpu = _measurement(case, dtype, model, reference, measure)
        difference = None if on_gpu is None or on_cpu is None else compare(on_gpu, on_cpu).frobenius
        yield CaseResult(case.name, dtype, cpu, gpu, difference)


def _reference(case: Case, dtype: str) -> ReferenceRows:
    with prepared(_request(case, dtype, None)) as job:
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
        if case.reduction:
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
    rng, reduction = np.random.default_rng(0), case.reduction or SoftmaxAttention()
    if isinstance(reduction, LinearAttention):  # three chunks or more, so that all passes run
        shape = case.queries, case.keys, case.dim, case.dim
        reduction = replace(
            reduction, shape=shape, chunk=min(chunk_tokens(*shape[1:]), 1 << case.keys.bit_length() - 2)
        )
    arrays: dict[str, Any] = {
        name: rng.standard_normal((1, 2, tokens, case.dim), "f4").astype(dtype)
        for name, tokens in {"q": case.queries, "k": case.keys, "v": case.keys, "grad_output": case.queries}.items()
        if any(one.name == name for one in reduction.inputs)
    }
    if isinstance(reduction, FeedForward):
        shapes = {"x": (2, case.queries, case.dim), "up": (4 * case.dim, case.dim), "down": (case.dim, 4 * case.dim)}
        arrays = {name: rng.standard_normal(shape, "f4").astype(dtype) for name, shape in shapes.items()}
    if case.score == "bias":  # padding on the left, so that whole tiles are hidden before the first visible key
        arrays["bias"] = np.where(np.arange(case.keys) < case.keys // 2, -1e9, 0).astype("f4")[None]
    if gpu is not None and case.route == "memory":
        import cupy

        with gpu_scope(gpu.index):
            arrays = {name: cupy.asarray(array) for name, array in arrays.items()}
    return Request(
        reduction=reduction,
        causal=case.score == "product" and case.queries == case.keys,
        device=gpu.name if gpu else "cpu",
        score=Distance("gaussian", (case.dim**0.25,)) if case.score == "distance" else None,
    ).with_arrays(arrays)


def _through_files(request: Request, folder: str) -> Request:
    """Return ``request`` as a durable job of several tasks, from one HDF5 file in ``folder`` to another."""
    import h5py

    path = os.path.join(folder, "qkv.h5")
    with h5py.File(path, "w") as file:
        file.update(arrays := {name: array for name, array in request.arrays.items() if array is not None})
    out, options = os.path.join(folder, "out.h5"), Options(cover="cqs", chunks=3, durable=True)
    return replace(request, out=out, options=options).with_arrays({name: f"{path}:/{name}" for name in arrays})
