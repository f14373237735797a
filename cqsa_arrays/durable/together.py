"""Several workers of a job in one process: one for each GPU, each in a thread of its own."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing
from dataclasses import replace

from ..system.errors import DeviceMemoryError, JobStopped
from .lanes import Ended
from .running import begin_smaller, run_durable
from .setup import BEGIN, Setup, Share
from .stop import Stop

logger = logging.getLogger("cqsa_arrays")


def run_together(setups: Sequence[Setup], stop: Stop) -> Ended:
    """Run one job by a worker for each of ``setups``, which differ in their devices only. See ``run_durable``.

    If a worker fails, the others go on. Raises the first error if they do not finish the job.
    """
    first, start = setups[0], time.monotonic()
    # Once: begin the job, discard an old one, or move it to these devices.
    begun = run_durable(replace(first, share=BEGIN), stop)
    if not begun.left and not os.path.isdir(first.folder.path):
        return begun
    if 0 < begun.left < len(setups):
        logger.warning("only %d of %d GPUs compute: the job has too few unfinished lanes", begun.left, len(setups))
    before, share = first.inputs.bytes_read, Share(has_siblings=True)
    reports, errors = [begun.report], list[BaseException]()
    with closing(first.progress(begun.done_pairs)) as bar:
        workers = [
            replace(one, progress=lambda _: bar, share=share, restart=False, moves=False, resumes=True)
            for one in setups
        ]
        while True:
            ended, failed = _run_each(workers, stop)
            reports += [one.report for one in ended]
            errors += failed.values()
            workers = [worker for number, worker in enumerate(workers) if number not in failed]
            finished = any(not one.others and not one.left for one in ended)
            if finished or not failed or not workers:
                break  # else the others have not waited for what has failed: they take it over
    if stopped := [error for error in errors if isinstance(error, JobStopped)]:
        raise stopped[0]
    if errors and not finished:
        if workers or not isinstance(errors[0], DeviceMemoryError):
            raise errors[0]
        smaller = begin_smaller(first, errors[0], stop)
        plans = (replace(smaller.plan, device=one.plan.device) for one in setups)
        return run_together([replace(smaller, plan=plan) for plan in plans], stop)
    elapsed_s, read = time.monotonic() - start, first.inputs.bytes_read - before
    report = replace(sum(reports[1:], reports[0]), elapsed_s=elapsed_s, input_read_bytes=read)
    others, left = ((), 0) if finished else (ended[-1].others, ended[-1].left)
    return Ended(report, others, left=left, plan=next((one.plan for one in ended if one.plan), None))


def _run_each(workers: Sequence[Setup], stop: Stop) -> tuple[list[Ended], dict[int, BaseException]]:
    """Run all ``workers`` to their ends; return these in their order, and the errors by the number of the worker."""
    ended, failed = list[Ended](), dict[int, BaseException]()
    with ThreadPoolExecutor(len(workers), "cqsa-device") as pool:
        tasks = {pool.submit(run_durable, worker, stop): number for number, worker in enumerate(workers)}
        try:
            for task in as_completed(tasks):
                if (error := task.exception()) is None:
                    ended.append(task.result())
                else:
                    failed[tasks[task]] = error
                    if len(failed) < len(workers) and not isinstance(error, JobStopped):
                        logger.warning("%s has left the job to the others: %s", workers[tasks[task]].plan.device, error)
        except BaseException:
            stop.ask("interrupted")
            raise
    return ended, failed
