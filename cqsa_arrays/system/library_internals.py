"""Each use of an undocumented attribute of pandas, xarray, Dask, Zarr, PyTorch, threadpoolctl or an HDF5 library.

``cupy_internals`` has those of CuPy, and ``compiled`` those of Numba. Most of these functions find the memory or the
file behind an array, so that a call does not overwrite its own input, and notices if that input changes. The libraries
have no public way to them that never loads or copies the array.

``tests/system/test_library_internals.py`` reads each attribute from a real object, and fails if it is gone.
"""

from __future__ import annotations

import copy
import itertools
import logging
import math
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from .lazy_loading import LazyModule

if TYPE_CHECKING:
    import numpy as np
else:
    np = LazyModule("numpy")

logger = logging.getLogger("cqsa_arrays")

# ``dask.array.from_array`` keeps its argument in the graph, under this prefix and the name of the result.
_DASK_ORIGINAL = "original-"
# A shuffle on disk keeps its store under a key with this prefix. Other shuffles, which keep the order, have none.
_DASK_DISK_SHUFFLE = "zpartd-"


def _required(owner: Any, name: str, library: str) -> Any:
    """Return the attribute ``name``, which every object like ``owner`` has. If it is gone, warn and return None."""
    value = getattr(owner, name, None)
    if value is None and not hasattr(type(owner), name):  # a property also fails if its file is closed
        _warn_of_change(library, name)
    return value


@cache
def _warn_of_change(library: str, name: str) -> None:
    logger.warning(
        "This version of %s lacks the attribute %s, so calls may not notice if an output overwrites one of its arrays,"
        " or if its file changes. Upgrade cqsa_arrays, or install an older %s.", library, name, library,
    )  # fmt: skip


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
    layer = xarray_contents(array)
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


def xarray_selected_indices(array: Any) -> Iterator[np.ndarray]:
    """Yield the arrays of indices by which a lazy DataArray or Variable has been selected or transposed."""
    for layer in _xarray_layers(array):
        key = getattr(getattr(layer, "key", None), "tuple", ())
        yield from (indices for indices in key if isinstance(indices, np.ndarray))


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
            if hasattr(argument, "shape") and not isinstance(argument, (np.ndarray, np.generic)):
                yield argument


def dask_shared_elements(array: Any, axis: int, indices: Iterable[int]) -> float:
    """Estimate the elements produced by the tasks that the chunks at each of these ``indices`` along ``axis`` need.

    Nothing is computed. Chunks in memory are no tasks. The result is 0 for an array that is built from expressions.
    """
    return sum(_dask_shared_layers(array, axis, indices).values())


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


def dask_shuffles_on_disk(array: Any) -> bool:
    """Whether the graph of a Dask array has a table's shuffle on disk. Nothing is computed."""
    for layer in _dask_layers(array).values():
        if not layer.is_materialized():  # listing its keys would build its tasks; a table's layer has them already
            continue
        for key in layer:
            name = key[0] if isinstance(key, tuple) else key
            if isinstance(name, str) and name.startswith(_DASK_DISK_SHUFFLE):
                return True
    return False


def dask_with_kept_locks(array: Any) -> Any:
    """Return a Dask array like ``array``, whose reads take the lock that ``from_array`` got; itself if it has none.

    ``from_array`` passes that lock by keyword, and Dask drops keywords when it joins a read with a slice.
    """
    layers = _dask_layers(array)
    reads = {name: _dask_positional_read(layer) for name, layer in layers.items() if _is_locked_dask_read(layer)}
    if not reads:
        return array
    graph = type(array.dask)({**layers, **reads}, array.dask.dependencies)
    rebuild, arguments = array.__dask_postpersist__()
    return rebuild(graph, *arguments)


def _is_locked_dask_read(layer: Any) -> bool:
    """Whether ``layer`` is that of ``from_array`` with a lock. False before Dask 2025.1, which does not drop it."""
    task: Any = getattr(layer, "task", None)
    if not getattr(task, "data_producer", False):  # Dask's mark of a task that reads a source
        return False
    return task.kwargs.keys() == {"asarray", "lock"} and task.func in _dask_getters() and bool(task.kwargs["lock"])


@cache
def _dask_getters() -> tuple[Callable[..., Any], ...]:
    from dask.array.core import getter, getter_inline, getter_nofancy

    return getter, getter_inline, getter_nofancy


def _dask_positional_read(layer: Any) -> Any:
    """Return a copy of such a layer, whose task has no keywords."""
    task = layer.task
    arguments = (*task.args, task.kwargs["asarray"], task.kwargs["lock"])
    read = copy.copy(layer)
    read.task = type(task)(task.key, task.func, *arguments, _data_producer=task.data_producer)
    vars(read).pop("_cached_dict", None)  # the tasks that were made of the old one
    return read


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
