"""Inspect a durable job, and continue it: to its end, or lane by lane in any number of workers.

A job is named by the file that it writes.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from ...durable import Ended, JobFolder, JobStatus, Share, Stop, refuse_unused_places_in_output
from ...durable.ending import remove_ended_passes, remove_remains
from ...durable.records.call_record import is_unfinished
from ...durable.status import call_status
from ...durable.workers.free_lanes import NO_WORK
from ...planner.reduction import Reduction
from ...storage import JOB_SUFFIX, PART_SUFFIX, DiskArray, Locking, describe, target_of
from ...storage.base.kept_files import keeps_files
from ...storage.base.output_names import PASSES_SUFFIX
from ...storage.metadata.conventions import trusting_scale_factors
from ...system.disks import SEPARATORS
from ...system.errors import ArgumentError, JobBusyError, StorageError
from ...system.units import parse_seconds
from ...system.untraced import untraced
from ...system.wording import type_phrase
from ..arguments import check_depth
from ..options import Options
from ..outputs.destinations import stored_results
from ..run import run_call, work_on
from .share import processes, resumed


@untraced
def status(out: str | os.PathLike[str]) -> JobStatus:
    """Return the progress of a durable job, without changing it.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    out : str or path-like
        The file that the job writes or has written.

    Returns
    -------
    JobStatus
        Whether the job is running, stopped or finished, how much of it is done, and how much time remains.

    Raises
    ------
    ArgumentError
        If there is no job for ``out``, either finished or unfinished.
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
@keeps_files
def resume(
    out: str | os.PathLike[str],
    *,
    device: str | None = None,
    memory: float | str | None = None,
    max_time: float | str | None = None,
    progress: bool | None = None,
    check_inputs: str = "sampled",
    q: Any = None,
    k: Any = None,
    v: Any = None,
    bias: Any = None,
    mask: Any = None,
    inputs: Mapping[str, Any] | None = None,
) -> DiskArray | tuple[DiskArray, ...]:
    """Continue an unfinished durable job from its last saved progress, with the settings that it was started with.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    out : str or path-like
        The file that the job writes.
    device : str, optional
        A different device to continue on, such as "cpu" or "cuda". The remaining work is then rounded as on that
        device, so the last bits of the result can change.
    memory : float or str, optional
        A different memory budget, in bytes or as text such as "4GiB". By default the job keeps its budget. If you pass
        ``device``, it gets the default budget of that device instead.
    max_time : float or str, optional
        A time limit, in seconds or as text such as "8h". At the limit, the job saves its progress and raises
        JobStopped.
    progress : bool, optional
        Whether to show a progress bar. By default it appears after five seconds, on a terminal or in a notebook.
    check_inputs : {"sampled", "full", "trust"}, default "sampled"
        How to check that the inputs are unchanged: by hashing a sample of blocks, or all the data. See `Options`. If
        the job has a hash of all the data, "sampled" compares it too for a file that was touched or replaced.
        Without that hash, only "trust" accepts a file with another modification time.
    q, k, v, bias : str or DiskArray, optional
        The new location of an input that has moved, such as "file.h5:/q". By default each input is looked for first at
        its old location relative to ``out``, and then at the path that was originally given, relative to the working
        directory.
    mask : str, DiskArray or list of them, optional
        The new locations of the mask's arrays, in the order in which they were combined.
    inputs : mapping, optional
        The new locations of other inputs, by name, such as ``{"grad_output": "new.h5:/grad"}``.

    Returns
    -------
    DiskArray or tuple of DiskArray
        The result in the output file, as the original call would have returned it. If the job is already finished,
        nothing is computed.

    Raises
    ------
    JobStopped
        If ``max_time`` is reached. Call the function again to continue.
    JobBusyError
        If other processes are already computing all the remaining work.
    ArgumentError
        If there is no such job. Also if its inputs were arrays in memory, in which case you continue the job by
        repeating the call that started it.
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
            with trusting_scale_factors(check_inputs):
                request = resumed(path, device=device, memory=memory, options=options, named=new_places)
            return returned(run_call(request))
        except (ArgumentError, StorageError):
            if finished(path) is None:  # otherwise another process has finished it
                raise
    else:
        refuse_unused_places_in_output(path, new_places)
    return results_in(path)


@untraced
@keeps_files
def run_lane(
    out: str | os.PathLike[str],
    lane: int | None = None,
    *,
    device: str | None = None,
    memory: float | str | None = None,
    max_time: float | str | None = None,
    progress: bool | None = None,
    check_inputs: str = "sampled",
    q: Any = None,
    k: Any = None,
    v: Any = None,
    bias: Any = None,
    mask: Any = None,
    inputs: Mapping[str, Any] | None = None,
) -> int | None:
    """Compute one lane (an independent share) of an unfinished durable job. After the last lane, finish the output.

    Any number of processes can call this function at the same time, even on different machines that share a file
    system. If a process dies, another process can continue its lane from the last saved progress. The result does not
    depend on which process computes which lane.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    out : str or path-like
        The file that the job writes. To create a job without computing anything, use ``cqsa attend --prepare``.
    lane : int, optional
        The index of the lane, starting at 0. The default is the first unfinished lane that no process is computing.
    device : str, optional
        Where to compute, such as another GPU of the same model as the job's GPU. The default is the job's device.
    memory, max_time, progress, check_inputs, q, k, v, bias, mask, inputs : optional
        As for `resume`.

    Returns
    -------
    int or None
        The index of the lane, which is now complete. None if no lane was available, because the job is finished or
        other processes are computing all the remaining work.

    Raises
    ------
    JobStopped
        If ``max_time`` is reached. Any worker can continue the lane later.
    JobBusyError
        If another process is computing ``lane``.
    ArgumentError
        If there is no such job or lane, or if the device would use different kernels than the job.
    BudgetError, DeviceError, StorageError
        As for `attention`. The job is kept, and other workers continue.

    Examples
    --------
    A worker calls the function in a loop. You can start the same loop in any number of processes:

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
    out: str, share: Share, *, device: str | None, memory: float | str | None, options: Options,
    named: Mapping[str, Any] | None = None, stop: Stop | None = None, explains_nan: bool = True,
) -> Ended:  # fmt: skip
    """Compute ``share`` of the job that writes ``out``. See ``work_on``."""
    if finished(out) is None:
        try:
            with trusting_scale_factors(options.check_inputs):
                request = resumed(
                    out, device=device, memory=memory, options=options, named=named, moves=False, is_lane=True
                )
            ended, _ = work_on(request, share, stop, explains_nan=explains_nan)
            return ended
        except (ArgumentError, StorageError):
            if finished(out) is None:  # otherwise another process has finished it
                raise
    else:
        refuse_unused_places_in_output(out, named or {})
    return Ended(NO_WORK)


def _options(max_time: float | str | None, progress: bool | None, check_inputs: str) -> Options:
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
        raise StorageError(f"{out} is finished, but its record names {error}. Read it with cqsa.open.") from error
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
        raise ArgumentError("out", type_phrase(out), "a path", remedy) from None
    stripped = path.rstrip(SEPARATORS)
    for suffix in (JOB_SUFFIX, PART_SUFFIX, PASSES_SUFFIX):
        output = stripped.removesuffix(suffix)
        if stripped.endswith(suffix) and is_unfinished(output):
            expected = "the file that the job writes, not a temporary file of the job"
            sentence = f"{path} is a temporary file of a job"
            remedy = f"Name {output!r}, the file that the job writes."
            raise ArgumentError("out", repr(path), expected, remedy, sentence=sentence)
    return target_of(path)
