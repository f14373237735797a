"""Functions that store an array in each format that can be an input."""

import itertools
from collections.abc import Callable
from pathlib import Path

import h5py
import numpy as np
import safetensors.numpy
import xarray
import zarr

from support.cases.storage_files import write_array


def save_safetensors(path: Path, array: np.ndarray) -> None:
    """``array`` between two others. The library writes the widest elements first."""
    others = {"first": np.arange(5.0), "last": np.arange(3, dtype="u1")}
    safetensors.numpy.save_file({"x": array, **others}, path, metadata={"by": "a test"})


# Writes an array to a file, and how the array is named there.
FORMS = {
    "npy": (lambda path, array: np.save(path, array), ""),
    "safetensors": (save_safetensors, ":x"),
    "raw": (lambda path, array: array.tofile(path), ":{shape}:{dtype}"),
    "raw after a header": (lambda path, array: path.write_bytes(bytes(77) + array.tobytes()), ":{shape}:{dtype}:77"),
}


def zarr_of(array: np.ndarray) -> zarr.Array:
    """``array``, of any shape and type, as a Zarr array in chunks of odd lengths."""
    chunks = tuple(min(length, 7) for length in array.shape[:-1])
    made = zarr.create_array({}, shape=array.shape, chunks=(*chunks, array.shape[-1]), dtype=array.dtype)
    made[:] = array
    return made


def xarray_of(array: np.ndarray) -> xarray.DataArray:
    """``array`` as one of xarray."""
    return xarray.DataArray(array)


numbers = itertools.count()
WITHOUT_BFLOAT16 = ("float16", "float32", "float64")


def _in_hdf5(**options: object) -> Callable[[np.ndarray], str]:
    def save(array: np.ndarray) -> str:
        path = f"{next(numbers)}.h5"
        with h5py.File(path, "w") as file:
            write_array(file, "x", array, **options)
        return f"{path}:/x"

    return save


def _in_form(form: str) -> Callable[[np.ndarray], str]:
    write, name = FORMS[form]

    def save(array: np.ndarray) -> str:
        path = Path(f"{next(numbers)}.{form.partition(' ')[0]}")
        write(path, array)
        return str(path) + name.format(shape="x".join(map(str, array.shape)), dtype=array.dtype.name)

    return save


def _mapped(array: np.ndarray) -> np.memmap:
    made = np.memmap(f"{next(numbers)}.bin", array.dtype, "w+", shape=array.shape)
    made[...] = array
    return made


INPUTS: dict[str, tuple[Callable, tuple[str, ...]]] = {
    "NumPy": (lambda array: array, (*WITHOUT_BFLOAT16, "bfloat16")),
    "memory map": (_mapped, (*WITHOUT_BFLOAT16, "bfloat16")),
    "HDF5": (_in_hdf5(), (*WITHOUT_BFLOAT16, "bfloat16")),
    "HDF5 in chunks": (_in_hdf5(chunks=True, compression="gzip"), (*WITHOUT_BFLOAT16, "bfloat16")),
    "npy": (_in_form("npy"), (*WITHOUT_BFLOAT16, "bfloat16")),
    "safetensors": (_in_form("safetensors"), WITHOUT_BFLOAT16),  # its library writes no others from NumPy
    "raw": (_in_form("raw after a header"), (*WITHOUT_BFLOAT16, "bfloat16")),
    "zarr": (zarr_of, WITHOUT_BFLOAT16),
    "xarray": (xarray_of, WITHOUT_BFLOAT16),
}
