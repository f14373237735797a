"""Store the missing cells of a result in the caller's netCDF4 variable as missing. netCDF4 takes NaN for data."""

from __future__ import annotations

from typing import Any

import numpy as np

from ..grids.missing import MissingCells
from ..libraries.sliced import NETCDF_LOCK

# netCDF4 changes the numbers that it writes to a variable with any of these attributes, unless they are masked.
_CONVERSIONS = ("scale_factor", "add_offset", "least_significant_digit")
# Copies of a block that netCDF4 holds while it converts a masked array, in float64. Measured: up to 10.3.
_CONVERSION_COPIES = 11


def marking_bytes(variable: Any, block_bytes: int) -> int:
    """Return the memory that it takes to write a block with its missing cells marked."""
    return block_bytes * (_CONVERSION_COPIES if _is_converted(variable) else 1)


def _is_converted(variable: Any) -> bool:
    with NETCDF_LOCK:
        return any(name in _CONVERSIONS for name in variable.ncattrs())


class NetcdfGaps:
    """Puts the fill value of a ``variable`` of floats into the ``missing`` cells of blocks. Other NaN stay NaN.

    A variable that names no fill value keeps NaN there, which programs and xarray expect, and names NaN instead.
    """

    def __init__(self, variable: Any, missing: MissingCells) -> None:
        self._variable = variable
        self._missing = missing
        with NETCDF_LOCK:
            attributes = variable.__dict__
        self._is_converted = _is_converted(variable)
        names = ["_FillValue", "missing_value"]
        if self._is_converted:  # netCDF4 then chooses the number for masked elements, in the other order
            names.reverse()
        stated = [np.ravel(attributes[name]) for name in names if name in attributes]
        numbers = [number for own in stated if own.dtype.kind in "iuf" for number in own]
        self._fill = variable.dtype.type(numbers[0] if numbers else np.nan)
        self._is_declared = bool(stated)
        if "least_significant_digit" in attributes and np.size(attributes.get("missing_value")) > 1:
            # netCDF4 refuses masked elements here, and would round a plain fill value to a number that is data.
            self._fill = variable.dtype.type(np.nan)

    def declare(self) -> None:
        """Make netCDF4 mask NaN in a variable that names no fill value."""
        if not self._is_declared:
            with NETCDF_LOCK:
                self._variable.setncattr("missing_value", self._fill)

    def marked(self, key: tuple[slice, ...], block: np.ndarray) -> np.ndarray:
        """Return the ``block`` at ``key`` for netCDF4 to write. Its first axes are those of the grid."""
        if np.isnan(self._fill):
            return block
        is_missing = self._missing.in_box(key)
        vector_axes = tuple(range(is_missing.ndim, block.ndim))
        is_missing = np.broadcast_to(np.expand_dims(is_missing, vector_axes), block.shape)
        filled = np.where(is_missing, self._fill, block)
        if self._is_converted:
            return np.ma.MaskedArray(filled, is_missing, fill_value=self._fill)
        return filled
