"""Check and plan all passes of a call before the first one runs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from ..durable.call_record import pass_path
from ..planner import Plan
from ..planner.reduction import Reduction
from ..storage import Output
from ..storage.partfile import PASSES_SUFFIX
from ..system.devices import resolve_devices
from ..system.errors import BudgetError
from ..system.gpu_scope import is_cupy
from .arguments import check_options
from .out_arrays import dtype_of, given_arrays
from .prepare import prepared
from .request import Pending, Request
from .results import outputs_of

_NO_LIMIT = 1 << 62


@dataclass(frozen=True, slots=True)
class Pass:
    """One job of a call. In its ``request``, the outputs of earlier passes are ``Pending``."""

    request: Request
    plan: Plan
    outputs: tuple[Output, ...]


def fused(request: Request) -> Request:
    """Return the request with its fused reduction, if it has one and can use it; see ``Reduction.column_outputs``."""
    if (reduction := request.reduction.fused) is None:
        return request
    check_options(options := request.options)
    if options.durable or options.lanes > 1 or resolve_devices(request.device, None, planned=request.dry_run):
        return request
    return replace(request, reduction=reduction)


def reductions_of(request: Request) -> list[Reduction]:
    """Return the passes that make the inputs which the caller has not given, in order, and then the call's own."""
    order: list[Reduction] = []

    def add(reduction: Reduction) -> None:
        for one in reduction.inputs:
            if one.made_by and one.made_by not in order and one.name not in request.arrays:
                add(one.made_by)
        order.append(reduction)

    add(request.reduction)
    return order


def plan_passes(request: Request) -> list[Pass]:
    """Plan the passes. Their results stay in memory, unless the call writes a file or has no room beside ``out``."""
    if outs := given_arrays(request.out):
        carried = {one.name for one in request.reduction.inputs if one.carried}
        names = request.reduction.returns
        computed = tuple(out for name, out in zip(names, outs, strict=False) if name not in carried)
        request = replace(
            request, out=computed if len(outs) == len(names) else None, dtype=dtype_of(outs, request.dtype)
        )
    elif request.out is not None:
        return planned_passes(request, f"{request.out}{PASSES_SUFFIX}")
    try:
        return planned_passes(request, None)
    except BudgetError:
        if not outs or is_cupy(outs[0]):
            raise
    return planned_passes(request, "scratch")


def planned_passes(request: Request, folder: str | None) -> list[Pass]:
    """Return the passes of ``request``. All but the last write to files in ``folder``, or with None to new arrays.

    Raises as ``prepared`` does. A BudgetError is that of the pass which needs most.
    """
    passes, errors, earlier_bytes = [], [], 0
    pending: Mapping[str, Any] = {}
    for number, reduction in enumerate(reductions_of(request)):
        own = replace(request, reduction=reduction, earlier_bytes=earlier_bytes).with_arrays(pending)
        if reduction is not request.reduction:
            own = replace(own, out=folder and pass_path(folder, number), options=replace(own.options, overwrite=False))
        try:
            passes.append(_planned(own))
        except BudgetError as error:
            errors.append(error)
            passes.append(_planned(replace(own, memory=_NO_LIMIT, options=replace(own.options, host_memory=_NO_LIMIT))))
        pending = {**pending, **{one.name: Pending(one, folder is not None) for one in passes[-1].outputs}}
        problem = passes[-1].plan.problem
        earlier_bytes += 0 if folder or problem.result.on_device else problem.output_bytes
    if errors:
        raise max(errors, key=lambda error: error.needed_bytes)
    return passes


def _planned(request: Request) -> Pass:
    with prepared(request) as job:
        return Pass(request, job.plan, outputs_of(job))
