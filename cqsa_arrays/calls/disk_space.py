"""Estimate the disk space that a pass needs, so that caches of decoded chunks take only what is left."""

from __future__ import annotations

import math
import os

from ..scoring.scores.score import Distance
from ..storage.inputs import PAIRS
from ..storage.parts.cache_space import leave_disk_space
from ..storage.zarr.output import is_zarr_name
from .out_arrays import disk_targets
from .request import Job, is_begun


def limit_caches(job: Job) -> None:
    """Let the caches of the inputs leave room for the outputs, states and sorted inputs of ``job``."""
    sources = job.inputs.named.values()
    if not any(source.has_cache for source in sources):
        return
    needed_bytes = _output_bytes(job) + _temporary_bytes(job)
    if needed_bytes:
        leave_disk_space(sources, job.plan.budget.scratch, needed_bytes)


def _output_bytes(job: Job) -> int:
    """Return the space that the outputs have yet to take on the disk of the temporary files."""
    out = job.request.out
    size_bytes = sum(output.size_bytes for output in job.outputs)
    if disk_targets(out):  # their unfinished chunks may wait in a temporary file
        return 2 * size_bytes
    if not isinstance(out, (str, os.PathLike)) or _is_on_another_disk(out, job.plan.budget.scratch):
        return 0
    file_bytes = 0 if is_begun(job.request) else size_bytes
    copy_bytes = size_bytes if is_zarr_name(os.fspath(out)) else 0
    return file_bytes + copy_bytes


def _temporary_bytes(job: Job) -> int:
    """Return the space of the states, and of sorted copies of the inputs and outputs if points may be sorted."""
    plan = job.plan
    size_bytes = plan.chosen.scratch_bytes * plan.budget.devices
    if plan.durability is not None:
        size_bytes = max(size_bytes, plan.durability.disk_bytes)
    elif plan.lanes_share_rows:  # two files for merging, and one for each device
        size_bytes += (2 + plan.budget.devices) * plan.lane_states.size_bytes
    if isinstance(job.attention.score, Distance):
        rows = [source for name, source in job.inputs.named.items() if name not in PAIRS]
        size_bytes += sum(math.prod(source.shape) * source.dtype.itemsize for source in rows)
        size_bytes += sum(output.size_bytes for output in job.outputs)
    return size_bytes


def _is_on_another_disk(out: str | os.PathLike[str], scratch: str | None) -> bool:
    try:
        return scratch is not None and os.stat(os.path.dirname(os.path.abspath(out))).st_dev != os.stat(scratch).st_dev
    except OSError:  # the run reports a missing folder
        return False
