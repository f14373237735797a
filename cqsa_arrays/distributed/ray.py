"""Runs functions on the workers of a Ray cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pickle import PicklingError
from types import ModuleType
from typing import Any

from ..calls.request import Request
from ..system.units import parse_bytes
from .cluster import Run, process_bytes, unsendable
from .supervision import POLL_S, Supervisor

_DEATHS = ("WorkerCrashedError", "NodeDiedError", "LocalRayletDiedError", "OutOfMemoryError")


def run_on_ray(ray: ModuleType, request: Request, resources: Mapping[str, float]) -> Run:
    """Return the function that runs others on the workers of the cluster to which ``ray`` is connected."""
    needs = _needs(ray, request, resources)
    asked = {"num_cpus": needs.pop("CPU"), "num_gpus": needs.pop("GPU", 0), "memory": int(needs.pop("memory"))}

    def run(function: Callable[..., Any], arguments: tuple[Any, ...], count: int, supervisor: Supervisor) -> list[Any]:
        remote = ray.remote(**asked, resources=needs, max_retries=supervisor.retries, retry_exceptions=True)(function)
        try:
            pending = dict.fromkeys([remote.remote(*arguments) for _ in range(count)], supervisor.new_history())
        except (PicklingError, TypeError) as error:
            raise unsendable(error) from error
        results = []
        try:
            while pending:
                for task in ray.wait(list(pending), timeout=POLL_S)[0]:
                    history = pending.pop(task)
                    try:
                        results += ray.get([task])
                    except tuple(getattr(ray.exceptions, name) for name in _DEATHS):
                        if (successor := supervisor.after_deaths(history, supervisor.retries + 1)) is None:
                            raise
                        pending[remote.remote(*arguments)] = successor
                supervisor.poll()
        finally:
            for task in pending:
                ray.cancel(task)
        return results

    return run


def _needs(ray: ModuleType, request: Request, resources: Mapping[str, float]) -> dict[str, float]:
    """Return ``resources``, and by default the threads and memory of a task, as far as a node of the cluster has them.

    A task that needs more than any node has would wait for ever, though a budget is often not used up.
    """
    options, threads = request.options, request.options.threads or 1
    gpu = request.device != "cpu" and (request.device != "auto" or resources.get("GPU", 0) > 0)
    budget, name = (options.host_memory or 0, "host_memory") if gpu else (request.memory or 0, "memory")
    defaults = {"CPU": threads, "memory": process_bytes(budget and parse_bytes(budget, name), threads, gpu=gpu)}
    needs = dict(resources)
    nodes = [node["Resources"] for node in getattr(ray, "nodes", list)() if node["Alive"]]
    for name, amount in defaults.items():
        suitable = [node for node in nodes if all(node.get(key, 0) >= one for key, one in ({"CPU": 1} | needs).items())]
        needs.setdefault(name, min(amount, max((node.get(name, 0) for node in suitable), default=amount)))
    return needs
