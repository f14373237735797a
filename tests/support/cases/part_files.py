"""Write an array as parts in any format, and as a virtual dataset."""

from __future__ import annotations

import itertools
import sys

import h5py
import numpy as np

from support.peak import measure

FORMS = ("h5", "gzip", "columns", "npy", "fortran", "npz", "safetensors", "zarr")


def save(stem: str, array: np.ndarray, form: str = "h5", **attributes) -> str:
    """Write ``array`` to a file named like ``stem``, and return its name as an input."""
    array = np.ascontiguousarray(array)
    if form in ("npy", "fortran"):
        np.save(f"{stem}.npy", np.asfortranarray(array) if form == "fortran" else array)
        return f"{stem}.npy"
    if form == "npz":
        np.savez_compressed(f"{stem}.npz", x=array)
        return f"{stem}.npz:x"
    if form == "safetensors":
        import safetensors.numpy

        safetensors.numpy.save_file({"x": array}, f"{stem}.safetensors")
        return f"{stem}.safetensors:x"
    if form == "zarr":
        import zarr

        chunks = tuple(max(1, length // 2) for length in array.shape)
        stored = zarr.create_array(f"{stem}.zarr", shape=array.shape, chunks=chunks, dtype=array.dtype)
        stored[...] = array
        stored.attrs.update(attributes)
        return f"{stem}.zarr"
    settings = {}
    if array.size and form != "h5":
        settings = {"compression": "gzip", "chunks": (*array.shape[:-1], 1) if form == "columns" else True}
    with h5py.File(f"{stem}.h5", "w") as file:
        file.create_dataset("x", data=array, **settings).attrs.update(attributes)
    return f"{stem}.h5:/x"


def save_parts(array: np.ndarray, lengths, form: str = "h5", stem: str = "part", axis: int = 0) -> str:
    """Write ``array`` as parts of these lengths along ``axis``, and return their pattern."""
    pieces = np.split(array, list(itertools.accumulate(lengths))[:-1], axis)
    names = [save(f"{stem}-{number}", piece, form) for number, piece in enumerate(pieces)]
    return names[0].replace(f"{stem}-0", f"{stem}-*")


def save_virtual(path: str, shape, dtype, mappings, fill=0) -> str:
    """Write a virtual dataset of ``mappings``, each a key and an ``h5py.VirtualSource``."""
    layout = h5py.VirtualLayout(shape, dtype)
    for key, source in mappings:
        layout[key] = source
    with h5py.File(path, "w") as file:
        file.create_virtual_dataset("x", layout, fillvalue=fill)
    return f"{path}:/x"


def join_virtually(path: str, array: np.ndarray, lengths, stem: str = "part") -> str:
    """Write the virtual dataset of the HDF5 parts that ``save_parts`` has written."""
    ends = itertools.accumulate(lengths)
    mappings = [
        (slice(end - length, end), h5py.VirtualSource(f"{stem}-{number}.h5", "x", (length, *array.shape[1:])))
        for number, (length, end) in enumerate(zip(lengths, ends, strict=True))
        if length
    ]
    return save_virtual(path, array.shape, array.dtype, mappings)


def measure_without_gpu(*arguments) -> dict:
    """``measure`` for a fresh process, in which the search for a GPU must not load CuPy."""
    sys.modules["cupy"] = None
    return measure(*arguments)
