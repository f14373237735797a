"""Arrays on disk of each library that a call takes as ``out``."""

from contextlib import ExitStack
from pathlib import Path

import h5py
import numpy as np

CHUNKED = ("gzip", "netCDF", "Zarr", "shards")
KINDS = (*CHUNKED, "contiguous", "contiguous netCDF", "map", "Fortran map")


class Targets(ExitStack):
    """Makes arrays in ``folder``, and closes their files at the end."""

    def __init__(self, folder):
        super().__init__()
        self.folder = Path(folder)
        self._count = 0

    def new(self, kind, shape, dtype="f4", chunks=None):
        """Return an empty array. By default, chunks divide no axis evenly."""
        self._count += 1
        path = str(self.folder / f"target{self._count}")
        chunks = chunks or tuple(length // 3 + 1 for length in shape)
        if kind in ("gzip", "lzf", "contiguous"):
            settings = {"chunks": chunks, "compression": kind, "shuffle": True} if kind != "contiguous" else {}
            return self.enter_context(h5py.File(f"{path}.h5", "w")).create_dataset(
                "day/result", shape, dtype, **settings
            )
        if kind.endswith("netCDF"):
            import netCDF4

            file = self.enter_context(netCDF4.Dataset(f"{path}.nc", "w"))
            names = [file.createDimension(f"axis{axis}", length).name for axis, length in enumerate(shape)]
            settings = {"chunksizes": chunks, "zlib": True} if kind == "netCDF" else {}
            return file.createVariable("result", dtype, names, **settings)
        if kind in ("Zarr", "shards"):
            import zarr

            shards = tuple(2 * length for length in chunks) if kind == "shards" else None
            return zarr.create_array(f"{path}.zarr", shape=shape, dtype=dtype, chunks=chunks, shards=shards)
        return np.lib.format.open_memmap(f"{path}.npy", "w+", dtype, shape, fortran_order=kind == "Fortran map")

    def like(self, kind, result):
        """Return an array for ``result``, or a tuple for a tuple."""
        if isinstance(result, tuple):
            return tuple(self.like(kind, array) for array in result)
        return self.new(kind, result.shape, result.dtype)


def assert_holds(out, expected, tolerance=1e-5):
    """Assert that the array or arrays ``out`` hold ``expected``."""
    pairs = zip(out, expected, strict=True) if isinstance(expected, tuple) else [(out, expected)]
    for array, values in pairs:
        stored = array[...]
        assert not np.ma.is_masked(stored)
        np.testing.assert_allclose(np.asarray(stored, "f8"), np.asarray(values, "f8"), tolerance, tolerance)
