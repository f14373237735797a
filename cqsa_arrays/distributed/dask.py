"""Runs functions on the workers of a Dask cluster, and returns lazy Dask arrays."""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from pickle import PicklingError
from typing import Any, NamedTuple

from distributed import Client, Future, KilledWorker

from ..storage import DiskArray
from ..storage.libraries.dask_arrays import computed_in_caller
from ..system.library_internals import dask_has_futures, dask_has_worker_here, holds_h5py_lock
from ..system.lost_threads import note_lost_threads
from .cluster import Run, unsendable
from .supervision import Supervisor, TaskHistory

logger = logging.getLogger("cqsa_arrays")
# A new worker gets a task within this time.
POLL_S = 0.5
# After this time without a worker, the call logs a warning. It also limits the wait for the result of an ended task.
PATIENCE_S = 30.0
# No worker has this resource, so tasks that need it only wait.
ANOTHER_WORKER = {"cqsa-another-worker": 1}
MAX_PLACEHOLDERS = 4096


def run_on_dask(client: Client, resources: Mapping[str, float]) -> Run:
    """Return the ``Run`` that sends functions to the workers of ``client``, or calls them if these would hang."""
    if _waits_for_caller(client):
        return _run_in_caller

    def run(function: Callable[..., Any], arguments: tuple[Any, ...], count: int, supervisor: Supervisor) -> list[Any]:
        with closing(_Tasks(client, function, arguments, resources, supervisor)) as tasks:
            return tasks.run(count)

    return run


def compute_on_dask(client: Client, array: Any, retries: int) -> Any:
    """Return the value of a Dask array. The workers of ``client`` compute it, unless they would hang."""
    if _waits_for_caller(client) and not dask_has_futures(array):
        note_lost_threads()
        return computed_in_caller(array)
    return client.compute(array, retries=retries).result()


def _waits_for_caller(client: Client) -> bool:
    """Whether workers are threads of this process, and would wait forever for h5py's lock, which the caller holds."""
    return holds_h5py_lock() and dask_has_worker_here(client)


def _run_in_caller(
    function: Callable[..., Any], arguments: tuple[Any, ...], count: int, supervisor: Supervisor
) -> list[Any]:
    results = []
    for _ in range(count):
        note_lost_threads()
        results.append(function(*arguments))
        supervisor.poll()
    return results


class _Assignment(NamedTuple):
    """The idle ``worker`` for which a task was submitted, and whether Dask was told to prefer that worker."""

    worker: str | None
    is_pinned: bool
    history: TaskHistory


class _Tasks:
    """Equal tasks, of which each worker gets one at a time.

    A process computes one lane at a time. A second task in the same process would wait, but Dask would count it as
    running, so no other worker could take it over. Tasks are therefore held back until a worker is idle. Adaptive
    clusters scale by the number of tasks and threads, so placeholder tasks stand in for those that are held back.
    """

    def __init__(
        self, client: Client, function: Callable[..., Any], arguments: tuple[Any, ...], resources: Mapping[str, float],
        supervisor: Supervisor,
    ) -> None:  # fmt: skip
        self._client = client
        self._function = function
        self._arguments = arguments
        self._resources = dict(resources)
        self._supervisor = supervisor
        self._pending: dict[Future[Any], _Assignment] = {}
        self._successors: list[TaskHistory] = []  # histories for the tasks that will replace those of dead workers
        self._placeholders: list[Future[Any]] = []
        self._workers: set[str] = set()  # the addresses of all workers, when last seen
        self._described: set[str] = set()  # the workers that the scheduler has described; its answer may omit some
        self._threads: dict[str, int] = {}  # by address, only for the workers that have the resources
        # The workers in ``_threads`` that take tasks now: not starting, paused or closing.
        self._running: list[str] = []
        # Set when a task ends. distributed.wait would use the default client, which may be another one or none.
        self._ended = threading.Event()

    def run(self, count: int) -> list[Any]:
        """Return the results of at least ``count`` tasks. Raises the first error."""
        results: list[Any] = []
        history = self._supervisor.new_history()
        warn_at = time.monotonic() + PATIENCE_S
        while self._pending or len(results) < count:
            self._dispatch(count - len(results), history)
            self._signal_demand(count - len(results))
            if self._threads:
                warn_at = time.monotonic() + PATIENCE_S
            elif time.monotonic() > warn_at:
                having = f" with the resources {self._resources}" if self._resources else ""
                logger.warning("waiting for a worker: the Dask cluster has none%s", having)
                warn_at = float("inf")
            self._ended.wait(POLL_S)
            self._ended.clear()
            results += self._collect()
            self._supervisor.poll()
        return results

    def close(self) -> None:
        tasks = [*self._pending, *self._placeholders]
        if tasks:
            self._client.cancel(tasks)

    def _dispatch(self, left: int, new_history: TaskHistory) -> None:
        """Give tasks to idle workers, until ``left`` workers have one.

        A task that replaces that of a dead worker inherits its count of deaths. Others begin with ``new_history``.
        """
        processing = self._client.processing()  # the keys of the tasks of each worker
        our_keys = {task.key for task in self._pending}
        # Dask gives the task of a dead worker to another one, where it may wait behind a second task.
        busy = {address for address, assigned in processing.items() if not our_keys.isdisjoint(assigned)}
        may_submit = len(busy) < min(left, len(self._threads))
        is_up_to_date = processing.keys() == self._workers and self._described == self._workers
        if may_submit or not is_up_to_date:
            self._update_workers(set(processing))
        unassigned = our_keys.difference(*processing.values())  # submitted, but with no worker yet
        taken = busy | self._reserved_workers(unassigned)
        idle: list[str | None] = [address for address in self._running if address not in taken]
        idle.sort(key=lambda address: len(processing.get(address, ())))  # the least busy workers first
        if idle:
            unassigned -= self._cancel_stranded(unassigned)
        elif not self._pending:
            idle = [None]  # no worker is available: submit one task for any worker
        wanted = max(0, left - len(busy) - len(unassigned))
        for address in idle[:wanted]:
            history = self._successors.pop() if self._successors else new_history
            # Dask counts further deaths only if the task is meant for no particular worker.
            is_pinned = address is not None and not (history.deaths or self._resources)
            task = self._submit(address if is_pinned else None)
            self._pending[task] = _Assignment(address, is_pinned, history)

    def _update_workers(self, addresses: set[str]) -> None:
        self._workers = addresses
        # Some versions of Dask answer from a cache, which may just have been cut to a few workers, or to none.
        described = self._client.scheduler_info(n_workers=-1).get("workers", {})
        workers = {address: info for address, info in described.items() if address in addresses}
        self._described = set(workers)
        self._threads = {address: info["nthreads"] for address, info in workers.items() if self._is_suitable(info)}
        self._running = [address for address in self._threads if workers[address]["status"] == "running"]

    def _reserved_workers(self, unassigned: set[Any]) -> set[str | None]:
        """Return the workers for which no further task is submitted.

        If Dask has placed a pinned task elsewhere, its worker is free for another one. That does not hold for a task
        that is not pinned, because Dask might choose the same busy worker again and again.
        """
        return {
            assignment.worker
            for task, assignment in self._pending.items()
            if task.key in unassigned or not assignment.is_pinned
        }

    def _cancel_stranded(self, unassigned: set[Any]) -> set[Any]:
        """Cancel the ``unassigned`` tasks that wait for a dead worker, note their successors, and return their keys.

        If no other worker was left when a worker died, Dask keeps its pinned task for it.
        """
        cancelled = set()
        for task, (worker, is_pinned, history) in list(self._pending.items()):
            if is_pinned and worker not in self._workers and task.key in unassigned and task.status == "pending":
                del self._pending[task]
                cancelled.add(task.key)
                self._client.cancel(task)
                self._successors.append(replace(history, deaths=history.deaths + 1))
        return cancelled

    def _is_suitable(self, worker: Mapping[str, Any]) -> bool:
        return all(worker["resources"].get(name, 0) >= amount for name, amount in self._resources.items())

    def _submit(self, address: str | None) -> Future[Any]:
        # In a large cluster, Dask would choose workers in turn, idle or not. It does choose well for tasks that need
        # resources, which allow_other_workers would waive.
        where: dict[str, Any]
        if address:
            where = {"workers": [address], "allow_other_workers": True}
        else:
            where = {"resources": self._resources or None}
        try:
            task = self._client.submit(
                self._function, *self._arguments, key=self._new_key(), retries=self._supervisor.retries, **where
            )
        except (PicklingError, TypeError) as error:
            raise unsendable(error) from error
        task.add_done_callback(lambda _: self._ended.set())
        return task

    def _new_key(self) -> str:
        """Return a unique key with the function as its prefix: Dask expects equal durations for equal prefixes."""
        return f"cqsa{self._function.__name__}-{secrets.token_hex(16)}"

    def _signal_demand(self, left: int) -> None:
        """Add or cancel placeholders, so that the scheduler has a task for every thread of ``left`` workers."""
        threads = left * max(self._threads.values(), default=1)
        wanted = min(max(0, threads - len(self._pending)), MAX_PLACEHOLDERS) if left > 1 else 0
        surplus = self._placeholders[wanted:]
        if surplus:
            del self._placeholders[wanted:]
            self._client.cancel(surplus)
        keys = [self._new_key() for _ in range(wanted - len(self._placeholders))]
        if keys:
            self._placeholders += self._client.map(int, range(len(keys)), key=keys, resources=ANOTHER_WORKER)

    def _collect(self) -> list[Any]:
        """Return the results of the tasks that have ended, and note those to be replaced."""
        results = []
        for task, assignment in list(self._pending.items()):
            if task.status in ("pending", "lost"):
                continue
            try:
                results.append(task.result(timeout=PATIENCE_S))
            except TimeoutError:
                if task.status != "error":  # its worker has died with the result, and Dask runs it again
                    continue
                raise
            except KilledWorker as error:
                successor = self._supervisor.after_deaths(assignment.history, error.allowed_failures + 1)
                if successor is None:
                    raise
                self._successors.append(successor)
            del self._pending[task]
        return results


def lazy_result(output: DiskArray, query: Any) -> Any:
    """Return the output as a Dask array with the blocks of ``query``, read when they are needed."""
    from dask import array

    row_rank = output.ndim - 1
    has_rows_of_query = output.shape[:-1] == query.shape[:row_rank] and "d" in output.layout.name
    chunks = (*query.chunks[:row_rank], output.shape[-1]) if has_rows_of_query else "auto"
    return array.from_array(output, chunks=chunks)
