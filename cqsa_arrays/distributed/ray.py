"""Runs functions on the workers of a Ray cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from .cluster import LOOK_S, Look, Run


def run_on_ray(ray: ModuleType, retries: int, resources: Mapping[str, float]) -> Run:
    """Return the function that runs others on the workers of the cluster to which ``ray`` is connected."""
    asked = {"num_cpus": resources.get("CPU", 1), "num_gpus": resources.get("GPU", 0)}
    others = {name: amount for name, amount in resources.items() if name not in ("CPU", "GPU")}

    def run(function: Callable[..., Any], arguments: tuple[Any, ...], count: int, look: Look) -> list[Any]:
        remote = ray.remote(**asked, resources=others, max_retries=retries)(function)
        tasks = [remote.remote(*arguments) for _ in range(count)]
        pending = tasks
        try:
            while pending:
                done, pending = ray.wait(pending, timeout=LOOK_S)
                ray.get(done)  # raises the error of a task
                look()
            return list(ray.get(tasks))
        except BaseException:
            for task in pending:
                ray.cancel(task)
            raise

    return run
