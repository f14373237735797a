"""Read the numbers that describe a mask or a bias: single ones, and arrays of any library or from a file."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from numbers import Integral, Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from .. import flat
from ..base.dtype_advice import dtype_advice
from ..base.layout import Layout
from ..base.signatures import is_hdf5
from ..libraries.gpu_import import is_on_gpu
from ..libraries.sliced import NETCDF_LOCK, is_sliced, read_errors, read_slice, read_values
from ..libraries.wrappers import mask_of, nested_arrays, unit_of
from ..lookup.inspection import array_names, opened, require_sources
from ..metadata.advice import number_advice
from ..metadata.conventions import is_hdf5_text
from ..metadata.dataset_storage import is_virtual
from ..metadata.encoding import encoding_of
from ..metadata.netcdf import netcdf_shape, read_padded
from ..metadata.views import viewed_dataset
from ..parts.patterns import is_pattern
from ..sources.stored_array import JOINED
from ..zarr import store as zarr_store
from .adapters import as_array, check_open, is_dataset, refuse_file_names
from .disk_array import DiskArray
from .named import dataset as named_dataset
from .named import refuse_parts
from .references import parse_reference, resolve_reference


def as_whole(value: Any, argument: str, allowed: Range, remedy: str) -> int:
    """Return ``value`` as an int. Raises ArgumentError unless it is a whole number in ``allowed``."""
    is_integer = isinstance(value, Integral) and not isinstance(value, (bool, np.timedelta64))
    if is_integer and allowed.start <= int(value) < allowed.stop:
        return int(value)
    power = f"2**{(allowed.stop - 1).bit_length() - 1}"
    least = f"-{power}" if allowed.start < 0 else str(allowed.start)
    remedy = f"{number_advice(value, argument, int)} {remedy}".lstrip()
    raise ArgumentError(argument, repr(value), f"a whole number from {least} to {power}", remedy)


def as_integers(values: Any, argument: str, remedy: str) -> NDArray[np.int64]:
    """Return ``values`` as int64: a list, an array of any library, an h5py dataset, or one named "file.h5:/ids".

    Raises ArgumentError, naming ``argument`` and the ``remedy``, unless they are integers; StorageError if the file
    cannot be read.

    >>> as_integers([0, 0, 1], "query_ids", "")
    array([0, 0, 1])
    """
    array = read_whole(values, argument)
    check_integers(array, argument, remedy)
    return array.astype(np.int64)


def check_integers(array: np.ndarray, argument: str, remedy: str) -> None:
    """Raise ArgumentError unless ``array`` has integers that int64 can hold."""
    if array.dtype.kind not in "iu":
        raise ArgumentError(argument, _described(array), "integers", remedy)
    if array.dtype.kind == "u" and array.size and int(array.max()) > np.iinfo(np.int64).max:
        raise ArgumentError(argument, f"integers up to {array.max()}", "integers that int64 can hold", remedy)


def as_floats(values: Any, argument: str, largest: float) -> NDArray[np.float64]:
    """Return ``values``, given as for `as_integers`, as float64.

    Raises ArgumentError unless they are real numbers from ``-largest`` to ``largest``.

    >>> as_floats([1, 0.5], "slopes", 10.0)
    array([1. , 0.5])
    """
    array = _real_number(values) if isinstance(values, (Real, Decimal)) else read_whole(values, argument)
    if array.dtype.kind not in "iuf" and array.dtype.name != "bfloat16":
        remedy = dtype_advice(array.dtype, argument) if array.dtype != bool else ""
        raise ArgumentError(argument, _described(array), "real numbers", remedy)
    floats = array.astype(np.float64)
    if not (np.abs(floats) <= largest).all():  # NaN, too
        worst = floats[~(np.abs(floats) <= largest)][0]
        if np.isnan(worst):
            remedy = "It may come from missing data: compute it with np.nanmean, np.nanstd or their relatives."
            raise ArgumentError(argument, worst, "numbers", remedy, sentence="it contains NaN")
        remedy = "To hide keys, use a mask." if worst == -np.inf else ""
        raise ArgumentError(argument, worst, f"numbers from -{largest:g} to {largest:g}", remedy)
    return floats


def _real_number(value: Any) -> np.ndarray:
    """Return a number as an array. NumPy would keep fractions and large integers as objects."""
    number = np.asarray(value)
    if number.dtype != object:
        return number
    try:
        return np.asarray(float(value))
    except OverflowError:
        return np.asarray(np.inf if value > 0 else -np.inf)


def read_whole(values: Any, argument: str) -> np.ndarray:
    """Return all values of a small array of any library or file. Raises ArgumentError or StorageError."""
    if isinstance(values, (str, os.PathLike)):
        joined = indirect_array(os.fspath(values), argument)
        if joined is not None:
            return joined.read_parameter()
        path, name = resolve_reference(os.fspath(values), argument)
        for read_elements in (flat.elements, zarr_store.elements):  # each returns None for a file of another format
            array = read_elements(path, name, argument)
            if array is not None:
                return array
        with hdf5_dataset(path, name, argument) as dataset:
            return _read_dataset(dataset, argument)
    check_open(values, argument)
    refuse_file_names(values, argument)
    if isinstance(values, DiskArray):
        return (joined_along_tokens(values, argument) if values.stored.kind == JOINED else values).read_parameter()
    dataset_of_values = values if is_dataset(values) else viewed_dataset(values)
    if dataset_of_values is not None:
        require_sources(dataset_of_values, argument)
    if getattr(values, "shape", None) == () and mask_of(values) is not None and values.mask:
        raise ArgumentError(argument, "a masked number", "a number that is not masked")
    if is_dataset(values):
        return _read_dataset(values, argument)
    if is_sliced(values):
        return read_slice(values, (slice(None),) * len(values.shape or ()), argument)
    # These are copied to a NumPy array. ``as_array`` would leave the first on its GPU, and may refuse the second.
    if is_on_gpu(values) or (hasattr(values, "__array__") and not hasattr(values, "__dlpack__")):
        return read_values(values, argument)
    return as_array(values, argument)


def _read_dataset(dataset: Any, argument: str) -> np.ndarray:
    """Return the values of an h5py dataset, with any records that a short netCDF variable lacks."""
    from ..h5.stored import holds_pytables_booleans

    with read_errors(argument, ...):
        # h5py reads the booleans of PyTables as uint8. The other arguments need numbers, and so accept them.
        if argument == "blocks" and holds_pytables_booleans(dataset):
            return read_slice(dataset, (), argument).astype(bool, copy=False)
        shape = netcdf_shape(dataset)
        if shape == dataset.shape or is_hdf5_text(dataset):  # padding would read the strings
            return read_slice(dataset, (), argument)
        elements = read_padded(dataset, tuple(slice(0, length) for length in shape))
    encoding = encoding_of(dataset, elements.dtype, argument)
    return elements if encoding is None else encoding.decoded(elements, argument)


@contextmanager
def hdf5_dataset(path: str, name: str, argument: str) -> Iterator[Any]:
    """Open the dataset ``name`` of an HDF5 file."""
    with opened(path, None) as file:  # with its default locking
        from ..h5.links import find

        yield find(file, name, argument)


def units_of(values: Any, argument: str) -> list[Any]:
    """Return the units of ``values``, given as for ``read_whole``: none or one, but a list may have several."""
    if type(values) is np.ndarray or isinstance(values, Real):
        return []
    if isinstance(values, (list, tuple)):
        units = [unit_of(item) for item in nested_arrays(values)]
    elif isinstance(values, DiskArray):
        units = [values.stored.units]
    elif isinstance(values, (str, os.PathLike)):
        units = [_stored_unit(os.fspath(values), argument)]
    else:
        with NETCDF_LOCK:
            units = [unit_of(values)]
    return list({str(unit): unit for unit in units if unit is not None}.values())


def _stored_unit(reference: str, argument: str) -> Any:
    indirect = indirect_array(reference, argument)
    if indirect is not None:
        return indirect.stored.units
    path, name = resolve_reference(reference, argument)
    if flat.raw.described(name) is not None and not is_hdf5(path):
        return None
    if array_names(path) is None:
        with hdf5_dataset(path, name, argument) as dataset:
            return unit_of(dataset)
    place = zarr_store._locate(path, name, argument)  # None for the other formats, which have no attributes
    return None if place is None else unit_of(zarr_store.open_array(*place, argument))


def files_of(reference: str, argument: str) -> list[str]:
    """Return the files that ``read_whole`` reads for a name. Raises as it does."""
    indirect = indirect_array(reference, argument)
    if indirect is not None:
        return [indirect.stored.path, *indirect.stored.linked_from, *indirect.stored.paths]
    path, name = resolve_reference(reference, argument)
    return [path, flat.shard_of(path, name, argument)]


def indirect_array(reference: str, argument: str) -> DiskArray | None:
    """Open a pattern, a name with ".T", an external link or a virtual dataset. Return None for other names."""
    path, name, transposed = parse_reference(reference)
    has_sources = False
    if not (transposed or is_pattern(path)):
        if name is None or array_names(path) is not None or flat.raw.described(name) is not None:
            return None
        with opened(path, None) as file:
            from ..h5.links import External, find

            target = find(file, name, argument)
            has_sources = not isinstance(target, External) and is_virtual(target)
            if not (has_sources or isinstance(target, External)):
                return None
    # The functions that take such names have no argument follow_links, so they read any virtual dataset.
    array = named_dataset(reference, argument=argument, follow_links=has_sources)
    return joined_along_tokens(array, argument)


def joined_along_tokens(array: DiskArray, argument: str) -> DiskArray:
    """Return ``array`` with any parts joined along its tokens, which segment ids have last. Raises ArgumentError."""
    if array.ndim == 2 and argument in ("query_ids", "key_ids") and array.stored.kind == JOINED:
        array = array.in_layout(Layout("bn"))
        array.check_axes(argument)
    elif array.ndim > 1:
        refuse_parts(array.stored, argument)
    return array


def _described(array: np.ndarray) -> str:
    return f"an array of {array.dtype}" if array.ndim else repr(array.item())
