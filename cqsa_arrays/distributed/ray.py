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

# The errors with which Ray gives up a task whose workers have died.
_DEATHS = ("WorkerCrashedError", "NodeDiedError", "LocalRayletDiedError", "OutOfMemoryError")


def run_on_ray(ray: ModuleType, request: Request, resources: Mapping[str, float]) -> Run:
    """Return the ``Run`` that sends functions to the workers of the cluster to which ``ray`` is connected."""
    needs = _needs(ray, request, resources)
    # Ray has arguments of its own for these three. The rest are custom resources.
    standard = {"num_cpus": needs.pop("CPU"), "num_gpus": needs.pop("GPU", 0), "memory": int(needs.pop("memory"))}

    def run(function: Callable[..., Any], arguments: tuple[Any, ...], count: int, supervisor: Supervisor) -> list[Any]:
        make_remote = ray.remote(**standard, resources=needs, max_retries=supervisor.retries, retry_exceptions=True)
        remote = make_remote(function)
        try:
            tasks = [remote.remote(*arguments) for _ in range(count)]
            pending = dict.fromkeys(tasks, supervisor.new_history())
        except (PicklingError, TypeError) as error:
            raise unsendable(error) from error
        results = []
        try:
            while pending:
                ready, _ = ray.wait(list(pending), timeout=POLL_S)
                for task in ready:
                    history = pending.pop(task)
                    try:
                        results += ray.get([task])
                    except tuple(getattr(ray.exceptions, name) for name in _DEATHS):
                        # Ray has given up after the first attempt and all retries. The supervisor allows a
                        # new task only if the job has committed work meanwhile.
                        successor = supervisor.after_deaths(history, supervisor.retries + 1)
                        if successor is None:
                            raise
                        pending[remote.remote(*arguments)] = successor
                supervisor.poll()
        finally:
            for task in pending:
                ray.cancel(task)
        return results

    return run


def _needs(ray: ModuleType, request: Request, resources: Mapping[str, float]) -> dict[str, float]:
    """Return ``resources``, with defaults for "CPU" and "memory": the threads of a task and its memory.

    The defaults are capped at what the largest suitable node has. A task that needs more would wait forever, although
    a budget is often not used up.
    """
    options = request.options
    threads = options.threads or 1
    on_gpu = request.device != "cpu" and (request.device != "auto" or resources.get("GPU", 0) > 0)
    argument = "host_memory" if on_gpu else "memory"
    budget = options.host_memory if on_gpu else request.memory
    budget_bytes = parse_bytes(budget, argument) if budget else 0
    defaults = {"CPU": threads, "memory": process_bytes(budget_bytes, threads, gpu=on_gpu)}

    needs = dict(resources)
    nodes = [node["Resources"] for node in getattr(ray, "nodes", list)() if node["Alive"]]
    for name, amount in defaults.items():
        suitable = [node for node in nodes if _offers(node, {"CPU": 1} | needs)]
        largest = max((node.get(name, 0) for node in suitable), default=amount)
        needs.setdefault(name, min(amount, largest))
    return needs


def _offers(node: Mapping[str, float], needs: Mapping[str, float]) -> bool:
    return all(node.get(name, 0) >= amount for name, amount in needs.items())
