"""Workers of a durable job: each takes one lane at a time. A scheduler, or a script, starts as many as it likes."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from ...durable import Ended, Share, Stop
from ...engine import RunReport
from ...system.errors import ArgumentError, JobBusyError, StorageError
from ...system.units import parse_seconds
from ..arguments import check_depth
from ..options import Options
from ..request import Request
from ..run import work_on
from .control import finished, output_path
from .share import NO_INPUTS, NO_SIGNALS, processes, resumed

# What is left of a job that is finished.
FINISHED = Ended(RunReport(0.0, 0, 0, 0))


def run_lane(
    out: str | os.PathLike[str],
    lane: int | None = None,
    *,
    device: str | None = None,
    memory: int | str | None = None,
    max_time: float | str | None = None,
    progress: bool = False,
    check_inputs: str = "sampled",
    q: Any = None,
    k: Any = None,
    v: Any = None,
    bias: Any = None,
    mask: Any = None,
    inputs: Mapping[str, Any] | None = None,
) -> int | None:
    """Compute one lane of an unfinished durable job to its end. If no lane is left then, finish the output.

    Any number of processes may do so at the same time, also on several machines that share a file system. A lane whose
    process has died is free again, and continues from its last commit. The bits of the result do not depend on who
    computes which lane.

    Parameters
    ----------
    out : str or path-like
        The file that the job writes. ``cqsa attend --prepare`` begins a job without computing anything.
    lane : int, optional
        The number of the lane, from 0. By default the first that nobody computes.
    device : str, optional
        Where to compute: another GPU of the same kind as that of the job. By default the device of the job.
    memory, max_time, progress, check_inputs, q, k, v, bias, mask, inputs
        As for `resume`.

    Returns
    -------
    int or None
        The number of the lane, which is done now, or was before. None if there was none to take: other processes
        compute all that is left, or the job is finished.

    Raises
    ------
    JobStopped
        If ``max_time`` is reached. Another worker continues from there.
    JobBusyError
        If another process computes ``lane``.
    ArgumentError
        If there is no such job or lane, or if the device computes with other kernels than the job.
    BudgetError, DeviceError, StorageError
        As for `attention`. The job is kept, and others go on.

    Examples
    --------
    One worker. Start the same loop in as many processes as you like:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.ones((3, 100, 16), "float32")
    >>> done = cqsa.attention(x, x, x, out="lanes.h5", options=cqsa.Options(durable=True, lanes=3))
    >>> while cqsa.run_lane("lanes.h5") is not None:
    ...     pass
    """
    path = output_path(out)
    limit_s = None if max_time is None else parse_seconds(max_time, "max_time")
    check_depth(check_inputs)
    options = Options(durable=True, progress=progress, max_time_s=limit_s, check_inputs=check_inputs)
    named = {"q": q, "k": k, "v": v, "bias": bias, "mask": mask, **(inputs or {})}
    ended = take_lane(path, Share(1, lane), device=device, memory=memory, options=options, named=named)
    if (done := lane_of(ended, lane)) is None and lane is not None:
        raise JobBusyError(f"{path}: {processes(ended)}")
    return done


def lane_of(ended: Ended, lane: int | None) -> int | None:
    """Return the lane that is done after ``take_lane`` for ``lane``; None if there was none to take."""
    if ended.lanes:
        return ended.lanes[0]
    return None if ended.others and ended.left else lane  # with none left, others compute the final step


def take_lane(
    out: str, share: Share, *, device: str | None, memory: int | str | None, options: Options,
    named: Mapping[str, Any] = NO_INPUTS, stop: Stop | None = None, signals: Mapping[int, str] = NO_SIGNALS,
) -> Ended:  # fmt: skip
    """Compute ``share`` of the job that writes ``out``. See ``share.run_share``."""
    if finished(out) is not None:
        return FINISHED
    try:
        request: Request = resumed(out, device=device, memory=memory, options=options, named=named, moves=False)
        return work_on(request, share, stop, signals)[0]
    except (ArgumentError, StorageError):
        if finished(out) is None:  # otherwise another process has finished it
            raise
        return FINISHED
