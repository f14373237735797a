"""Attention on a Dask or Ray cluster, for arrays in files that all workers see.

Needs the package ``distributed`` or ``ray``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from inspect import signature
from typing import TYPE_CHECKING, Any

from ..calls.checks.distance_units import with_checked_units
from ..calls.options import Options
from ..calls.request import Request, describe_arguments
from ..calls.resumable.control import returned
from ..storage.kinds.computed import DaskArray
from ..system.errors import ArgumentError
from ..system.lost_threads import warns_of_lost_threads
from ..system.wording import type_phrase
from .cluster import attend_on, default_lanes
from .copies import Copies
from .forecast import Forecast, forecast

if TYPE_CHECKING:
    from numpy.typing import ArrayLike

    from ..operations.entry import Array

__all__ = ["Forecast", "attend", "forecast", "run"]

DEFAULTS = Options()


def attend(
    client: Any,
    q: Any,
    k: Any,
    v: Any,
    *,
    out: Any,
    memory: float | str,
    lanes: int | None = None,
    causal: bool = False,
    mask: Any = None,
    scale: ArrayLike | None = None,
    softcap: float | None = None,
    score: Any = None,
    bias: Any = None,
    layout: str | None = None,
    device: str = "auto",
    dtype: Any = None,
    options: Options = DEFAULTS,
    retries: int = 3,
    resources: Mapping[str, float] | None = None,
) -> Array:
    """Compute attention on all workers of a Dask or Ray cluster, and write the result to a file.

    No arrays are sent between processes. The call runs as a durable job, in which each worker reads the inputs and
    writes the output itself. If a worker dies, other workers continue its share. If the scheduler or the calling
    process ends, call the function again to continue from the last saved progress.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    client : distributed.Client or module
        For `Dask <https://distributed.dask.org>`_, a client of any cluster, such as a ``LocalCluster`` or a cluster
        from dask-cuda or dask-jobqueue. For `Ray <https://docs.ray.io>`_, the module ``ray``, after ``ray.init()``.
    q, k, v : str, path-like or array_like
        Arrays in files that every worker can read under the same path. Pass names such as "file.h5:/q", or arrays
        opened with `cqsa_arrays.open`, h5py, zarr or ``np.memmap``. Dask and xarray arrays are first copied, block by
        block, to the folder ``out + ".inputs"``.
    out : str or path-like
        The file to write, as for `attention`.
    memory : float or str
        The memory budget of each worker process, in bytes or as text such as "2GiB". Dask kills a worker that exceeds
        its own memory limit, so keep the budget at least 500 MiB below that limit.
    lanes : int, optional
        The number of lanes, which are independent shares of the work. A process computes one lane at a time, even if it
        has several threads. Use several lanes per worker, so that the workers finish together. The last bits of the
        result depend on this number, but not on the cluster. The default is 16, or the number of the unfinished job.
    causal, mask, scale, softcap, score, bias, layout, dtype : optional
        As for `attention`. Arrays for ``mask`` and ``bias`` must also be in files.
    device : str, default "auto"
        Where each worker computes.
    options : Options, optional
        As for `attention`. Set ``threads`` to the number of processors that each worker has.
    retries : int, default 3
        How many times a task is restarted after an error or after its worker dies. Unless ``retries`` is 0, a lost
        worker does not use up a retry if the job has saved progress since the previous loss.
    resources : mapping, optional
        The resources that each task requires, such as ``{"GPU": 1}``. The call waits until a worker offers them. With
        Ray, "CPU" defaults to ``options.threads`` or 1, and "memory" to the budget plus the memory of the process
        itself.

    Returns
    -------
    DiskArray or dask.array.Array
        The array /out in the file. It is a lazy Dask array if ``q`` is a Dask array.

    Raises
    ------
    ArgumentError
        If an input is not in a file, or an argument is invalid.
    distributed.KilledWorker, ray.exceptions.WorkerCrashedError
        If workers keep dying before the job saves any progress, for example because they run out of memory.
    BudgetError, DeviceError, StorageError
        As for `attention`.

    Examples
    --------
    >>> import cqsa_arrays.distributed
    >>> from distributed import Client
    >>> with Client("tcp://scheduler:8786") as client:  # doctest: +SKIP
    ...     out = cqsa_arrays.distributed.attend(
    ...         client, "qkv.h5:/q", "qkv.h5:/k", "qkv.h5:/v", out="out.h5", causal=True, memory="16GiB"
    ...     )
    """
    request = Request(
        arguments=describe_arguments(q=q, k=k, v=v, bias=bias), causal=causal, mask=mask, scale=scale, softcap=softcap,
        score=score, layout=layout, memory=memory, device=device, dtype=dtype, out=out, options=options,
    )  # fmt: skip
    return _run(client, request, lanes, retries, resources)


def run(
    client: Any,
    operation: Any,
    *arguments: Any,
    out: Any,
    memory: float | str,
    lanes: int | None = None,
    retries: int = 3,
    resources: Mapping[str, float] | None = None,
    **keywords: Any,
) -> Array | tuple[Array, ...]:
    """Compute any operation on a cluster, in the same way that `attend` computes attention.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    client : distributed.Client or module
        As for `attend`.
    operation : function
        A function of this package that writes a file, such as `cqsa_arrays.top_k` or `cqsa_arrays.attention_backward`.
    *arguments
        The positional arguments of the operation. All arrays, including weights, must be given as for `attend`.
    out, memory, lanes, retries, resources
        As for `attend`. If the operation makes several passes over the data, each pass has this number of lanes.
    **keywords
        The keyword arguments of the operation.

    Returns
    -------
    DiskArray, dask.array.Array or tuple of them
        The arrays in the output file. They are lazy Dask arrays if the first argument is a Dask array.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `attend` and for the operation.

    Examples
    --------
    >>> import cqsa_arrays as cqsa, cqsa_arrays.distributed
    >>> scores, indices = cqsa.distributed.run(  # doctest: +SKIP
    ...     client, cqsa.top_k, "qk.h5:/q", "qk.h5:/k", 10, out="best.h5", memory="16GiB"
    ... )
    """
    if not hasattr(operation, "request"):
        name = getattr(operation, "__name__", type(operation).__name__)
        raise ArgumentError("operation", name, "a function such as cqsa.top_k", "Pass it without calling it.")
    if "out" not in signature(operation).parameters:
        remedy = "Use attention and log_sum_exp, which give the same information."
        sentence = f"{operation.__name__} writes no file, so it cannot run on a cluster"
        raise ArgumentError("operation", operation.__name__, "a function that writes a file", remedy, sentence=sentence)
    options = keywords.get("options", Options())
    if isinstance(options, Options):  # ``map_rows`` hashes what its function holds only for a durable job
        keywords["options"] = replace(options, durable=True)
    request = operation.request(*arguments, out=out, memory=memory, **keywords)
    return _run(client, request, lanes, retries, resources)


@warns_of_lost_threads
def _run(client: Any, request: Request, lanes: int | None, retries: int, resources: Mapping[str, float] | None) -> Any:
    """Run ``request`` as a durable job on Ray or Dask, depending on ``client``."""
    if lanes is None:
        lanes = default_lanes(request.out, request.options)
    request = replace(request, options=replace(request.options, durable=True, lanes=lanes))
    request = with_checked_units(request)  # the copies that workers read have no units

    if getattr(client, "__name__", "") == "ray":
        from .ray import run_on_ray

        results = attend_on(run_on_ray(client, request, resources or {}), request, Copies(), retries)
        return returned(results)

    if not hasattr(client, "submit") or not hasattr(client, "ncores"):
        expected = "a distributed.Client, or the module ray"
        raise ArgumentError("client", type_phrase(client), expected, "Connect to a cluster first.")
    from .dask import compute_on_dask, lazy_result, run_on_dask

    # Dask arrays are first copied to files. The cluster computes these copies.
    copies = Copies(lambda array: compute_on_dask(client, array, retries))
    results = attend_on(run_on_dask(client, resources or {}), request, copies, retries)
    first_input = next(iter(request.arguments.values()))
    if isinstance(first_input, DaskArray):
        results = {name: lazy_result(result, first_input.given) for name, result in results.items()}
    return returned(results)
