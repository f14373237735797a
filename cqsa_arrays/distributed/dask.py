"""Runs functions on the workers of a Dask cluster, and takes and returns lazy Dask arrays."""

from __future__ import annotations

import os
import re
import secrets
import shutil
import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
from distributed import Client, Future

from ..calls.request import Request
from ..durable.passes import is_unfinished
from ..storage import DiskArray, check_target, read_whole
from .cluster import LOOK_S, Look, Run


def run_on_dask(client: Client, retries: int, resources: Mapping[str, float]) -> Run:
    """Return the function that runs others on the workers of ``client``."""

    def run(function: Callable[..., Any], arguments: tuple[Any, ...], count: int, look: Look) -> list[Any]:
        tasks: list[Future[Any]] = []

        def start() -> Future[Any]:
            task = client.submit(function, *arguments, pure=False, retries=retries, resources=dict(resources) or None)
            tasks.append(task)
            return task

        try:
            _run_all(client, tasks, start, count, look)
            return [task.result() for task in tasks]
        except BaseException:
            client.cancel(tasks)
            raise

    return run


def _run_all(
    client: Client, tasks: list[Future[Any]], start: Callable[[], Future[Any]], count: int, look: Look
) -> None:
    """Start ``count`` tasks, one for each worker at a time, and return when all have ended. Raises the first error.

    A task that waited for another one in its process would count as running: nobody else could take it over.
    """
    ended = threading.Event()  # distributed.wait uses the default client, which may be another one or none
    while (pending := [task for task in tasks if task.status == "pending"]) or len(tasks) < count:
        free = max(1, len(client.ncores())) - len(pending)
        for _ in range(min(count - len(tasks), free)):
            start().add_done_callback(lambda _: ended.set())
        ended.wait(LOOK_S)
        ended.clear()
        for task in tasks:
            if task.status not in ("pending", "finished"):
                task.result()
        look()


def is_lazy(array: Any) -> bool:
    """Whether ``array`` is a Dask array, which is not computed yet."""
    return type(array).__module__.startswith("dask.") and hasattr(array, "to_zarr")


class LazyInputs:
    """Has the workers of a cluster write lazy arrays, block by block, to the folder ``out + ".inputs"``.

    An unfinished job goes on with what was written for it. Otherwise arrays are written anew: Dask gives them names,
    but what a name stands for may have changed since.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._written: dict[str, str] = {}

    def write(self, array: Any, request: Request) -> Any:
        """Return the path of the Zarr array with the content of ``array``; other arrays as they are."""
        if not is_lazy(array):
            return array
        if array.name not in self._written:
            path = f"{request.out}.inputs/{re.sub(r'[^0-9A-Za-z-]', '-', array.name)}.zarr"
            goes_on = is_unfinished(request.out) and not request.options.restart
            if not (goes_on and os.path.exists(path)):
                self._write(array, path, request)
            self._written[array.name] = path
        return self._written[array.name]

    def _write(self, array: Any, path: str, request: Request) -> None:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        unfinished = f"{path}.{secrets.token_hex(4)}"
        try:
            plain = np.empty((0,) * array.ndim, array.dtype)
            values = array.map_blocks(partial(read_whole, argument="array"), meta=plain)  # Zarr would drop a mask
            written = values.rechunk(array.chunksize).to_zarr(unfinished, compute=False)  # Zarr needs equal blocks
            self._client.compute(written).result()
            if os.path.exists(path) and self._are_equal(path, unfinished):
                return  # the output may be there already, and name that copy
            check_target(request.out, (), overwrite=request.options.overwrite, of_job=True)
            shutil.rmtree(path, ignore_errors=True)
            os.rename(unfinished, path)
        finally:
            shutil.rmtree(unfinished, ignore_errors=True)

    def _are_equal(self, *paths: str) -> bool:
        from dask.array import from_zarr, map_blocks

        one, other = map(from_zarr, paths)
        if (one.shape, one.dtype, one.chunks) != (other.shape, other.dtype, other.chunks):
            return False
        return not self._client.compute(map_blocks(_differ, one, other, dtype=bool).any()).result()


def _differ(one: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Return for each element the same: whether any byte differs."""
    return np.full(one.shape, one.tobytes() != other.tobytes())


def lazy_result(found: DiskArray, query: Any) -> Any:
    """Return the output as a Dask array with the blocks of ``query``, read when they are needed."""
    from dask import array

    has_its_rows = found.shape[:-1] == query.shape[: found.ndim - 1] and "d" in found.layout.name
    return array.from_array(
        found, chunks=(*query.chunks[: found.ndim - 1], found.shape[-1]) if has_its_rows else "auto"
    )
