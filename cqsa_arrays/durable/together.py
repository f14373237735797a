"""Several workers of a job in one process: one for each GPU, each in a thread of its own."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import compress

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

    def work(worker: Setup) -> Ended | None:
        try:
            return run_durable(worker, stop)
        except BaseException as error:  # noqa: BLE001  # raised below, unless the others finish the job
            errors.append(error)
            if len(errors) < len(setups) and not isinstance(error, JobStopped):
                logger.warning("%s has left the job to the others: %s", worker.plan.device, error)
            return None

    with closing(first.progress(begun.done_pairs)) as bar, ThreadPoolExecutor(len(setups), "cqsa-device") as pool:
        workers = [
            replace(one, progress=lambda _: bar, share=share, restart=False, moves=False, resumes=True)
            for one in setups
        ]
        try:
            while True:
                results = list(pool.map(work, workers))
                workers, ended = list(compress(workers, results)), list(filter(None, results))
                reports += [one.report for one in ended]
                finished = any(not one.others and not one.left for one in ended)
                if finished or all(results) or not workers:
                    break  # else the others have not waited for what has failed: they take it over
        except BaseException:
            stop.ask("interrupted")
            raise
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
    last = min(ended, key=lambda one: (one.left, len(one.others)))
    return Ended(report, last.others, left=last.left, plan=next((one.plan for one in ended if one.plan), None))
