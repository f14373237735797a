"""Make the GPU that holds an array the current one, and raise CUDA's errors as errors of this package."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Protocol

from .cupy_internals import library_errors, pool_error, runtime_error
from .errors import DeviceError, DeviceMemoryError
from .gpu_capture import is_capturing, lasting_allocations, refuse_in_capture
from .gpu_health import WRITABLE_CACHE, is_cache_error
from .wording import Choice, Phrase

USE_THE_CPU = Phrase.of("To compute on the CPU, pass ", Choice("device", "cpu"), " and inputs that are not on a GPU.")


class _Thread(threading.local):
    stays_on_next_gpu = False


_thread = _Thread()


def stay_on_next_gpu() -> None:
    """Let this thread, which must belong to the package, stay on the next GPU that it selects.

    Every thread begins on cuda:0. Switching back there would open that GPU, which takes its memory or fails.
    """
    _thread.stays_on_next_gpu = True


def select_gpu(device: Any) -> None:
    """Make ``device`` the current ``cupy.cuda.Device`` of one of the package's threads, without switching back."""
    device.use()
    _thread.stays_on_next_gpu = False


class DeviceCache(Protocol):
    """Keeps device memory between calls, and can do without it."""

    def release(self) -> None:
        """Free that memory. Any thread may call this at any time."""


# The number of the GPU of each cache.
_DEVICE_CACHES: dict[weakref.ref[DeviceCache], int | None] = {}


def add_device_cache(cache: DeviceCache, index: int | None) -> None:
    """Release ``cache`` whenever a call lacks memory on GPU ``index``."""
    _DEVICE_CACHES[weakref.ref(cache, _DEVICE_CACHES.pop)] = index


def release_device_caches(index: int) -> None:
    """Release all caches on GPU ``index``."""
    for reference, cache_index in _DEVICE_CACHES.copy().items():  # other threads may add caches
        cache = reference()
        if cache is not None and cache_index == index:
            cache.release()


def is_cupy(array: object) -> bool:
    """Whether ``array`` is a CuPy array. CuPy is not imported, and a module of that name need not be CuPy."""
    return isinstance(array, getattr(sys.modules.get("cupy"), "ndarray", ()))


def to_host(array: Any) -> Any:
    """Return a CuPy array as a NumPy array in C order, and any other array unchanged."""
    if not is_cupy(array):
        return array
    with scope_of(array):  # ``get`` uses the stream of the current device, not that of the array's
        refuse_in_capture("reads an array on the host")
        return array.get()


def synchronize(array: Any) -> None:
    """Wait for the caller's stream on the GPU of a CuPy array, so that other threads can read the array."""
    with scope_of(array):
        refuse_in_capture("waits for the GPU")
        sys.modules["cupy"].cuda.get_current_stream().synchronize()


def scope_of(array: Any) -> AbstractContextManager[Any]:
    """Return ``gpu_scope`` for the GPU of a CuPy array; for other arrays, a context that does nothing."""
    return gpu_scope(array.data.device_id) if is_cupy(array) else nullcontext()


@contextmanager
def gpu_scope(index: int | None) -> Iterator[Any]:
    """Make GPU ``index`` the current one, and yield its ``cupy.cuda.Device``. Raises DeviceError for errors of CUDA.

    None keeps the current GPU. If CuPy's memory pool cannot allocate, the error is DeviceMemoryError. During the
    capture of a graph, CuPy's allocations in this block are never given back, because the graph will use them.
    """
    import cupy

    try:
        device = cupy.cuda.Device(index)
        if _thread.stays_on_next_gpu:
            select_gpu(device)
        device.__enter__()
        try:
            device.use()  # gives a new thread the context that calls of the driver need; entering a device may not
            if is_capturing():
                with lasting_allocations():
                    yield device
            else:
                yield device
        except pool_error() as error:
            message = (
                f"cuda:{index} has no room for the result: {error} Free memory there, or pass NumPy arrays: their"
                " result stays on the host."
            )
            release_device_caches(device.id)  # a whole call is tried again by the executor
            free_bytes = cupy.cuda.runtime.memGetInfo()[0]
            raise DeviceMemoryError(message, free_bytes) from error
        finally:
            # Switching back opens the previous GPU, which may be full or exclusive. Keep the result if that fails.
            try:  # ``suppress`` would look for the class of the error in every call
                device.__exit__()
            except runtime_error():
                pass
    except library_errors() as error:
        raise DeviceError(f"cuda:{index}: {error}. The run was stopped. ", USE_THE_CPU) from error
    except OSError as error:
        if not is_cache_error(error):  # only the folder of CuPy's compiled kernels gets advice
            raise
        raise DeviceError(f"cuda:{index}: {error}. {WRITABLE_CACHE}") from error
