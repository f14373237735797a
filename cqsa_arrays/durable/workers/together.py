"""Several workers of a job in one process: one for each GPU, each in a thread of its own."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

from ...system.errors import DeviceMemoryError, JobStopped, StopReason
from ...system.waits import result_of
from ...system.workers import Pool
from ..running import begin_smaller, run_durable
from ..setup import BEGIN, Setup, Share
from .free_lanes import Ended
from .stop import Stop

logger = logging.getLogger("cqsa_arrays")


def run_together(setups: Sequence[Setup], stop: Stop) -> Ended:
    """Run one job by a worker for each of ``setups``, which differ in their devices only. See ``run_durable``.

    If a worker fails, the others go on. Raises the first error if they do not finish the job.
    """
    first = setups[0]
    start = time.monotonic()
    # Once for all workers: begin the job, discard an old one, or move it to these devices. BEGIN computes no lane.
    begun = run_durable(replace(first, share=BEGIN), stop)
    if not begun.left and not os.path.isdir(first.folder.path):  # ``left`` counts the unfinished lanes
        return begun  # the job is finished already
    if 0 < begun.left < len(setups):
        logger.warning("only %d of %d GPUs compute: the job has too few unfinished lanes", begun.left, len(setups))
    bytes_read_before = first.inputs.bytes_read
    share = Share(has_siblings=True)
    reports = [begun.report]
    errors: list[BaseException] = []

    def work(worker: Setup) -> Ended | None:
        """Run one worker. Return None if it fails."""
        try:
            return run_durable(worker, stop)
        except KeyboardInterrupt:  # the pool may run this in the caller
            raise
        except BaseException as error:  # noqa: BLE001  # raised below, unless the others finish the job
            errors.append(error)
            if len(errors) < len(setups) and not isinstance(error, JobStopped):
                logger.warning("%s has left the job to the others: %s", worker.plan.device, error)
            return None

    with closing(first.progress(begun.done_pairs)) as bar, closing(Pool(len(setups), "device")) as pool:
        workers = [
            replace(setup, progress=lambda _: bar, share=share, restart=False, moves=False, resumes=True)
            for setup in setups
        ]
        try:
            # The others may have left before a worker failed. They then run again, to take over its lane.
            # ``workers`` keeps only those that have never failed.
            while True:
                futures = [pool.submit(work, worker) for worker in workers]
                results = [result_of(future) for future in futures]
                workers = [worker for worker, result in zip(workers, results, strict=True) if result is not None]
                ended = [result for result in results if result is not None]
                reports += [result.report for result in ended]
                finished = any(not result.others and not result.left for result in ended)
                has_failure = len(ended) < len(results)
                if finished or not has_failure or not workers:
                    break
        except BaseException:
            stop.ask(StopReason.INTERRUPTED)  # else leaving the pool would wait for the workers to finish the job
            raise
    if stopped := [error for error in errors if isinstance(error, JobStopped)]:
        raise stopped[0]
    if errors and not finished:
        if workers or not isinstance(errors[0], DeviceMemoryError):
            raise errors[0]
        # All workers have failed, the first for lack of device memory: begin again with a smaller plan.
        smaller = begin_smaller(first, errors[0], stop)
        plans = (replace(smaller.plan, device=setup.plan.device) for setup in setups)
        return run_together([replace(smaller, plan=plan) for plan in plans], stop)
    # The workers overlap in time and share their inputs, so these two are measured here and not summed.
    elapsed_s = time.monotonic() - start
    read_bytes = first.inputs.bytes_read - bytes_read_before
    report = replace(sum(reports[1:], reports[0]), elapsed_s=elapsed_s, input_read_bytes=read_bytes)
    furthest = min(ended, key=lambda result: (result.left, len(result.others)))
    job_plan = next((result.plan for result in ended if result.plan), None)
    return Ended(report, furthest.others, left=furthest.left, plan=job_plan)
