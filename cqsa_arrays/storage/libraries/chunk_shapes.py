"""Ask the arrays of other libraries for the shape of their chunks."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from ...system.library_internals import is_lazy_in_xarray
from ..metadata.conventions import library_of
from ..metadata.views import element_shape
from .backing import sliced_by_dask


def decoded_chunks_of(array: Any) -> tuple[int, ...] | None:
    """The shape of the chunks that a slice has to make whole; None if there are none."""
    return None if only_divides(array) else stored_chunks_of(array) or chunks_of(array)


def only_divides(array: Any) -> bool:
    """Whether ``array`` is Dask's ``from_array`` of an array without chunks. A slice then costs only its own size."""
    if library_of(array) != "dask" or not str(getattr(array, "name", "")).startswith("array-"):
        return False
    return all(chunks_of(original) is None for original in sliced_by_dask(array))


def chunks_of(array: Any) -> tuple[int, ...] | None:
    """The shape of the largest chunks; None if the array names none."""
    return _first_chunks(array, _CHUNK_GETTERS)


def stored_chunks_of(array: Any) -> tuple[int, ...] | None:
    """The chunks that ``chunks_of`` misses or has in another order. Only a budget with room for them may use them."""
    chunks = _first_chunks(array, _STORED_CHUNK_GETTERS)
    return None if chunks is None else chunks + element_shape(array)  # elements are stored whole


def _first_chunks(array: Any, getters: Iterable[Callable[[Any], Any]]) -> tuple[int, ...] | None:
    for get_chunks in getters:
        with suppress(AttributeError, KeyError, TypeError, ValueError):
            lengths = tuple(max(axis) if isinstance(axis, tuple) else axis for axis in get_chunks(array))
            if len(lengths) == len(array.shape) and all(isinstance(length, int) and length > 0 for length in lengths):
                return lengths
    return None


def _chunks_by_dimension(array: Any) -> list[Any]:
    """Return the chunks of a lazy array of xarray by the names of its dimensions, which may be fewer or reordered."""
    return [array.encoding["preferred_chunks"][name] for name in array.dims] if is_lazy_in_xarray(array) else []


# How libraries name the shape of chunks. Dask lists the lengths of all chunks of an axis.
_CHUNK_GETTERS: tuple[Callable[[Any], Any], ...] = (
    lambda array: array.chunks,  # dask, zarr, and xarray over dask
    lambda array: array.encoding["chunksizes"],  # xarray over netCDF
    lambda array: array.encoding["chunks"],  # xarray over zarr
    lambda array: array.chunking(),  # netCDF4
    lambda array: array.chunk_layout.read_chunk.shape,  # tensorstore
)
_STORED_CHUNK_GETTERS: tuple[Callable[[Any], Any], ...] = (
    lambda array: map(int, array.chunkshape),  # PyTables
    _chunks_by_dimension,
)
