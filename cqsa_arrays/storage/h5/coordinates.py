"""Write coordinates into a new HDF5 file, as netCDF-4 stores them."""

from __future__ import annotations

import h5py
import numpy as np

from ...system.errors import CqsaError
from ..metadata.coordinate_variable import TEXT, Variable, warn_of_omission
from ..metadata.times import NOT_A_TIME
from .attributes import write_attributes
from .slabs import limit_metadata_cache

# HDF5 keeps the texts that it writes in its cache of metadata, which would otherwise grow to 32 MiB.
_CACHE_BYTES = 256 << 10


def write_coordinate(file: h5py.File, variable: Variable, *, is_netcdf: bool) -> bool:
    """Copy ``variable`` to a dataset of its name. In netCDF, a _FillValue declares its gaps, if it has any.

    Returns False, with a warning, if it cannot be read.
    """
    dtype = variable.dtype
    if dtype == TEXT:
        dtype = h5py.string_dtype()
        limit_metadata_cache(file, _CACHE_BYTES)
    dataset = file.create_dataset(variable.name, variable.shape, dtype, track_times=False, track_order=is_netcdf)
    has_gaps = False
    try:
        for key in variable.blocks():
            block = variable.read(key)
            dataset[key] = block
            has_gaps = has_gaps or _has_gaps(block, variable)
    except CqsaError as error:
        del file[variable.name]
        warn_of_omission(variable.name, error, variable.role)
        return False
    if is_netcdf and has_gaps:
        dataset.attrs["_FillValue"] = np.full(1, np.nan if dtype.kind == "f" else NOT_A_TIME, dtype)
    write_attributes(dataset, variable.attributes, is_netcdf=is_netcdf)
    return True


def _has_gaps(block: np.ndarray, variable: Variable) -> bool:
    if block.dtype.kind == "f":
        return bool(np.isnan(block).any())
    return block.dtype == np.int64 and "units" in variable.attributes and bool((block == NOT_A_TIME).any())
