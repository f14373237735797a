"""Inspect a durable job, and continue it: to its end, or lane by lane in any number of workers.

A job is named by the file that it writes.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from ...durable import Ended, JobFolder, JobStatus, Share, Stop
from ...durable.call_record import is_unfinished
from ...durable.ending import remove_ended_passes, remove_remains
from ...durable.lanes import NO_WORK
from ...durable.status import call_status
from ...planner.reduction import Reduction
from ...storage import JOB_SUFFIX, PART_SUFFIX, Locking, describe, target_of
from ...storage.partfile import PASSES_SUFFIX
from ...system.aliases import with_aliases
from ...system.disks import SEPARATORS
from ...system.errors import ArgumentError, JobBusyError, StorageError
from ...system.units import parse_seconds
from ...system.untraced import untraced
from ..arguments import check_depth
from ..options import Options
from ..results import stored_results
from ..run import run_call, work_on
from .share import processes, resumed


@untraced
def status(out: str | os.PathLike[str]) -> JobStatus:
    """Return the progress of a durable job. Nothing is changed.

    Parameters
    ----------
    out : str or path-like
        The file that the job writes, or has written.

    Returns
    -------
    JobStatus
        ``state`` is "running", "stopped" or "finished", ``share`` the part that is done (0 to 1) and ``left_s`` the
        remaining time in seconds. ``print`` shows it as text, and ``to_json()`` returns it as JSON.

    Raises
    ------
    ArgumentError
        If no job writes or has written ``out``.
    StorageError
        If a file cannot be read.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.ones((100, 16), "float32")
    >>> done = cqsa.attention(x, x, x, out="out.h5", options=cqsa.Options(durable=True))
    >>> cqsa.status("out.h5")
    <JobStatus 'out.h5': 100.00% done, finished>
    """
    return call_status(output_path(out))


@untraced
@with_aliases
def resume(
    out: str | os.PathLike[str],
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
) -> Any:
    """Continue an unfinished durable job from its last commit, with the settings that it was started with.

    Parameters
    ----------
    out : str or path-like
        The file that the job writes.
    device : str, optional
        Another device to continue on, such as "cpu" or "cuda". From there on, the bits of the result are those of that
        device.
    memory : int or str, optional
        Another memory budget, in bytes or as text such as "4GiB".
    max_time : float or str, optional
        Time limit in seconds, or as text such as "8h". When it is reached, the job commits its progress and raises
        JobStopped.
    progress : bool, default False
        Whether to show a progress bar.
    check_inputs : {"sampled", "full"}, default "sampled"
        How to check that the inputs hold the same data as when the job was started: by the hashes of sampled blocks, or
        by those of everything. See `Options`. File times and names do not matter.
    q, k, v, bias : str or DiskArray, optional
        Where an input is now, as "file.h5:/q" or an array of `cqsa_arrays.open`. By default it is looked for first at
        its old place relative to ``out``, then at the path that was given, relative to the working directory.
    mask : str, DiskArray or list of them, optional
        Likewise for the arrays of the mask, in the order in which they were combined.
    inputs : mapping, optional
        Likewise for the inputs of other operations, by name, such as "grad_output".

    Returns
    -------
    DiskArray, shape (batch, heads, Nq, Dv)
        The data set /out in the layout of the job, as `attention` returns it; for another operation, what that returns.
        Nothing is computed if the job is already finished.

    Raises
    ------
    JobStopped
        If ``max_time`` is reached. Another call continues from there.
    JobBusyError
        If other processes are computing everything that is left.
    ArgumentError
        If there is no such job, or if its inputs were arrays in memory. In that case repeat the call that started it.
    BudgetError, DeviceError, StorageError
        As for `attention`.

    Examples
    --------
    A finished job returns its output at once:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.ones((100, 16), "float32")
    >>> done = cqsa.attention(x, x, x, out="long.h5", options=cqsa.Options(durable=True))
    >>> cqsa.resume("long.h5", max_time="8h").shape
    (100, 16)
    """
    path = output_path(out)
    options = _options(max_time, progress, check_inputs)
    new_places = {"q": q, "k": k, "v": v, "bias": bias, "mask": mask, **(inputs or {})}
    if finished(path) is None:  # the job is unfinished, or there is none
        try:
            request = resumed(path, device=device, memory=memory, options=options, named=new_places)
            return returned(run_call(request))
        except (ArgumentError, StorageError):
            if finished(path) is None:  # otherwise another process has finished it
                raise
    return results_in(path)


@untraced
@with_aliases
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
        The number of the lane, which is now done or was already. None if there was no lane to take: other processes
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
    options = _options(max_time, progress, check_inputs)
    new_places = {"q": q, "k": k, "v": v, "bias": bias, "mask": mask, **(inputs or {})}
    share = Share(most_lanes=1, lane=lane)
    ended = take_lane(path, share, device=device, memory=memory, options=options, named=new_places)
    done_lane = lane_of(ended, lane)
    if done_lane is None and lane is not None:  # another process computes the lane that was asked for
        raise JobBusyError(f"{path}: {processes(ended)}")
    return done_lane


def lane_of(ended: Ended, lane: int | None) -> int | None:
    """Return the lane that is done after ``take_lane`` for ``lane``; None if there was none to take."""
    if ended.lanes:
        return ended.lanes[0]
    if ended.others and ended.left:
        return None
    return lane  # it was done before; any other processes compute the final step


def take_lane(
    out: str, share: Share, *, device: str | None, memory: int | str | None, options: Options,
    named: Mapping[str, Any] | None = None, stop: Stop | None = None,
) -> Ended:  # fmt: skip
    """Compute ``share`` of the job that writes ``out``. See ``share.run_share``."""
    if finished(out) is None:
        try:
            request = resumed(out, device=device, memory=memory, options=options, named=named, moves=False)
            ended, _ = work_on(request, share, stop)
            return ended
        except (ArgumentError, StorageError):
            if finished(out) is None:  # otherwise another process has finished it
                raise
    return Ended(NO_WORK)


def _options(max_time: float | str | None, progress: bool, check_inputs: str) -> Options:
    """Return the options of a call that continues a job. They are checked here, even if the job is finished."""
    check_depth(check_inputs)
    limit_s = None if max_time is None else parse_seconds(max_time, "max_time")
    return Options(durable=True, progress=progress, max_time=limit_s, check_inputs=check_inputs)


def returned(results: Mapping[str, Any]) -> Any:
    """Return the only result, or a tuple of several."""
    first, *others = results.values()
    return (first, *others) if others else first


def results_in(out: str, locking: Locking = False) -> Any:
    """Return the arrays of a finished output, as its call does."""
    stored = describe(out, locking=locking).attributes.get("reduction")
    try:
        reduction = Reduction.from_dict({} if stored is None else {"reduction": json.loads(str(stored))})
    except (ValueError, RecursionError) as error:
        raise StorageError(f"{out} is finished, but names {error}. Read it with cqsa.open.") from error
    return returned(stored_results(out, reduction, locking))


def finished(out: str | os.PathLike[str]) -> JobStatus | None:
    """Return the status of a finished job; None if it is unfinished or the file does not exist.

    Removes files left behind by runs that were killed just before they ended. Raises ArgumentError if no job has
    written the file.
    """
    path = output_path(out)
    folder = JobFolder(path)
    if not (folder.exists or os.path.exists(path)):
        folder.refresh()
    if folder.exists or not os.path.exists(path):
        return None
    job_status = status(path)
    if not job_status.finished:
        return None
    with suppress(OSError):  # read-only disk
        remove_remains(folder)
        remove_ended_passes(path)
    return job_status


def output_path(out: str | os.PathLike[str]) -> str:
    """Return ``out`` as text. Raises ArgumentError if it is not a path, or is one of the job's own files."""
    try:
        path = os.fsdecode(out)
    except TypeError:
        remedy = 'Name the file that the job writes, such as "out.h5".'
        raise ArgumentError("out", f"type {type(out).__name__}", "a path", remedy) from None
    stripped = path.rstrip(SEPARATORS)
    for suffix in (JOB_SUFFIX, PART_SUFFIX, PASSES_SUFFIX):
        output = stripped.removesuffix(suffix)
        if stripped.endswith(suffix) and is_unfinished(output):
            expected = "the file that the job writes, not a temporary file of the job"
            raise ArgumentError("out", repr(path), expected, f"Name {output!r}.")
    return target_of(path)
