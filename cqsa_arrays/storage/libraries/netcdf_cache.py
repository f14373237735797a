"""Limit the chunk cache of a variable of netCDF4. It takes up to 64 MiB, which no plan counts."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

import numpy as np

from ...system.arithmetic import round_up
from ...system.caches import lazy_attribute
from ...system.library_internals import netcdf4_engine_handle, netcdf4_engine_variable, xarray_selected_indices
from ...system.platforms import host
from .. import h5
from ..metadata.conventions import library_of
from ..metadata.placeholders import NAMESAKE_PREFIX
from .transposed import is_evenly_spaced

# Dropped chunks leave holes in the heap that stay resident. They are given back after this many bytes.
MAX_DROPPED_BYTES = 8 << 20


def has_fixed_cache(variable: Any) -> bool | None:
    """Whether the cache of a chunked ``variable`` must not be changed. None if its file cannot be inspected.

    To change a cache, netCDF's library opens the dataset again by the variable's name. A variable that has the name of
    a dimension, and is not its coordinate, is stored under another name, even after that dimension has been renamed.
    The caller holds the lock of that library.
    """
    group = variable.group()
    if variable.name in group.dimensions and variable.dimensions[:1] != (variable.name,):
        return True
    with suppress(*h5.links.H5PY_ERRORS):
        if os.path.isfile(group.filepath()):
            with h5.slabs.open_beside_netcdf(group.filepath()) as file:
                stored = file[group.path]
                if NAMESAKE_PREFIX + variable.name in stored:
                    return True
                if _has_dataset_of(variable, stored):  # the path may now lead to another file
                    return False
    return None


def _has_dataset_of(variable: Any, group: Any) -> bool:
    """Whether a ``group`` of h5py has a dataset with the name and the chunks of ``variable``."""
    return getattr(group.get(variable.name), "chunks", None) == tuple(variable.chunking())


@contextmanager
def limited_cache(variable: Any, size_bytes: int, lock: AbstractContextManager[Any]) -> Iterator[None]:
    """Limit the cache of a chunked ``variable``, which is not fixed, and restore the caller's setting afterwards.

    ``lock`` is that of netCDF's library. It is not held in between.
    """
    with lock:
        own_bytes, *other_settings = variable.get_var_chunk_cache()
        variable.set_var_chunk_cache(min(size_bytes, own_bytes))
    try:
        yield
    finally:
        with lock:
            variable.set_var_chunk_cache(own_bytes, *other_settings)


class InputCache:
    """The cache that the slices of an input fill. ``owner`` is a variable of netCDF4, or xarray's handle of one.

    Its methods need ``NETCDF_LOCK``.
    """

    def __init__(self, owner: Any) -> None:
        self._owner = owner
        self._dropped_bytes = 0
        self.has_room = False  # whether the budget has room for all of it

    def limited(self) -> AbstractContextManager[None]:
        """Limit it while a slice is read, unless it ``has_room``."""
        if self.has_room or self._limit_bytes is None:
            return nullcontext()
        self._dropped_bytes += self._limit_bytes  # each change of the cache empties it
        if self._dropped_bytes > MAX_DROPPED_BYTES:
            self._dropped_bytes = 0
            host.release_free_memory()
        variable, lock = self._variable_and_lock()
        return limited_cache(variable, self._limit_bytes, lock)

    def set_room(self, *, has_room: bool) -> None:
        """Say whether the budget has room for it. If it loses its room, it is emptied."""
        had_room = self.has_room
        self.has_room = has_room
        if had_room and not has_room:
            with self.limited():
                host.release_free_memory()

    def variable_and_size(self) -> tuple[Any, int]:
        """Return its variable, and the bytes that it can hold without a limit."""
        variable, lock = self._variable_and_lock()
        with lock:
            chunk = _chunk_of(variable)
            if chunk is None:
                return variable, 0
            own_bytes, *_ = variable.get_var_chunk_cache()
            elements = math.prod(map(round_up, variable.shape, chunk))
            return variable, min(own_bytes, elements * np.dtype(variable.dtype).itemsize)

    @lazy_attribute
    def _limit_bytes(self) -> int | None:
        """One chunk: with less, HDF5 would read each row of an uncompressed one by itself. None leaves it as it is."""
        variable, lock = self._variable_and_lock()
        with lock:
            chunk = _chunk_of(variable)
            if chunk is None or variable.size <= math.prod(chunk):
                return None
            if has_fixed_cache(variable) in (True, None):  # a wrong guess would leave the caller's variable unreadable
                return None
            return math.prod(chunk) * np.dtype(variable.dtype).itemsize

    def _variable_and_lock(self) -> tuple[Any, AbstractContextManager[Any]]:
        if library_of(self._owner) == "netCDF4":
            return self._owner, nullcontext()
        return netcdf4_engine_variable(self._owner)


def _chunk_of(variable: Any) -> list[int] | None:
    """Return the shape of the chunks that HDF5 caches for ``variable``; None if there are none."""
    chunk = variable.chunking()  # a list, "contiguous", or None in a classic file
    return chunk if isinstance(chunk, list) and variable.group().disk_format == "HDF5" else None


def input_cache(array: Any) -> InputCache | None:
    """Return the cache behind ``array``. None if it cannot be reached, or if slices need all of it.

    They do if their indices are unevenly spaced, because netCDF4 reads these one by one.
    """
    if library_of(array) == "netCDF4":
        return InputCache(array) if hasattr(type(array), "get_var_chunk_cache") else None  # not of an MFDataset
    handle = netcdf4_engine_handle(array)
    if handle is None or not all(map(is_evenly_spaced, xarray_selected_indices(array))):
        return None
    return InputCache(handle)
