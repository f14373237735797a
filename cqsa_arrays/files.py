"""The public function that opens files."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from .storage import open_file, open_raw
from .system.untraced import untraced


@untraced
def open(
    path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    *,
    layout: str | None = None,
    locking: bool | str | None = None,
    follow_links: bool = False,
    shape: int | Sequence[int] | None = None,
    dtype: Any = None,
    offset: int | None = None,
) -> Any:
    """Open the arrays of an HDF5, Zarr, .npz or safetensors file by name: ``.q``, ``.k``, ``.v`` and any other array.

    A file that holds a single array is that array: an .npy file, or a raw file, for which ``shape`` and ``dtype`` must
    be given. No data is read until an array is sliced or computed from, and no file stays open. Contiguous arrays are
    memory-mapped. An array whose tokens are its last axis is used as its ``.T``.

    Parameters
    ----------
    path : str, path-like or list of them
        The file, or one of its arrays, as in ``"file.h5:/x"``. A pattern such as ``"run/part-*.h5"`` or
        ``"shard-*.npy"`` names the parts of each array, which are joined along the token axis; numbers in their names
        sort as numbers. A list names the parts in its own order.
    layout : {"bhnd", "bnhd", "hnd", "nhd", "nd"}, optional
        Order of the axes. It overrides the attribute ``layout`` of the data sets. MATLAB stores axes in reverse order,
        so its arrays need a layout or ``.T`` before they are computed from.
    locking : bool or "best-effort", optional
        Whether to lock the file while it is open. Pass False for disks that do not support locks. By default HDF5
        decides.
    follow_links : bool, default False
        Whether to follow external links and the sources of virtual data sets to any file. By default they may lead only
        to files in the folder of ``path`` or below it.
    shape : sequence of int, optional
        Shape of the array in a raw file, whose elements are in C order.
    dtype : {"float16", "bfloat16", "float32", "float64"} or numpy.dtype, optional
        Element type of a raw file.
    offset : int, optional
        Number of bytes before the elements of a raw file. By default it has no others.

    Returns
    -------
    OpenedFile or DiskArray
        The attributes of an `OpenedFile` are `DiskArray` objects. A name that the file lacks raises an AttributeError
        that lists the arrays present. A file with a single array gives a `DiskArray`.

    Raises
    ------
    ArgumentError
        If /q, /k or /v exists but cannot be an input of `attention`, for example because netCDF attributes scale its
        values or mark missing ones; if a pattern matches no file, or a part does not fit the others.
    StorageError
        If the file cannot be read, or a source of a virtual data set is missing.

    Warns
    -----
    UserWarning
        If a data set needs a compression filter that is not installed.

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
    if shape is not None or dtype is not None or offset is not None:
        return open_raw(path, shape, dtype, offset=offset, layout=layout)
    return open_file(path, layout=layout, locking=locking, follow_links=follow_links)
