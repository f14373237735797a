"""Arrays of any other library that are read by slicing: of dask, xarray, pandas, zarr, netCDF4 and others."""

from __future__ import annotations

import math
import os
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from numbers import Integral
from typing import Any

import numpy as np
import numpy.ma  # NumPy imports it only on first use

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.caches import lazy_attribute
from ...system.errors import ArgumentError, StorageError, as_storage_error
from ...system.library_internals import dask_prototype
from ...system.platforms import host
from ...system.wording import type_phrase
from .. import h5
from ..base.archives import READ_ERRORS
from ..base.chunk_grid import ChunkGrid
from ..base.dtype_advice import column_advice
from ..base.dtypes import SUPPORTED, copy_elements
from ..base.kept_files import stop_keeping_files
from ..base.layout import PAIR_INPUTS, Layout
from ..base.overlap import share_elements
from ..metadata.advice import conversion_advice
from ..metadata.conventions import (
    attributes_of,
    dataset_behind,
    has_base,
    is_hdf5_text,
    library_of,
    names_bfloat16,
    nan_fill_of,
    owner_of_attributes,
    refuse_open_matlab_object,
)
from ..metadata.placeholders import refuse_placeholder
from ..metadata.shown_numbers import input_encoding
from ..metadata.tensors import refuse_unreadable
from ..metadata.views import RowSliced, element_shape, viewed_dataset
from ..reading.chunked_tokens import MAX_HELD_BOX_BYTES, ChunkedTokens
from ..sources.chunk_cache import PIECE_BYTES, Box, is_tall
from ..sources.source import Source
from .backing import backing_arrays
from .blosc_chunks import with_checked_chunks
from .changing_rows import refuse_changing_rows
from .chunk_shapes import chunks_of, only_divides, stored_chunks_of
from .dask_arrays import computed, dask_array_in, with_kept_locks
from .dlpack import DLPACK_ERRORS, host_view
from .gpu_import import as_numpy, is_on_gpu
from .key_vectors import has_key_pieces, piece_keys
from .netcdf_cache import input_cache
from .recomputation import kept_results_of, watch_for, within_spare_memory
from .transposed import transposed_selection
from .wrappers import mask_of, without_unit

# Memory that a library needs in addition to chunks.
LIBRARY_BYTES = 1 << 20
# Copies of a chunk that a library holds while it decodes it. Both were measured with zarr, whose threads rarely hold
# this many copies at once.
CHUNK_COPIES = 8
# Short sequences are joined up to this many chunks, whose bookkeeping fits in LIBRARY_BYTES.
MAX_JOINED_CHUNKS = 64
# What an array raises if its file is damaged or closed, or if it takes no such slices.
SLICE_ERRORS = (*READ_ERRORS, AttributeError, LookupError, TypeError)
# What an array raises for a key that it does not understand.
_KEY_ERRORS = (AttributeError, LookupError, NotImplementedError, TypeError, ValueError)
# If a slice of these libraries fails, the data are at fault, and not the key.
_SLICE_LIKE_NUMPY = frozenset(
    ("cqsa_arrays", "dask", "h5netcdf", "h5py", "netCDF4", "numpy", "scipy", "tables", "tensorstore", "xarray", "zarr")
)
# netCDF's library crashes if two threads use it, also for different files. xarray has a lock of its own for it.
NETCDF_LOCK = threading.RLock()
# A lock held by another thread would stay locked in the child.
host.at_fork(before=NETCDF_LOCK.acquire, after_in_parent=NETCDF_LOCK.release, after_in_child=NETCDF_LOCK.release)


@dataclass(frozen=True, slots=True)
class LazyArray:
    """An array whose blocks ``read`` makes from a slice of each axis.

    It may read them from another array, its ``base``, in whole ``chunks``.
    """

    shape: tuple[int, ...]
    dtype: np.dtype
    read: Callable[[tuple[slice, ...]], np.ndarray]
    chunks: tuple[int, ...] | None = None
    base: Any = None

    def __getitem__(self, key: tuple[slice, ...]) -> np.ndarray:
        return self.read(key)


def is_sliced(array: Any) -> bool:
    """Whether ``array`` must be read by slicing: it has axes, a type, slices, and no plain memory to share."""
    if isinstance(array, np.ma.MaskedArray) or is_sparse(array) or is_frame(array):
        return True
    has_memory = any(hasattr(array, name) for name in ("__dlpack__", "__array_interface__", "__cuda_array_interface__"))
    if has_memory and mask_of(array) is None:  # these interfaces do not pass on a mask
        return False
    is_array_like = all(hasattr(array, name) for name in ("shape", "dtype", "__getitem__"))
    return is_array_like and isinstance(array.shape, (tuple, list)) and len(array.shape) > 0


def is_sparse(array: object) -> bool:
    """Whether ``array`` is a sparse matrix of SciPy. Does not import SciPy."""
    sparse = sys.modules.get("scipy.sparse")
    return sparse is not None and sparse.issparse(array)


def is_frame(array: object) -> bool:
    """Whether ``array`` is a DataFrame or a Series. Does not import pandas."""
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(array, (pandas.DataFrame, pandas.Series))


def may_have_masked_elements(array: Any) -> bool:
    """Whether slices of ``array`` may have masked elements. Reads nothing from a file, and computes nothing."""
    if isinstance(array, np.ma.MaskedArray):
        return bool(np.ma.is_masked(array))
    if library_of(array) == "dask":
        prototype = dask_prototype(array)
        return isinstance(prototype, np.ma.MaskedArray) or may_have_masked_elements(prototype)
    return is_frame(array) or library_of(array) == "netCDF4" or mask_of(array) is not None


class FrameArray:
    """The values of ``frame`` in the common type of its columns. Raises ArgumentError for a column without numbers."""

    def __init__(self, frame: Any, argument: str) -> None:
        self._frame = frame
        self.shape = frame.shape
        dtypes = {np.dtype(bool)}
        columns = frame.dtypes.items() if frame.ndim == 2 else [(frame.name, frame.dtype)]
        for name, declared in columns:
            dtype = getattr(declared, "numpy_dtype", getattr(declared, "subtype", declared))  # nullable, or sparse
            if declared.kind not in "biuf":
                if frame.ndim == 1:
                    found = f"a Series of type {declared}"
                    raise ArgumentError(argument, found, "numbers", column_advice(declared, argument))
                remedy = f"Leave it out, or replace it. {column_advice(declared, f'{argument}[{name!r}]')}"
                raise ArgumentError(argument, f"the column {name!r} of type {declared}", "numbers", remedy)
            dtypes.add(dtype)
        self.dtype = np.result_type(*dtypes)

    def __getitem__(self, key: tuple[Any, ...]) -> np.ndarray:
        block = self._frame.iloc[key[0]]  # rows first: selecting columns may copy them whole
        if len(key) > 1:
            block = block.iloc[:, key[1]]
        missing = block.isna().to_numpy()
        if not missing.any():
            return block.to_numpy(self.dtype)
        values = block.to_numpy(np.float64, na_value=np.nan)  # Arrow's booleans take no 0, and its integers no False
        return np.ma.MaskedArray(np.where(missing, 0, values).astype(self.dtype), missing)


def has_own_slicing(array: Any) -> bool:
    """Whether ``array`` looks like one of NumPy, although only ``sliceable`` gives it the same slices."""
    return is_frame(array) or viewed_dataset(array) is not None or bool(element_shape(array))


def sliceable(array: Any, argument: str) -> Any:
    """Return ``array`` with NumPy's slicing. A sparse matrix is copied, unless it has compressed rows."""
    if is_frame(array):
        return FrameArray(array, argument)
    if library_of(array) == "zarr":
        return with_checked_chunks(array)
    if library_of(array) == "tensorstore":  # a slice of a store keeps the indices of the whole
        return array.translate_to[0]
    if library_of(array) == "tables" and has_base(array, "Column", "Table"):
        return RowSliced(array, 1)
    if isinstance(array.dtype, np.dtype) and array.dtype.shape:
        return RowSliced(array, len(array.shape))
    return array.tocsr() if is_sparse(array) else array


def read_slice(array: Any, key: Any, argument: str) -> np.ndarray:
    """Return the values of ``array[key]`` as a dense NumPy array, in which missing floats are NaN.

    Raises ArgumentError for other missing elements, and for attributes whose meaning is in doubt.
    """
    return _fill_masked(masked_slice(array, key, argument), argument)


def read_values(array: Any, argument: str) -> np.ndarray:
    """Like ``read_slice``, for all of an array that may have no slices."""
    return _fill_masked(as_block(array, argument), argument)


def _fill_masked(block: np.ndarray, argument: str) -> np.ndarray:
    """Return ``block`` as a plain array, with NaN for masked floats. Raises ArgumentError for other masked elements."""
    if isinstance(block, np.ma.MaskedArray) and np.ma.is_masked(block):
        if block.dtype == np.bool_:
            remedy = f"Give it a value: {argument}.fillna(False) in pandas, or np.ma.filled({argument}[...], False)."
            found = "masked elements of type bool"
            sentence = "a flag is missing: it has nulls or masked elements"
            raise ArgumentError(argument, found, "a value for each", remedy, sentence=sentence)
        if block.dtype.name not in SUPPORTED:
            remedy = f"Say what they stand for: np.ma.filled({argument}[...], value), or fillna(value) in pandas."
            found = f"masked elements of type {block.dtype}"
            sentence = f"it has masked elements, which its type {block.dtype} cannot mark as NaN"
            raise ArgumentError(argument, found, "a value for each", remedy, sentence=sentence)
        block = np.where(block.mask, block.dtype.type(np.nan), block.data)
    return np.asarray(block)


def masked_slice(array: Any, key: Any, argument: str) -> np.ndarray:
    """Like ``read_slice``, but masked elements stay masked."""
    refuse_changing_rows(array, argument)
    with read_errors(argument, key):
        owner = owner_of_attributes(array)
        if library_of(array) == "h5py":
            refuse_placeholder(owner, argument)
        refuse_open_matlab_object(owner, argument)
        block = _stored_slice(sliceable(array, argument), key, argument)
    encoding = input_encoding(array, block.dtype, argument, block)
    return block if encoding is None else encoding.decoded(block, argument)


def _stored_slice(array: Any, key: Any, argument: str) -> np.ndarray:
    """Return the slice of a ``sliceable`` array as a dense NumPy array, masked or not, without applying attributes."""
    if is_foreign(array) or dask_array_in(array) is not None:
        stop_keeping_files()  # the user's code may open them in another mode, which HDF5 would refuse
    if is_foreign(array):
        return _foreign_slice(array, key, argument)
    # Every caller refuses text, and needs only its type and shape for that. HDF5 refuses a view of it as numbers.
    if is_hdf5_text(array) and np.dtype(array.dtype).kind not in "biufc":
        unread = np.broadcast_to(np.array("<text>", object), array.shape or ())
        return np.asarray(unread[key], object)
    if dataset_behind(array) is array and array.shape and h5.stored.holds_pytables_booleans(array):
        return h5.slabs.read_bytes(array, key)  # h5py cannot convert those of PyTables 3.12
    return _dense_block(array[key], argument)


def is_foreign(array: Any) -> bool:
    """Whether the slices of ``array`` may differ from NumPy's, or lack its mask."""
    return library_of(array) not in _SLICE_LIKE_NUMPY


def _foreign_slice(array: Any, key: Any, argument: str) -> np.ndarray:
    """Do the work of ``_stored_slice``. Raises ArgumentError if the slices fail, but the whole can be converted."""
    try:
        part = array[key[0] if isinstance(key, tuple) and len(key) == 1 else key]  # a column may take no tuple
    except _KEY_ERRORS as error:
        _refuse_slices(array, argument, f"cannot be sliced like NumPy's arrays ({error})")
        raise
    block = as_block(part, argument)
    if all(isinstance(length, Integral) for length in array.shape):
        expected = np.broadcast_to(False, array.shape)[key].shape
        if block.shape != expected:
            _refuse_slices(array, argument, f"has a slice of shape {block.shape} where NumPy's has {expected}")
    mask = mask_of(array)
    if mask is None or isinstance(block, np.ma.MaskedArray):
        return block
    _check_mask_shape(mask, array, argument)
    return _with_mask(block, mask[key] if mask.shape else mask, argument)


def _refuse_slices(array: Any, argument: str, fault: str) -> None:
    """Raise ArgumentError if NumPy can convert ``array``, whose slices have this ``fault``."""
    if hasattr(type(array), "__array__"):
        found = f"{type_phrase(array)}, which {fault}"
        sentence = f"it is {found}"
        remedy = conversion_advice(array, argument)
        raise ArgumentError(argument, found, "an array with NumPy's slices", remedy, sentence=sentence)


def as_block(part: Any, argument: str) -> np.ndarray:
    """Return an array of any library as a dense NumPy array, which is masked if it or an array in it has a mask."""
    refuse_changing_rows(part, argument)
    return _dense_block(part, argument)


def _dense_block(part: Any, argument: str) -> np.ndarray:
    if type(part) is np.ndarray:
        return part
    if library_of(part) == "xarray":
        part = part.data
    part = without_unit(part)
    if library_of(part) == "dask":  # np.asarray would drop the mask
        part = without_unit(computed(part))
    refuse_unreadable(part, argument)
    if hasattr(part, "todense"):
        part = part.todense()
    if isinstance(part, np.ma.MaskedArray):
        return part
    block = as_numpy(part, argument) if is_on_gpu(part) else _host_block(part, argument)
    mask = mask_of(part)
    if mask is not None:
        return _with_mask(block, mask, argument)
    return block if isinstance(block, np.ma.MaskedArray) else np.asarray(block)


def _host_block(part: Any, argument: str) -> np.ndarray:
    has_dlpack = hasattr(part, "__dlpack__") and hasattr(part, "__dlpack_device__")
    try:
        block = np.asanyarray(part)  # a masked array stays one
    except DLPACK_ERRORS:
        if not has_dlpack:
            raise
        return host_view(part, argument, "an array")  # it has bfloat16, and knows the remedies
    if has_dlpack and block.dtype == object:  # NumPy has taken it for a single object
        return host_view(part, argument, "an array")
    return block


def _with_mask(block: np.ndarray, mask: Any, argument: str) -> np.ndarray:
    _check_mask_shape(mask, block, argument)
    return np.ma.MaskedArray(np.asarray(block), as_numpy(mask, argument).astype(bool, copy=False))


def _check_mask_shape(mask: Any, array: Any, argument: str) -> None:
    if tuple(mask.shape) not in ((), tuple(array.shape)):
        remedy = f"Pass np.ma.masked_array(values, mask), with a mask of the shape of {argument}."
        found = "an attribute mask of another shape"
        sentence = "its attribute mask has another shape than the array itself"
        raise ArgumentError(argument, found, "one for each element", remedy, sentence=sentence)


def element_type(array: Any, argument: str) -> np.dtype:
    """Return the type of the elements that slices have. Some libraries name the stored type, and decode the values."""
    if is_sparse(array):
        return np.dtype(array.dtype)
    refuse_changing_rows(array, argument)  # each input that is read by slicing is first asked for its type
    array = sliceable(array, argument)
    if getattr(array.dtype, "kind", None) == "M":  # times; a slice would give objects if they have a time zone
        return np.dtype("datetime64[ns]")
    with suppress(TypeError):  # a type of the library's own, which NumPy does not know
        declared = np.dtype(array.dtype)
        if declared.name in SUPPORTED:
            return SUPPORTED[declared.name]  # in this machine's byte order, to which slices are converted
    dtype = _slice_dtype(array, argument)  # any other declared type may be decoded to floats
    refuse_open_matlab_object(array, argument)
    if dtype.kind in "iu" and names_bfloat16(attributes_of(array).get("dtype")):
        remedy = f"Pass an HDF5 dataset by name, or np.asarray({argument}).view(ml_dtypes.bfloat16)."
        found = "integers that an attribute marks as bfloat16"
        sentence = "it holds integers that an attribute marks as the bits of bfloat16 numbers"
        raise ArgumentError(argument, found, "numbers, not their bits", remedy, sentence=sentence)
    return dtype


def _slice_dtype(array: Any, argument: str) -> np.dtype:
    """Return the type of a slice of one element. A call asks Dask only once, which may compute a reduction for it."""
    kept = kept_results_of(array)
    if kept is not None and kept.slice_dtype is not None:
        return kept.slice_dtype
    key = (slice(0, 1),) * len(array.shape)
    with read_errors(argument, key), within_spare_memory(array if argument in PAIR_INPUTS else None):
        dtype = _stored_slice(array, key, argument).dtype
    if kept is not None:
        kept.slice_dtype = dtype
    return dtype


def _outer_slice(values: np.ndarray, key: tuple[Any, ...]) -> np.ndarray:
    """Return ``values[key]`` as xarray would: each array of indices selects along its own axis."""
    if all(isinstance(part, slice) for part in key):
        return values[key]
    indices = [
        np.arange(*part.indices(length)) if isinstance(part, slice) else part
        for part, length in zip(key, values.shape, strict=True)
    ]
    return values[np.ix_(*indices)]


def read_errors(label: str, key: object) -> AbstractContextManager[None]:
    """Raise the errors of a library that reads the slice ``key`` as StorageError."""
    return as_storage_error(f"{label}: its slice {key} cannot be read", kinds=SLICE_ERRORS)


def _require_known_lengths(array: Any, label: str) -> None:
    """Raise ArgumentError if the length of an axis is unknown, as in a dask array after boolean indexing."""
    if all(isinstance(length, Integral) for length in array.shape):
        return
    remedy = "Pass an array that knows the length of each axis."
    if hasattr(array, "compute_chunk_sizes"):
        remedy = f"Compute its lengths first: {label}.compute_chunk_sizes()."
    sentence = f"some of its lengths are unknown (shape {array.shape})"
    raise ArgumentError(label, f"shape {array.shape}", "known lengths", remedy, sentence=sentence)


def _without_labels(array: Any) -> Any:
    """Return the variable of a DataArray, whose slices take half the time; any other ``array`` as it is."""
    return array.variable if library_of(array) == "xarray" and hasattr(array, "variable") else array


class SlicedInput(Source):
    """An ``array`` that is read by slicing, of elements ``dtype``. Subclasses read its tokens or its boxes.

    Only slices are ever computed. ``identity`` says where it is in a file, if that is known.
    """

    _token_axis: int | None = None  # boxes have none

    def __init__(self, array: Any, dtype: np.dtype, label: str, identity: dict[str, object] | None) -> None:
        self.array = array  # as the caller passed it
        self._label = label
        self._recomputation_watch = watch_for(array)
        self.held_bytes = LIBRARY_BYTES
        self.dtype = dtype
        described = array if is_sparse(array) else sliceable(array, label)  # a matrix is converted at its first read
        _require_known_lengths(array, label)
        shape = tuple(map(int, described.shape))
        self._array_shape = shape
        self.netcdf_cache = input_cache(array)
        uses_netcdf = library_of(array) == "netCDF4" or self.netcdf_cache is not None
        self._lock = NETCDF_LOCK if uses_netcdf else nullcontext()
        dataset = viewed_dataset(array)  # None unless ``array`` is a view of h5py, such as dataset.astype("f8")
        chunks = chunks_of(described)
        if dataset is not None and dataset.chunks is not None:
            chunks = (*dataset.chunks, *shape[dataset.ndim :])  # a field of vectors has further axes, stored whole
        self.chunks = chunks
        self._stored_chunks = stored_chunks_of(array) or chunks
        self.description = self._describe()
        self.identity = identity or {"shape": list(shape), "dtype": dtype.name}
        if library_of(array) == "zarr":
            self.chunks_note = f"{label} has chunks of {' x '.join(map(str, array.chunks))}"
        if identity is None and library_of(array) == "zarr" and hasattr(array.store, "root"):
            self.identity["linked_from"] = [os.path.join(array.store.root, array.path)]  # no output may replace it
        if dataset is not None:
            self.identity["linked_from"] = [h5.file_path.path_of(dataset.file)]
            self.is_writable = dataset.file.mode != "r"

    @lazy_attribute
    def _array(self) -> Any:
        """The array with NumPy's slicing."""
        array = with_kept_locks(_without_labels(self.array))  # here once, so that no slice has to change its graph
        return transposed_selection(self.array) or sliceable(array, self._label)

    def _describe(self) -> str:
        how = "" if self.chunks is None else f" in chunks of {' x '.join(map(str, self.chunks))}"
        return f"{self._label}, {library_of(self.array)}.{type(self.array).__name__}{how}, sliced block by block"

    @property
    def is_watched_by_samples(self) -> bool:
        """Whether its file may be open for writing. A variable of netCDF4 does not tell."""
        return self.is_writable or library_of(self.array) == "netCDF4"

    @lazy_attribute
    def may_be_masked(self) -> bool:
        """Whether it may have masked elements, which are read as NaN."""
        return may_have_masked_elements(self.array)

    @lazy_attribute
    def nan_fill(self) -> str:
        with self._lock:
            return nan_fill_of(self.array, self.dtype)

    def _read_slice(
        self, key: tuple[Any, ...], slices: tuple[slice, ...], expected: tuple[int, ...], *, cuts_chunks: bool = False
    ) -> np.ndarray:
        """Return the elements at ``key``, which must have the ``expected`` shape. Errors name ``slices``."""
        block = self._checked_slice(key, slices, expected, cuts_chunks=cuts_chunks)
        self.bytes_read += block.nbytes
        return block

    def _checked_slice(
        self, key: tuple[Any, ...], slices: tuple[slice, ...], expected: tuple[int, ...], *, cuts_chunks: bool = False
    ) -> np.ndarray:
        """Do what ``_read_slice`` does, without counting the bytes."""
        with read_errors(self._label, slices):
            block = self._without_mask(self._library_slice(key, cuts_chunks=cuts_chunks))
        if block.shape != expected:
            raise StorageError(f"{self._label}: its slice {slices} has the shape {block.shape} instead of {expected}.")
        if block.dtype.kind in "cmMOSUT" or block.dtype.names:
            raise StorageError(f"{self._label}: its slice {slices} has the type {block.dtype} instead of {self.dtype}.")
        return block

    def _library_slice(self, key: tuple[Any, ...], *, cuts_chunks: bool = False) -> np.ndarray:
        """Return the elements at ``key`` as the library gives them, masked or not.

        Slices that cut chunks need all of netCDF's cache, because the next ones come back to these chunks.
        """
        if self._recomputation_watch is not None:
            self._recomputation_watch.count_slice(self.array, self._label, self._token_axis)
        reads_stored_chunks = self.chunks is not None and self.chunks == self._stored_chunks
        cache = self.netcdf_cache if reads_stored_chunks and not cuts_chunks else None
        with self._lock, nullcontext() if cache is None else cache.limited():
            return _stored_slice(self._array, key, self._label)

    def _without_mask(self, block: np.ndarray) -> np.ndarray:
        """Return a slice as a plain array. Raises ArgumentError for masked elements that cannot be NaN."""
        return _fill_masked(block, self._label)

    def overlaps(self, array: np.ndarray) -> bool:
        if not isinstance(array, np.ndarray):
            return False
        return any(
            share_elements(backing, array) for backing in self.backing_arrays() if isinstance(backing, np.ndarray)
        )

    def backing_arrays(self) -> list[Any]:
        """Return the arrays from which it reads. If some cannot be traced, add the array behind a small slice."""
        traced = list(backing_arrays(self.array))
        if traced and not any(map(is_foreign, traced)):
            return traced
        key = (slice(0, 1),) * len(self._array_shape)
        with read_errors(self._label, key):
            view = self._library_slice(key)
        while isinstance(view.base, np.ndarray):
            view = view.base
        return [*traced, view]


class SlicedSource(SlicedInput, ChunkedTokens):
    """A TokenSource over an ``array`` that is read by slicing.

    ``positions`` reorders axes of an array of xarray or pandas: it has the indices to read, by the letter of the axis.
    """

    def __init__(
        self,
        array: Any,
        dtype: np.dtype,
        layout: Layout,
        label: str,
        identity: dict[str, object] | None = None,
        *,
        positions: Mapping[str, np.ndarray] | None = None,
    ) -> None:
        super().__init__(array, dtype, label, identity)
        self.positions = positions or {}
        self.held_bytes += sum(indices.nbytes for indices in self.positions.values())
        self.layout = layout
        self._token_axis = layout.name.index("n") if "n" in layout.name else None
        self.shape = layout.logical_shape(self._array_shape)
        self._lean_chunks = self.chunks  # without room for large reads
        if positions:
            self._stored_chunks = self.chunks
        else:
            self.content_key = id(_without_labels(array)), layout, dtype  # each DataArray of a variable is a new object
        # It may come to hold decoded chunks, or the copy of a matrix. Inputs of the same array must share them.
        self.has_cache = self._stored_chunks != self.chunks or (is_sparse(array) and array.format != "csr")
        if is_sparse(array) and array.format == "csc" and layout.name == "dn":  # its columns are the tokens
            self._array = array
        self._use_chunks(self.chunks)
        self._is_key_vector = label in PAIR_INPUTS and has_key_pieces(self) and not only_divides(array)
        # Dask would repeat a reduction for each piece of a key vector. So one that has room is computed whole.
        kept = kept_results_of(array) if self._is_key_vector else None
        self._kept = kept if kept is not None and kept.repeats_work(layout.name.index("d")) else None
        self._kept_bytes = 0  # its size, if the budget has room for it

    def _use_chunks(self, chunks: tuple[int, ...] | None) -> None:
        """Read the array as one that has these ``chunks``."""
        self.close()
        self.chunk_cache = None
        self.is_tall = False
        self.chunks = chunks
        self.description = self._describe()
        chunk = None if chunks is None else self.layout.logical_shape(chunks)
        self._grid = ChunkGrid(self.shape, chunk, self.dtype.itemsize, token_major=self.token_major)
        self._read_grid = self._grid
        self.cell = self._grid.cell
        if self.positions:
            self.description += ", reordered by its labels"
        elif chunks is not None and not only_divides(self.array):
            self._cache_chunks(is_tall=self._has_tall_chunks())
            self.use_scratch(self.scratch)

    def use_large_reads(self, *, has_room: bool) -> None:
        chunks = self._stored_chunks if has_room else self._lean_chunks
        if chunks != self.chunks:
            self._use_chunks(chunks)
        self._read_grid = self._joined_grid() if has_room and not self.is_tall else self._grid
        if self._kept is not None:
            self.held_bytes -= self._kept_bytes
            self._kept_bytes = math.prod(self.shape) * self.dtype.itemsize if has_room else 0
            self.held_bytes += self._kept_bytes

    @property
    def _computing_bytes(self) -> int:
        """What Dask holds beside the kept values: their source during a reduction, then all chunks to join them."""
        if self._kept is None or not self._kept_bytes:
            return 0
        return max(self._kept_bytes, self._kept.waiting_bytes)

    def release_unplanned(self) -> None:
        if self._kept is not None and not self._kept_bytes:
            self._kept.values = None

    def _library_slice(self, key: tuple[Any, ...], *, cuts_chunks: bool = False) -> np.ndarray:
        cuts_chunks |= bool(self.positions)  # reordered slices jump between chunks
        watch = self._recomputation_watch
        if watch is None or not self._is_key_vector:
            return super()._library_slice(key, cuts_chunks=cuts_chunks)
        with watch.within_spare_memory(self.array):
            values = self._kept_values()
            if values is None:
                return super()._library_slice(key, cuts_chunks=cuts_chunks)
        return _outer_slice(values, key)

    def _kept_values(self) -> np.ndarray | None:
        """Return all elements of a Dask array, which the call computes once; None if it has no room for them."""
        kept = self._kept
        if kept is None:
            return None
        with kept.lock:
            if kept.values is None and self._kept_bytes:
                kept.values = _dense_block(kept.lazy, self._label)
            return kept.values

    def _joined_grid(self) -> ChunkGrid:
        if self.chunks is None or 0 in self.shape:
            return self._grid.joined()
        entries, heads, _, _ = self._grid.box
        chunks_per_box = math.prod(map(ceil_div, self._grid.box, self._grid.cell))
        return self._grid.joined(max_heads=entries * heads * (MAX_JOINED_CHUNKS // chunks_per_box))

    def _has_tall_chunks(self) -> bool:
        """Whether to decode the chunks one by one. For other libraries than zarr, that pays only to save memory."""
        if self.is_watched_by_samples:  # these must not come from the cache
            return False
        if library_of(self.array) == "tables" and self.array._v_file.mode != "r":  # a durable job samples these, too
            return False
        is_zarr = library_of(self.array) == "zarr" or "path" in self.identity
        return is_tall(self._grid, self.shape) and (is_zarr or self._grid.box_bytes > MAX_HELD_BOX_BYTES)

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """The slice, and what the library needs to make it: another copy, and a chunk in several stages of decoding."""
        chunk_bytes = math.prod(self._grid.cell) * self.dtype.itemsize
        if self.is_tall:
            return (CHUNK_COPIES + 1) * chunk_bytes + min(chunk_bytes, PIECE_BYTES)
        slice_bytes = max(2 * self._read_grid.box_bytes, self._computing_bytes)
        return slice_bytes + CHUNK_COPIES * chunk_bytes

    def _decode(self, box: Box) -> np.ndarray:
        wanted = self.layout.order(box)
        slices = tuple(axis.slice for axis in wanted)
        expected = tuple(map(len, wanted))
        return self.layout.logical(self._checked_slice(slices, slices, expected))

    def read_uncached(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        for box, target in self._read_grid.targets(batch, heads, tokens, out):
            copy_elements(target, self._read_box(*box))

    def _read_box(self, batch: Range, heads: Range, tokens: Range, columns: Range | None = None) -> np.ndarray:
        slices = self._slices(batch, heads, tokens, columns)
        width = self.shape[3] if columns is None else len(columns)
        key = tuple(
            self.positions[axis][part] if axis in self.positions else part
            for axis, part in zip(self.layout.name, slices, strict=True)
        )
        expected = self.layout.order((len(batch), len(heads), len(tokens), width))
        cuts_chunks = columns is not None  # ``verify`` reads single rows of a mask or bias
        return self.layout.logical(self._read_slice(key, slices, expected, cuts_chunks=cuts_chunks))

    def _slices(self, batch: Range, heads: Range, tokens: Range, columns: Range | None = None) -> tuple[slice, ...]:
        column_slice = slice(None) if columns is None else columns.slice
        return self.layout.order((batch.slice, heads.slice, tokens.slice, column_slice))

    @property
    def decodes_whole_chunks(self) -> bool:
        return self.chunks is not None

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        return self._read_box(batch, heads, tokens, columns)

    def column_staging_bytes(self, columns: int) -> int:
        chunk_elements = 0 if self.chunks is None else math.prod(self._grid.cell)
        slice_bytes = max(columns * self.dtype.itemsize, self._computing_bytes)
        return slice_bytes + CHUNK_COPIES * chunk_elements * self.dtype.itemsize

    def find_masked_element(self) -> tuple[int, int] | None:
        """Return the token and the column of a masked element, in the array's own order; None if there is none."""
        pieces = Range(0, self.shape[3]).split(piece_keys(self))
        for batch, heads, tokens in self._joined_grid().boxes(*(Range(0, length) for length in self.shape[:3])):
            for columns in pieces:
                slices = self._slices(batch, heads, tokens, columns)
                with read_errors(self._label, slices):
                    block = self._library_slice(slices)
                if np.ma.is_masked(block):
                    is_masked = self.layout.logical(np.ma.getmaskarray(block)).any(axis=(0, 1))
                    token, column = divmod(int(is_masked.argmax()), len(columns))
                    return tokens.start + token, columns.start + column
        return None
