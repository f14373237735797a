"""Estimate the disk space that a pass needs, so that caches and sorts that only save time take what is left."""

from __future__ import annotations

import os
import tempfile

from ...planner import Plan
from ...storage.writing.cache_space import leave_disk_space, may_have_caches
from ...storage.writing.target_sink import may_collect_everything
from ...storage.writing.waiting import must_wait_for_inputs
from ...storage.writing.zarr_output import is_zarr_name
from ...system.disks import absolute_path, has_free_space
from ...system.errors import StorageError
from ...system.units import format_bytes
from ..request import Job, is_begun
from .origins import output_tables
from .out_arrays import disk_targets


def limit_caches(job: Job) -> None:
    """Let the caches of the inputs leave room for the outputs, states and sorted inputs of ``job``.

    Call it again whenever the plan changes.
    """
    sources = job.inputs.named.values()
    if not may_have_caches(sources):
        return
    budget = job.plan.budget
    leave_disk_space(sources, budget.scratch, _scratch_disk_bytes(job), budget.host_bytes or budget.memory_bytes)


def require_room_beside_outputs(job: Job) -> None:
    """Raise StorageError if the files with which ``job`` skips would take the space of its outputs and states."""
    if not job.plan.skipping_disk_bytes:
        return
    _require_space(job.plan.budget.scratch or tempfile.gettempdir(), _scratch_disk_bytes(job))
    out = job.request.out
    if job.request.options.durable:  # it restores the order in a copy beside the output
        size_bytes = sum(output.size_bytes for output in job.outputs)
        _require_space(os.path.dirname(absolute_path(out)), size_bytes + job.plan.skipping_disk_bytes)


def _require_space(folder: str, size_bytes: int) -> None:
    if not has_free_space(folder, size_bytes):
        raise StorageError(f"{folder} has no room for {format_bytes(size_bytes)}, with the outputs.")


def _scratch_disk_bytes(job: Job) -> int:
    return _output_bytes(job) + _state_bytes(job.plan) + job.plan.skipping_disk_bytes


def _output_bytes(job: Job) -> int:
    """Return the space that the outputs have yet to take on the disk of the temporary files."""
    out = job.request.out
    scratch = job.plan.budget.scratch
    size_bytes = sum(output.size_bytes for output in job.outputs)
    targets = disk_targets(out)
    if targets:
        is_copied = job.plan.problem.order is not None or must_wait_for_inputs(targets, job.inputs)
        are_elsewhere = all(_is_on_another_disk(target.folder, scratch) for target in targets)
        may_wait = any(map(may_collect_everything, targets, job.outputs))
        file_bytes = size_bytes if is_copied else 0
        # Unfinished chunks give way to the arrays, so both together count once.
        array_bytes = size_bytes if may_wait or not are_elsewhere else 0
        return file_bytes + array_bytes
    if not isinstance(out, (str, os.PathLike)) or _is_on_another_disk(os.path.dirname(absolute_path(out)), scratch):
        return 0
    table_bytes = sum(table.size_bytes for table in output_tables(job))
    size_bytes += table_bytes
    folder_bytes = table_bytes if job.request.options.durable else 0
    file_bytes = 0 if is_begun(job.request) else size_bytes + folder_bytes
    copy_bytes = size_bytes if is_zarr_name(os.fspath(out)) else 0
    return file_bytes + copy_bytes


def _state_bytes(plan: Plan) -> int:
    """Return the space of the states that do not fit in memory, that lanes share, or that a job saves."""
    devices = plan.budget.devices
    if plan.durability is not None:
        return devices * max(plan.chosen.scratch_bytes, plan.durability.disk_bytes)
    size_bytes = devices * plan.chosen.scratch_bytes
    if plan.lanes_share_rows:  # two files for merging, and one for each device
        size_bytes += (2 + devices) * plan.lane_states.size_bytes
    return size_bytes


def _is_on_another_disk(folder: str | None, scratch: str | None) -> bool:
    if folder is None or scratch is None:
        return False
    try:
        return os.stat(folder).st_dev != os.stat(scratch).st_dev
    except OSError:  # the run reports a missing folder
        return False
