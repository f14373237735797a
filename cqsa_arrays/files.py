"""The public function that opens files."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import numpy as np

from .storage import DiskArray, OpenedFile, open_file, open_raw
from .storage.base.kept_files import keeps_files
from .system.errors import ArgumentError
from .system.untraced import untraced


@untraced
@keeps_files
def open(
    path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    *,
    layout: str | None = None,
    locking: bool | str | None = None,
    follow_links: bool = False,
    shape: int | Sequence[int] | None = None,
    dtype: Any = None,
    offset: int | None = None,
) -> OpenedFile | DiskArray:
    """Open the arrays in a file without reading them.

    An HDF5, Zarr, .npz or safetensors file gives an `OpenedFile`, whose attributes are the arrays: ``.q``, ``.k``,
    ``.v`` or any other name. An .npy file or a raw binary file gives its only array. A raw file requires ``shape`` and
    ``dtype``.

    Data is read only when an array is sliced or used in a computation. A contiguous array is memory-mapped,
    and no other file stays open. If an array has its tokens (rows) along the last axis, use its transpose ``.T``.

    .. versionadded:: 0.1.0

    Parameters
    ----------
    path : str, path-like or list of them
        A file, or one array in a file, such as ``"file.h5:/x"``. A pattern such as ``"shard-*.npy"``, or a list of
        files, names several parts that are joined along the token axis. The files of a pattern are sorted by name, with
        numbers in numerical order. The files of a list keep their order.
    layout : {"bhnd", "bnhd", "hnd", "nhd", "nd"}, optional
        The order of the axes, as for `attention`. It overrides the ``layout`` attribute of the arrays. MATLAB stores
        axes in reverse order, so its arrays need either a layout or ``.T`` before they can be used in a computation.
    locking : bool or "best-effort", optional
        Whether to lock an HDF5 file while it is open. By default, and with "best-effort", it is locked if its disk has
        locks. True requires the lock. Pass False if locks hang, or to read a file that another program has locked.
    follow_links : bool, default False
        Whether external links and virtual datasets may point to any file. By default they may point only to files in
        the folder of ``path`` or its subfolders.
    shape : sequence of int, optional
        The shape of the array in a raw file. Its elements must be in C order.
    dtype : {"float16", "bfloat16", "float32", "float64"} or numpy.dtype, optional
        The dtype of the array in a raw file.
    offset : int, optional
        The number of bytes that precede the array in a raw file. By default the file must contain nothing but the
        array.

    Returns
    -------
    OpenedFile or DiskArray
        A `DiskArray` if ``path`` names a single array, and otherwise an `OpenedFile`.

    Raises
    ------
    ArgumentError
        If /q, /k or /v exists but cannot be an input of `attention`, for example because it contains text.
        Also if a pattern matches no file, or if the parts do not fit together.
    StorageError
        If the file cannot be read, or a source of a virtual dataset is missing.

    Warns
    -----
    UserWarning
        If an array needs a compression filter that is not installed.

    Examples
    --------
    >>> import h5py, numpy as np, cqsa_arrays as cqsa
    >>> with h5py.File("qkv.h5", "w") as file:
    ...     file["q"] = file["k"] = file["v"] = np.ones((4, 100, 16), "float32")
    >>> arrays = cqsa.open("qkv.h5")
    >>> arrays.k.shape, arrays.k[0, :2].shape
    ((4, 100, 16), (2, 16))
    >>> np.save("k.npy", arrays.k)
    >>> cqsa.open("k.npy").shape
    (4, 100, 16)
    >>> for number, tokens in enumerate((30, 50)):
    ...     np.save(f"channels-{number}.npy", np.ones((8, tokens)))
    >>> cqsa.open("channels-*.npy").T.shape
    (80, 8)
    """
    if not isinstance(follow_links, (bool, np.bool_)):
        raise ArgumentError("follow_links", repr(follow_links), "True or False", "Leave it out for False.")
    if shape is not None or dtype is not None or offset is not None:
        return open_raw(path, shape, dtype, offset=offset, layout=layout)
    return open_file(path, layout=layout, locking=locking, follow_links=follow_links)
