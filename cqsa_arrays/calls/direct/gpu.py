"""Run a direct call on the GPU that holds its arrays."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ...planner import Rates
from ...planner.candidates import DEVICE_PART_S
from ...scoring.masking.condition import FIRST_ARRAY, Condition
from ...storage.libraries.device import with_usual_strides
from ...system.devices import describe_gpu
from ...system.errors import DeviceError, DeviceMemoryError
from ...system.gpu_health import kernel_obstacle
from ...system.gpu_scope import gpu_scope
from ..arguments import DEFAULT_SHARE
from .call import ATTENTION, FLOAT64, FLOAT_NAMES, STATISTICS, Call, DeclinedError, logical, with_axes

# CuPy's pool keeps the workspace after the call. The engine returns a larger one to the device.
MAX_WORKSPACE_BYTES = 64 << 20
_RATES = Rates()


def run_on_gpu(call: Call, device: str, budget_bytes: int | None) -> tuple[Any, ...]:
    """Queue the work on the current stream, and return the results. Raises DeclinedError or DeviceError."""
    q, k, v, bias, booleans, out = call.q, call.k, call.v, call.bias, call.booleans, call.out
    gpu, attention = describe_gpu(index := q.data.device_id), call.attention
    if (device != "auto" and device not in ("cuda", gpu.name)) or kernel_obstacle(gpu.capability) is not None:
        raise DeclinedError
    if not q.dtype == k.dtype == v.dtype or (bias is not None and bias.dtype == FLOAT64 != q.dtype):
        raise DeclinedError
    for array in (q, k, v, bias, booleans, out):
        if array is not None and array.size:
            is_scattered = array.strides[-1] != array.itemsize and array.shape[-1] > 1
            if is_scattered or array.data.device_id != index:
                raise DeclinedError
    dtype, (batch, heads, rows, dim), score = FLOAT_NAMES[q.dtype], q.shape, attention.score
    pair_flops = 2 * (dim + v.shape[3]) + (0 if score.is_product else score.extra_flops(dim))
    if batch * heads * rows * k.shape[2] * _RATES.device_s(dtype, pair_flops) > DEVICE_PART_S:
        raise DeclinedError  # the engine launches parts, between which it can be interrupted

    import cupy

    from ...engine.cuda.whole import OUT_OF_MEMORY, WholeLaunches

    if booleans is not None:
        attention = replace(attention, mask=Condition(FIRST_ARRAY, attention.mask))
    q, k, v = with_usual_strides(q), with_usual_strides(k), with_usual_strides(v) if v.size else v
    launches = WholeLaunches(q, k, v, bias, booleans, attention, dtype, keeps_state=call.kind != ATTENTION)
    if launches.planned_bytes > min(MAX_WORKSPACE_BYTES, budget_bytes or gpu.total_bytes * DEFAULT_SHARE):
        raise DeclinedError
    try:
        with gpu_scope(index):
            out = cupy.empty(call.shape, call.result_dtype) if out is None else out
            if call.kind == STATISTICS:
                m, normalizer = (cupy.empty(call.shape[:-1], out.dtype) for _ in "ml")
                launches.start(state=(with_axes(out, 4), with_axes(m, 3), with_axes(normalizer, 3)))
                return out, m, normalizer
            if call.kind == ATTENTION:
                launches.start(logical(out, call.layout))
            else:
                launches.start(with_axes(out, 3)[..., None], lse=with_axes(out, 3))
            return (out,)
    except DeviceError as error:
        if isinstance(error, DeviceMemoryError) or getattr(error.__cause__, "status", None) == OUT_OF_MEMORY:
            raise DeclinedError from None  # the engine makes room, or takes a smaller plan
        raise
