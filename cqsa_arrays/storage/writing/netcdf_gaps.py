"""Store the missing cells of a result in the caller's netCDF4 variable as missing. netCDF4 takes NaN for data."""

from __future__ import annotations

from typing import Any

import numpy as np

from ..grids.missing import MissingCells
from ..libraries.sliced import NETCDF_LOCK
from ..metadata.netcdf import DEFAULT_FILLS

# netCDF4 changes the numbers that it writes to a variable with any of these attributes, unless they are masked.
_CONVERSIONS = ("scale_factor", "add_offset", "least_significant_digit")


class NetcdfGaps:
    """Puts the fill value of a ``variable`` of floats into the ``missing`` cells of blocks. Other NaN stay NaN."""

    def __init__(self, variable: Any, missing: MissingCells) -> None:
        self._variable = variable
        self._missing = missing
        with NETCDF_LOCK:
            attributes = variable.__dict__
        self._is_converted = any(name in attributes for name in _CONVERSIONS)
        names = ["_FillValue", "missing_value"]
        if self._is_converted:  # netCDF4 then chooses the number for masked elements, in the other order
            names.reverse()
        stated = [np.ravel(attributes[name]) for name in names if name in attributes]
        numbers = [number for own in stated if own.dtype.kind in "iuf" for number in own]
        self._fill = variable.dtype.type(numbers[0] if numbers else DEFAULT_FILLS[variable.dtype.name])
        self._is_declared = bool(stated)
        if "least_significant_digit" in attributes and np.size(attributes.get("missing_value")) > 1:
            # netCDF4 refuses masked elements here, and would round a plain fill value to a number that is data.
            self._fill = variable.dtype.type(np.nan)
            self._is_converted = False

    def declare(self) -> None:
        """Name netCDF's default fill value in an attribute, if it is used. xarray would read it as data."""
        if not self._is_declared:
            with NETCDF_LOCK:
                self._variable.setncattr("missing_value", self._fill)

    def marked(self, key: tuple[slice, ...], block: np.ndarray) -> np.ndarray:
        """Return the ``block`` at ``key`` for netCDF4 to write. Its first axes are those of the grid."""
        is_missing = self._missing.in_box(key)
        vector_axes = tuple(range(is_missing.ndim, block.ndim))
        is_missing = np.broadcast_to(np.expand_dims(is_missing, vector_axes), block.shape)
        filled = np.where(is_missing, self._fill, block)
        if self._is_converted:
            return np.ma.MaskedArray(filled, is_missing, fill_value=self._fill)
        return filled
