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
from .cluster import Run, unsendable
from .supervision import Supervisor, TaskHistory

logger = logging.getLogger("cqsa_arrays")
# How soon a new worker gets a task, and after how long the call says that it has no worker.
POLL_S, PATIENCE_S = 0.5, 30.0
# No worker has this resource, so tasks that need it only wait.
ANOTHER_WORKER = {"cqsa-another-worker": 1}
MAX_PLACEHOLDERS = 4096


def run_on_dask(client: Client, resources: Mapping[str, float]) -> Run:
    """Return the function that runs others on the workers of ``client``."""

    def run(function: Callable[..., Any], arguments: tuple[Any, ...], count: int, supervisor: Supervisor) -> list[Any]:
        with closing(_Tasks(client, function, arguments, resources, supervisor)) as tasks:
            return tasks.run(count)

    return run


class _Assignment(NamedTuple):
    """The idle ``worker`` for which a task was submitted, and whether Dask was told of it."""

    worker: str | None
    is_pinned: bool
    history: TaskHistory


class _Tasks:
    """Equal tasks, of which each worker gets one at a time.

    A process computes one lane at a time, and Dask takes a second task in it for running: no other worker could take
    that over. So the others are held back. Adaptive clusters count tasks and threads, and see placeholders instead.
    """

    def __init__(
        self, client: Client, function: Callable[..., Any], arguments: tuple[Any, ...], resources: Mapping[str, float],
        supervisor: Supervisor,
    ) -> None:  # fmt: skip
        self._client, self._function, self._arguments = client, function, arguments
        self._resources, self._supervisor = dict(resources), supervisor
        self._pending: dict[Future[Any], _Assignment] = {}
        self._successors: list[TaskHistory] = []
        self._placeholders: list[Future[Any]] = []
        self._known: set[str] = set()
        self._threads: dict[str, int] = {}  # of the workers that have the resources
        self._ended = threading.Event()  # distributed.wait uses the default client, which may be another one or none

    def run(self, count: int) -> list[Any]:
        """Return the results of at least ``count`` tasks. Raises the first error."""
        results, history, warn_at = list[Any](), self._supervisor.new_history(), time.monotonic() + PATIENCE_S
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
        if tasks := [*self._pending, *self._placeholders]:
            self._client.cancel(tasks)

    def _dispatch(self, left: int, new_history: TaskHistory) -> None:
        """Give tasks to idle workers, until ``left`` workers have one."""
        processing = self._client.processing()
        if processing.keys() != self._known:
            self._known, workers = set(processing), self._client.scheduler_info(n_workers=-1)["workers"]
            self._threads = {address: one["nthreads"] for address, one in workers.items() if self._is_suitable(one)}
        keys = {task.key for task in self._pending}
        # Dask gives the task of a dead worker to another one, where it may wait behind a second task.
        busy = {address for address, assigned in processing.items() if not keys.isdisjoint(assigned)}
        taken = busy | {one.worker for one in self._pending.values()}
        idle: list[str | None] = [address for address in self._threads if address not in taken]
        idle.sort(key=lambda address: len(processing.get(address, ())))
        unassigned = keys.difference(*processing.values())
        for task, (worker, is_pinned, history) in list(self._pending.items()):
            # If no worker was left, Dask keeps the task for the one that has died.
            if idle and is_pinned and worker not in processing and task.key in unassigned and task.status == "pending":
                del self._pending[task]
                unassigned.remove(task.key)
                self._client.cancel(task)
                self._successors.append(replace(history, deaths=history.deaths + 1))
        for address in (idle if idle or self._pending else [None])[: max(0, left - len(busy) - len(unassigned))]:
            history = self._successors.pop() if self._successors else new_history
            # Dask counts further deaths only if the task is meant for no particular worker.
            is_pinned = address is not None and not (history.deaths or self._resources)
            self._pending[self._submit(address if is_pinned else None)] = _Assignment(address, is_pinned, history)

    def _is_suitable(self, worker: Mapping[str, Any]) -> bool:
        return all(worker["resources"].get(name, 0) >= amount for name, amount in self._resources.items())

    def _submit(self, address: str | None) -> Future[Any]:
        # In a large cluster, Dask would choose workers in turn, idle or not. It does choose well for tasks that need
        # resources, which allow_other_workers would waive.
        where = (
            {"workers": [address], "allow_other_workers": True} if address else {"resources": self._resources or None}
        )
        try:
            task = self._client.submit(
                self._function, *self._arguments, key=self._new_key(), retries=self._supervisor.retries, **where
            )
        except (PicklingError, TypeError) as error:
            raise unsendable(error) from error
        task.add_done_callback(lambda _: self._ended.set())
        return task

    def _new_key(self) -> str:
        """Dask expects the same duration of tasks whose keys have the same prefix."""
        return f"cqsa{self._function.__name__}-{secrets.token_hex(16)}"

    def _signal_demand(self, left: int) -> None:
        """Keep a task for every thread of ``left`` workers in the scheduler."""
        threads = left * max(self._threads.values(), default=1)
        wanted = min(max(0, threads - len(self._pending)), MAX_PLACEHOLDERS) if left > 1 else 0
        if surplus := self._placeholders[wanted:]:
            del self._placeholders[wanted:]
            self._client.cancel(surplus)
        if keys := [self._new_key() for _ in range(wanted - len(self._placeholders))]:
            self._placeholders += self._client.map(int, range(len(keys)), key=keys, resources=ANOTHER_WORKER)

    def _collect(self) -> list[Any]:
        """Return the results of the tasks that have ended, and note those to be replaced."""
        results = []
        for task, (_, _, history) in list(self._pending.items()):
            if task.status in ("pending", "lost"):
                continue
            try:
                results.append(task.result(timeout=PATIENCE_S))
            except TimeoutError:
                if task.status != "error":  # its worker has died with the result, and Dask runs it again
                    continue
                raise
            except KilledWorker as error:
                if (successor := self._supervisor.after_deaths(history, error.allowed_failures + 1)) is None:
                    raise
                self._successors.append(successor)
            del self._pending[task]
        return results


def lazy_result(found: DiskArray, query: Any) -> Any:
    """Return the output as a Dask array with the blocks of ``query``, read when they are needed."""
    from dask import array

    has_its_rows = found.shape[:-1] == query.shape[: found.ndim - 1] and "d" in found.layout.name
    return array.from_array(
        found, chunks=(*query.chunks[: found.ndim - 1], found.shape[-1]) if has_its_rows else "auto"
    )
