"""Each use of an undocumented attribute of pandas, xarray, Dask, Zarr, PyTorch, threadpoolctl or an HDF5 library.

``cupy_internals`` has those of CuPy, and ``compiled`` those of Numba. Most of these functions find the memory or the
file behind an array, so that a call does not overwrite its own input, and notices if that input changes. The libraries
have no public way to them that never loads or copies the array.

``tests/system/test_library_internals.py`` reads each attribute from a real object, and fails if it is gone.
"""

from __future__ import annotations

import copy
import itertools
import math
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from .lazy_loading import LazyModule

if TYPE_CHECKING:
    import numpy as np
else:
    np = LazyModule("numpy")

# ``dask.array.from_array`` keeps its argument in the graph, under this prefix and the name of the result.
_DASK_ORIGINAL = "original-"
# The keys of a table's shuffle on disk, or between workers, contain one of these. A shuffle by tasks keeps the order.
_DASK_UNORDERED_SHUFFLES = ("zpartd-", "shuffle-transfer-", "hash-join-transfer-")

_LOST_ATTRIBUTES: ContextVar[dict[str, str] | None] = ContextVar("lost_attributes", default=None)


def _required(owner: Any, name: str, library: str) -> Any:
    """Return the attribute ``name``, which every object like ``owner`` has. If it is gone, note it and return None."""
    value = getattr(owner, name, None)
    if value is None and not hasattr(type(owner), name):  # a property also fails if its file is closed
        lost = _LOST_ATTRIBUTES.get()
        if lost is not None:
            lost[library] = name
    return value


@contextmanager
def noting_lost_attributes() -> Iterator[dict[str, str]]:
    """Yield a dictionary that receives, by library, an attribute that is gone and that the block needed for tracing."""
    lost: dict[str, str] = {}
    token = _LOST_ATTRIBUTES.set(lost)
    try:
        yield lost
    finally:
        _LOST_ATTRIBUTES.reset(token)


# ---- pandas


def pandas_contents(array: Any) -> list[Any]:
    """Return the arrays directly inside a table, column, index or extension array of pandas; [] for unknown kinds."""
    pandas = sys.modules["pandas"]
    if isinstance(array, (pandas.DataFrame, pandas.Series)):
        return [block.values for block in _pandas_blocks(array)]
    if isinstance(array, pandas.arrays.SparseArray):
        return [array.sp_values]
    if isinstance(array, pandas.arrays.ArrowExtensionArray):
        return _arrow_buffers(array)
    is_masked = isinstance(array, (pandas.arrays.BooleanArray, pandas.arrays.FloatingArray, pandas.arrays.IntegerArray))
    is_flat_index = isinstance(array, pandas.Index) and not isinstance(array, pandas.MultiIndex)
    values = _required(array, "_data", "pandas") if is_masked or is_flat_index else None
    return [] if values is None else [values]


def _pandas_blocks(table: Any) -> tuple[Any, ...]:
    manager = _required(table, "_mgr", "pandas")
    if manager is None:
        return ()
    return _required(manager, "blocks", "pandas") or ()


def _arrow_buffers(array: Any) -> list[np.ndarray]:
    chunked = _required(array, "_pa_array", "pandas")
    if chunked is None:
        return []
    buffers = (buffer for chunk in chunked.chunks for buffer in chunk.buffers())
    return [np.frombuffer(buffer, np.uint8) for buffer in buffers if buffer is not None]


# ---- xarray


def xarray_contents(array: Any) -> Any:
    """Return the array in a DataArray or Variable; None for all else. The public ``data`` would load a file."""
    xarray = sys.modules.get("xarray")
    if xarray is None:
        return None
    variable = array.variable if isinstance(array, xarray.DataArray) else array
    return _required(variable, "_data", "xarray") if isinstance(variable, xarray.Variable) else None


def xarray_wrapped(array: Any) -> Any:
    """Return the next array inside a DataArray, a Variable, a lazy indexer of xarray or its handle of a backend.

    Return None if it is unknown. This may open the backend's file.
    """
    xarray = sys.modules["xarray"]
    if isinstance(array, (xarray.DataArray, xarray.Variable)):
        return xarray_contents(array)
    if hasattr(type(array), "get_array"):
        return array.get_array()
    return getattr(array, "array", None)


def _xarray_layers(array: Any) -> Iterator[Any]:
    """Yield the wrappers around the elements of a lazy DataArray or Variable, the outermost first. Opens no file."""
    is_in_dask_graph = type(array).__name__ == "ImplicitToExplicitIndexingAdapter"
    layer = array if is_in_dask_graph else xarray_contents(array)
    while type(layer).__module__.startswith("xarray."):
        yield layer
        layer = getattr(layer, "array", None)


def is_lazy_in_xarray(array: Any) -> bool:
    """Whether ``array`` is a DataArray or Variable that xarray itself reads for each slice, without Dask."""
    return next(_xarray_layers(array), None) is not None


def xarray_vectorized_selection(array: Any) -> tuple[Any, tuple[np.ndarray, ...]] | None:
    """Return a lazy Variable, and the indices by which ``array`` selects its elements as in NumPy; or else None.

    That is how xarray records a lazy transposition.
    """
    layer = xarray_contents(array)
    if type(layer).__name__ != "LazilyVectorizedIndexedArray":
        return None
    with suppress(AttributeError, ImportError):  # xarray itself then reads the selection, more slowly
        from xarray import Variable
        from xarray.core.indexing import LazilyIndexedArray

        names = [f"axis_{axis}" for axis in range(layer.array.ndim)]
        return Variable(names, LazilyIndexedArray(layer.array)), layer.key.tuple
    return None


def xarray_selections(array: Any) -> list[tuple[Any, ...]]:
    """Return the keys by which a lazy DataArray or Variable has been selected or transposed, the outermost first."""
    keys = (getattr(layer, "key", None) for layer in _xarray_layers(array))
    return [key.tuple for key in keys if key is not None and hasattr(key, "tuple")]


def xarray_selected_indices(array: Any) -> list[np.ndarray]:
    """Return the arrays of indices in those keys."""
    return [indices for key in xarray_selections(array) for indices in key if isinstance(indices, np.ndarray)]


def netcdf4_engine_handle(array: Any) -> Any:
    """Return xarray's handle of the variable of netCDF4 behind a lazy array; None unless it keeps such a file open.

    It is also None if xarray lacks an attribute that ``netcdf4_engine_variable`` or ``xarray_selected_indices`` reads.
    """
    for layer in _xarray_layers(array):
        kind = type(layer).__name__
        if kind.endswith("IndexedArray") and not hasattr(getattr(layer, "key", None), "tuple"):
            return None
        if kind == "NetCDF4ArrayWrapper":
            store = getattr(layer, "datastore", None)
            stays_open = not getattr(store, "autoclose", True)
            return layer if stays_open and hasattr(store, "lock") and hasattr(layer, "get_array") else None
    return None


def netcdf4_engine_variable(handle: Any) -> tuple[Any, Any]:
    """Return the variable of such a handle, and xarray's lock for it. This may open its file again."""
    return handle.get_array(), handle.datastore.lock


def is_of_scipy_engine(array: Any) -> bool:
    """Whether ``array`` is xarray's handle of a variable in a classic netCDF file that SciPy has opened."""
    return type(array).__name__ == "ScipyArrayWrapper"


def scipy_engine_variable(handle: Any) -> tuple[Any, str]:
    """Return the ``scipy.io.netcdf_file`` of such a handle, and the name of its variable."""
    return handle.datastore.ds, handle.variable_name


# ---- Dask


def dask_originals(array: Any) -> Iterator[Any]:
    """Yield the arrays that a Dask array slices, and keeps under keys of their own."""
    for key in _dask_layers(array):
        if isinstance(key, str) and key.startswith(_DASK_ORIGINAL):
            yield array.dask[key]


def dask_inlined(array: Any) -> Iterator[Any]:
    """Yield the arrays of other libraries than NumPy that a Dask array slices, and keeps as arguments of its layers."""
    for layer in _dask_layers(array).values():
        for argument, _ in getattr(layer, "indices", ()):
            if _is_foreign_array(argument):
                yield argument


def dask_optimized_sources(array: Any) -> Iterator[Any]:
    """Yield the arrays that a Dask array slices in the layers that ``dask.optimize`` has made, each once."""
    sources: dict[int, Any] = {}
    for layer in _optimized_layers(getattr(array, "dask", None)).values():
        for key, task in layer.items():
            is_original = isinstance(key, str) and key.startswith(_DASK_ORIGINAL)
            sources |= {id(part): part for part in _parts_of(task) if is_original or _is_foreign_array(part)}
    yield from sources.values()


def _is_foreign_array(value: Any) -> bool:
    return hasattr(value, "shape") and not isinstance(value, (np.ndarray, np.generic, np.dtype, type))


def _optimized_layers(graph: Any) -> dict[Any, Any]:
    """Return by name the layers that hold the tasks of a whole graph, as ``dask.optimize`` leaves it."""
    layers = getattr(graph, "layers", {})
    return {name: layer for name, layer in layers.items() if not graph.dependencies[name] and _is_graph(name, layer)}


def _is_graph(name: Any, layer: Any) -> bool:
    """Whether a layer that needs no other has tasks of several kinds. Its first task tells, which takes no time."""
    if type(layer).__name__ != "MaterializedLayer" or not len(layer):
        return False
    key = next(iter(layer))
    if isinstance(key, str):
        return len(layer) > 1
    task = layer[key]
    if type(task).__name__ not in ("Alias", "Task"):
        return bool(_name_of(key) != name)
    return bool(_name_of(key) != name or task.dependencies or _is_subgraph(task) or task.func in _dask_getters())


def _name_of(key: Any) -> Any:
    return key[0] if isinstance(key, tuple) else key


def _is_subgraph(task: Any) -> bool:
    """Whether ``task`` runs several fused tasks, which its first argument has by key."""
    return getattr(getattr(task, "func", None), "__name__", None) == "_execute_subgraph"


def dask_task_parts(array: Any) -> Iterator[Any]:
    """Yield the functions and constant arguments of one task of each name in the graph. No task is built."""
    for layer in _dask_layers(array).values():
        if hasattr(layer, "indices"):  # one task stands for all chunks
            constants = [argument for argument, index in layer.indices if index is None]
            yield from _parts_of([layer.task, constants])
        elif layer.is_materialized():
            tasks = {(_name_of(key), type(task)): task for key, task in layer.items()}  # an alias may have its name
            yield from _parts_of(list(tasks.values()))


def _parts_of(task: Any) -> Iterator[Any]:
    waiting = [task]
    while waiting:
        part = waiting.pop()
        if type(part) in (tuple, list):
            waiting += part
        elif type(part) is dict:
            waiting += part.values()
        elif isinstance(part, partial):
            waiting += part.func, part.args, part.keywords
        elif type(part).__module__ == "dask._task_spec":
            waiting += [getattr(part, name) for name in ("func", "args", "kwargs", "value") if hasattr(part, name)]
        else:
            yield part


def dask_has_used_generator(parts: Iterable[Any]) -> bool:
    """Whether the ``dask_task_parts`` are those of ``Generator.choice``, whose state advances with each compute."""
    return any(type(part).__name__ == "function" and part.__name__ == "_choice_rng" for part in parts)


def dask_called_methods(parts: Iterable[Any]) -> set[str]:
    """Return the names of the methods that these ``dask_task_parts`` call by name."""
    return {part.method for part in parts if type(part).__name__ == "methodcaller" and hasattr(part, "method")}


def dask_largest_chunk_bytes(array: Any) -> int:
    """Return the size of the largest chunk of any array in the graph, as far as its layers tell."""
    largest = 0
    for layer in _dask_layers(array).values():
        facts = layer.collection_annotations or {}
        size_bytes = math.prod(facts.get("chunksize", (0,))) * np.dtype(facts.get("dtype")).itemsize
        if size_bytes > largest:  # Dask's unknown lengths are NaN
            largest = size_bytes
    return largest


def dask_has_same_tasks(first: Any, second: Any) -> bool:
    """Whether two Dask arrays surely compute the same. Their names do not tell, because users may choose them."""
    layers, others = _dask_layers(first), _dask_layers(second)
    if not layers or layers.keys() != others.keys():
        return first is second
    with suppress(RuntimeError):  # Dask may be set to refuse what it cannot hash
        return all(
            layer is others[name] or _token_of(layer) == _token_of(others[name]) for name, layer in layers.items()
        )
    return False


def _token_of(layer: Any) -> str:
    from dask.base import tokenize

    if hasattr(layer, "indices"):
        return tokenize(layer.task, layer.indices, layer.output_indices, layer.io_deps)
    return tokenize(dict(layer))


def dask_shared_elements(array: Any, axis: int, indices: Iterable[int]) -> float:
    """Estimate the elements produced by the tasks that the chunks at each of these ``indices`` along ``axis`` need.

    Nothing is computed. Chunks in memory are no tasks. The result is 0 for an array that is built from expressions.
    """
    return sum(_dask_shared_layers(array, axis, indices).values())


def dask_shares_unsized_tasks(array: Any, axis: int, indices: Iterable[int]) -> bool:
    """Whether those chunks share tasks that ``dask_shared_elements`` leaves out, as of a table or a delayed value."""
    from dask.core import istask

    layers = _dask_layers(array)
    optimized = _optimized_layers(array.dask)
    for key in set.intersection(*(_dask_needed_keys(array, axis, index) for index in indices)):
        layer = layers.get(_name_of(key))
        facts = None if layer is None else layer.collection_annotations
        if facts and layer is not None and _name_of(key) not in optimized:
            elements = math.prod(facts.get("shape", (0,)))
            if elements < array.size / 2 or (len(layer) > 1 and not math.isnan(elements)):
                continue
        task = array.dask[key]
        if istask(task) and type(task).__name__ != "DataNode":
            return True
    return False


def dask_waiting_bytes(array: Any, axis: int, indices: Iterable[int]) -> float:
    """Estimate the bytes of those shared tasks that wait for a reduction while all of ``array`` is computed.

    These are the ones that an unshared layer reads too, as ``x`` is in ``x - x.mean()``.
    """
    shared = _dask_shared_layers(array, axis, indices)
    if not shared:
        return 0
    layers = _dask_layers(array)
    read_later = set().union(*(array.dask.dependencies[name] for name in layers if name not in shared))
    itemsizes = {name: np.dtype(layers[name].collection_annotations.get("dtype")).itemsize for name in shared}
    return sum(elements * itemsizes[name] for name, elements in shared.items() if name in read_later)


def _dask_shared_layers(array: Any, axis: int, indices: Iterable[int]) -> dict[str, float]:
    """Return ``dask_shared_elements`` by the name of each layer."""
    from dask.core import istask

    layers = _dask_layers(array)
    if not layers:
        return {}
    shared = set.intersection(*(_dask_needed_keys(array, axis, index) for index in indices))
    elements: dict[str, float] = {}
    for key in shared:
        layer = layers.get(key[0]) if isinstance(key, tuple) else None
        if layer is None or not layer.collection_annotations:  # it is not the layer of an array
            continue
        if len(layer) == 1:  # if a single chunk of a file is divided, Dask reads only the part that a slice needs
            continue
        if layer.is_materialized() and not istask(layer[key]):
            continue
        layer_elements = math.prod(layer.collection_annotations.get("shape", (0,)))
        if not math.isnan(layer_elements):  # Dask's unknown lengths are NaN
            elements[key[0]] = elements.get(key[0], 0) + layer_elements / len(layer)
    return elements


def _dask_needed_keys(array: Any, axis: int, index: int) -> set[Any]:
    """Return the keys of the graph that the chunks at ``index`` along ``axis`` need."""
    ranges = [range(count) for count in array.numblocks]
    ranges[axis] = range(index, index + 1)
    keys = {(array.name, *position) for position in itertools.product(*ranges)}
    return set(array.dask.cull(keys))


def _dask_layers(array: Any) -> Any:
    """Return the layers of the graph by name. Collections that are built from expressions have none."""
    return getattr(getattr(array, "dask", None), "layers", {})


def dask_prototype(array: Any) -> Any:
    """Return the array that ``from_array`` got, or else an empty one of the chunks' type; None for a delayed value."""
    if not hasattr(array, "_meta"):
        return None
    return array.dask.get(_DASK_ORIGINAL + str(getattr(array, "name", "")), array._meta)


def dask_has_unordered_shuffle(array: Any) -> bool:
    """Whether the graph has a table's shuffle that appends rows in the order in which they arrive."""
    for layer in _dask_layers(array).values():
        if not layer.is_materialized():  # listing its keys would build its tasks; a table's layer has them already
            continue
        for name in set(map(_name_of, layer)):
            if isinstance(name, str) and any(mark in name for mark in _DASK_UNORDERED_SHUFFLES):
                return True
    return False


def dask_with_kept_locks(collection: Any) -> Any:
    """Return a collection like this one, whose reads take the lock that ``from_array`` got; itself if it has none.

    ``from_array`` passes that lock by keyword, and Dask drops keywords when it joins a read with a slice.
    """
    graph = collection.__dask_graph__()
    layers = getattr(graph, "layers", {})
    locked = (name for name, layer in layers.items() if _has_lock_keyword(getattr(layer, "task", None)))
    reads = {name: _dask_positional_layer(layers[name]) for name in locked}
    for name, layer in _optimized_layers(graph).items():
        if not hasattr(layer, "_keeps_locks"):
            reads[name] = _dask_relocked_layer(layer)
    if not reads:
        return collection
    rebuild, arguments = collection.__dask_postpersist__()
    return rebuild(type(graph)({**layers, **reads}, graph.dependencies), *arguments)


def _has_lock_keyword(task: Any) -> bool:
    """Whether ``task`` is a read of ``from_array`` with a lock."""
    if getattr(task, "func", None) not in _dask_getters():
        return False
    return task.kwargs.keys() == {"asarray", "lock"} and bool(task.kwargs["lock"])


@cache
def _dask_getters() -> tuple[Callable[..., Any], ...]:
    from dask.array.core import getter, getter_inline, getter_nofancy

    return getter, getter_inline, getter_nofancy


def _dask_positional_layer(layer: Any) -> Any:
    """Return a copy of the layer of ``from_array``, whose task has no keywords."""
    read = copy.copy(layer)
    read.task = _read_with_lock(layer.task, layer.task.kwargs["lock"])
    vars(read).pop("_cached_dict", None)  # the tasks that were made of the old one
    return read


def _read_with_lock(task: Any, lock: Any) -> Any:
    arguments = (*task.args[:2], task.kwargs.get("asarray", True), lock)
    return type(task)(task.key, task.func, *arguments, _data_producer=getattr(task, "data_producer", False))


def _dask_relocked_layer(layer: Any) -> Any:
    """Return a copy of an optimized layer, in which each read takes the lock that any read of its source has.

    ``dask.optimize`` may have dropped it from all reads. A variable of netCDF4 then gets another one.
    """
    from dask.utils import SerializableLock

    netcdf_lock = SerializableLock("cqsa-netcdf")
    locks: dict[int, Any] = {}  # by the id of a source

    def source_of(read: Any) -> Any:
        source = read.args[0]
        if type(source).__name__ in ("Alias", "TaskRef"):
            source = layer.get(source.key, source.key)
        return source.value if type(source).__name__ == "DataNode" else source

    def noted(read: Any) -> Any:
        if _has_lock_keyword(read):
            locks[id(source_of(read))] = read.kwargs["lock"]
        return read

    def relocked(read: Any) -> Any:
        if _has_lock_keyword(read):
            return _read_with_lock(read, read.kwargs["lock"])
        source = source_of(read)
        is_netcdf = any(str(base.__module__).startswith("netCDF4") for base in type(source).__mro__)
        lock = locks.get(id(source), netcdf_lock if is_netcdf else None)
        return read if lock is None or len(read.args) > 2 else _read_with_lock(read, lock)

    for task in layer.values():
        _with_changed_reads(task, noted)
    changed = copy.copy(layer)
    changed.mapping = {key: _with_changed_reads(task, relocked) for key, task in layer.items()}
    changed._keeps_locks = True  # so that its slices are not examined again
    return changed


def _with_changed_reads(task: Any, change: Callable[[Any], Any]) -> Any:
    """Return ``task`` with ``change`` applied to it if it reads a source, or else to the reads that it has fused."""
    if _is_subgraph(task):
        inner = {key: _with_changed_reads(fused, change) for key, fused in task.args[0].items()}
        changed = copy.copy(task)
        changed.args = (inner, *task.args[1:])
        return changed
    return change(task) if getattr(task, "func", None) in _dask_getters() else task


def dask_scheduler(collection: Any) -> Any:
    """Return the client that would compute ``collection``, or else the function that would schedule its tasks."""
    from dask.base import get_scheduler

    schedule = get_scheduler(collections=[collection])
    if isinstance(schedule, partial):  # for an executor
        return schedule.func
    return getattr(schedule, "__self__", schedule)


def dask_has_worker_here(client: Any) -> bool:
    """Whether a worker of the cluster of ``client`` is a thread of this process.

    The cluster is not asked, because its event loop may itself be waiting for h5py's lock.
    """
    from distributed import Status, Worker

    addresses = {worker.scheduler.address for worker in Worker._instances if worker.status != Status.closed}
    return client.scheduler is not None and client.scheduler.address in addresses


def dask_has_futures(collection: Any) -> bool:
    """Whether ``collection`` needs values that a cluster holds."""
    from distributed import futures_of

    graph = dict(collection.__dask_graph__())
    # ``futures_of`` misses a future that is the argument of a task. It shows as a key that the graph lacks.
    needed_keys = (key for task in graph.values() for key in getattr(task, "dependencies", ()))
    return bool(futures_of(graph)) or any(key not in graph for key in needed_keys)


# ---- Zarr


def reset_zarr_loop_without_thread() -> None:
    """Let Zarr make its event loop again if the system has refused its thread. Else its next call waits forever."""
    with suppress(ImportError):
        from zarr.core.sync import iothread, reset_resources_after_fork

        [thread] = iothread
        if thread is not None and thread.ident is None:
            reset_resources_after_fork()


# ---- HDF5 and netCDF


def h5py_viewed(view: Any) -> Any:
    """Return the dataset of a view of h5py, such as ``dataset.astype("f8")``; None for h5py's other objects."""
    return getattr(view, "_dset", None)


def h5py_lock() -> Any:
    """Return the lock that h5py holds while it calls HDF5."""
    from h5py._objects import phil

    return phil


def holds_h5py_lock() -> bool:
    """Whether this thread holds that lock, as in ``visititems`` or a loop over a group's ``items`` or ``values``."""
    return "h5py._objects" in sys.modules and bool(h5py_lock()._is_owned())


def h5netcdf_dataset(variable: Any) -> Any:
    """Return the h5py dataset of a variable of h5netcdf; None for a group or a file."""
    if not hasattr(type(variable), "shape"):
        return None
    return _required(variable, "_h5ds", "h5netcdf")


def netcdf4_joined(variable: Any) -> list[Any]:
    """Return the variable of each file behind a variable of a ``netCDF4.MFDataset``."""
    return variable._recVar


# ---- PyTorch


def torch_is_recording(torch: Any) -> bool:
    """Whether PyTorch records the operations on real tensors, as ``jit.trace`` and ``make_fx`` do."""
    if torch._C._is_tracing():  # an autograd.Function, which turns off forward gradients, is recorded as a whole
        return bool(torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())
    proxies = sys.modules.get("torch.fx.experimental.proxy_tensor")
    return proxies is not None and torch._C._len_torch_dispatch_stack() > 0 and proxies.get_proxy_mode() is not None


def torch_is_transforming(torch: Any) -> bool:
    """Whether the caller is inside a function that ``torch.func`` transforms."""
    return bool(torch._C._are_functorch_transforms_active())


def torch_is_zero_tensor(tensor: Any) -> bool:
    """Whether ``tensor`` stands for zeros, and therefore has no storage."""
    return bool(tensor._is_zerotensor())


def torch_has_compiler() -> bool:
    """Whether ``torch.compile`` has been loaded. Until then, nothing is compiled."""
    return "torch._dynamo" in sys.modules


def torch_mark_disabled(function: Callable[..., Any]) -> None:
    """Set the mark of ``torch.compiler.disable`` without importing PyTorch: a graph ends before it calls this."""
    vars(function)["_torchdynamo_disable"] = True


def torch_skip_code(torch: Any, function: Callable[..., Any]) -> None:
    """Tell ``torch.compile`` never to compile the code of ``function``, if this version can be told."""
    skip_code = getattr(torch._dynamo.eval_frame, "skip_code", None)
    if skip_code is not None:
        skip_code(function.__code__)


# ---- threadpoolctl


def blas_thread_setter(controller: Any) -> Callable[[int], Any]:
    """Return the function that sets the number of threads of a BLAS library from any thread.

    The public setter of OpenBLAS obeys only the first thread that calls it, which must be the user's.
    """
    return getattr(controller, "_real_set_num_threads", controller.set_num_threads)
