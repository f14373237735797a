"""Random arrays in every form from which boxes are read, and a lazy array that counts its reads."""

import dask.array as da
import h5py
import numpy as np
import xarray as xr
import zarr

from cqsa_arrays.scoring.ranges import Range


class Lazy:
    """An array that can only be sliced. It keeps its ``keys``, and how often each element was read."""

    def __init__(self, array, chunks=None):
        self._array = array
        self.shape = array.shape
        self.dtype = array.dtype
        self.chunks = chunks
        self.keys = []
        self.reads = np.zeros(array.shape, int)

    def __getitem__(self, key):
        self.keys.append(key if isinstance(key, tuple) else (key,))
        self.reads[key] += 1
        return self._array[key].copy(order="K")


def random_shape(rng, rank, max_elements):
    while True:
        shape = tuple(map(int, rng.choice([1, 2, 3, 5, 8, 13, 40], rank)))
        if np.prod(shape) <= max_elements:
            return shape


def random_chunks(rng, shape):
    """Each axis is whole, cut into single indices, or cut at random."""
    return tuple(int(rng.choice([length, 1, rng.integers(1, length + 1)])) for length in shape)


def few_chunks(rng, shape, max_count=60):
    while True:
        chunks = random_chunks(rng, shape)
        if np.prod(np.ceil(np.divide(shape, chunks))) <= max_count:
            return chunks


def random_box(rng, shape):
    return tuple(Range(*sorted(rng.choice(length + 1, 2, replace=False).tolist())) for length in shape)


def in_hdf5(path, array, **settings):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=array, **settings).attrs["layout"] = "zyx"  # patches ignore it
    return f"{path}:/x"


def in_gzip(rng, path, array):
    return in_hdf5(path, array, chunks=random_chunks(rng, array.shape), compression="gzip")


def in_parts(rng, folder, array):
    for number, part in enumerate(np.array_split(array, min(3, len(array)))):
        in_hdf5(folder / f"part-{number}.h5", part, chunks=random_chunks(rng, part.shape) if number == 1 else None)
    return f"{folder}/part-*.h5:/x"


def zarr_format_for(array):
    """zarr 3.0 writes big-endian numbers only in its format 2."""
    return 2 if zarr.__version__.startswith("3.0.") and not array.dtype.isnative else 3


def in_zarr(rng, folder, array):
    chunks = few_chunks(rng, array.shape)
    zarr.create_array(folder / "x.zarr", data=array, chunks=chunks, zarr_format=zarr_format_for(array))
    return str(folder / "x.zarr")


def in_npy(folder, array):
    np.save(folder / "x.npy", array)
    return folder / "x.npy"


def in_npz(folder, array):
    np.savez_compressed(folder / "x.npz", x=array)
    return f"{folder}/x.npz:x"


def as_virtual(rng, folder, array):
    """Two sources, which are joined along any axis."""
    layout = h5py.VirtualLayout(array.shape, array.dtype)
    axis = int(rng.integers(array.ndim))
    half = array.shape[axis] // 2
    for number, part in enumerate((slice(0, half), slice(half, None))[half == 0 :]):
        key = (slice(None),) * axis + (part,)
        with h5py.File(folder / f"source-{number}.h5", "w") as file:
            file.create_dataset("x", data=array[key], chunks=random_chunks(rng, array[key].shape) if number else None)
        layout[key] = h5py.VirtualSource(f"source-{number}.h5", "x", array[key].shape)
    with h5py.File(folder / "all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    return f"{folder}/all.h5:/x"


def opened_by_h5py(name, stack, mode="r"):
    return stack.enter_context(h5py.File(name.removesuffix(":/x"), mode))["x"]


# Each takes a generator, a folder, an array and a stack.
FORMS = {
    "numpy": lambda rng, folder, array, stack: array,
    "fortran": lambda rng, folder, array, stack: np.asfortranarray(array),
    "masked": lambda rng, folder, array, stack: np.ma.MaskedArray(array),
    "xarray": lambda rng, folder, array, stack: xr.DataArray(array),
    "lazy": lambda rng, folder, array, stack: Lazy(np.asarray(array, order=rng.choice(["C", "F"]))),
    "dask": lambda rng, folder, array, stack: da.from_array(array, [max(1, n - 2) for n in array.shape]),
    "map": lambda rng, folder, array, stack: np.load(in_npy(folder, array), mmap_mode="r"),
    "contiguous": lambda rng, folder, array, stack: in_hdf5(folder / "x.h5", array),
    "gzip": lambda rng, folder, array, stack: in_gzip(rng, folder / "x.h5", array),
    "transposed gzip": lambda rng, folder, array, stack: f"{in_gzip(rng, folder / 'x.h5', array.T)}.T",
    "h5py": lambda rng, folder, array, stack: opened_by_h5py(in_hdf5(folder / "x.h5", array, chunks=True), stack),
    "writable": lambda rng, folder, array, stack: opened_by_h5py(in_hdf5(folder / "x.h5", array), stack, "r+"),
    "zarr": lambda rng, folder, array, stack: in_zarr(rng, folder, array),
    "transposed": lambda rng, folder, array, stack: f"{in_npy(folder, array.T.copy())}.T",
    "npz": lambda rng, folder, array, stack: in_npz(folder, array),
    "parts": lambda rng, folder, array, stack: in_parts(rng, folder, array),
    "virtual": lambda rng, folder, array, stack: as_virtual(rng, folder, array),
}


def max_rank_of(form):
    return 4 if form in ("transposed", "npz", "parts", "virtual") else 5
