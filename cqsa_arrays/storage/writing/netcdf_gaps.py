"""Store the missing cells of a result in the caller's netCDF4 variable as missing. netCDF4 takes NaN for data."""

from __future__ import annotations

import secrets
from typing import Any

import numpy as np

from ..grids.missing import MissingCells
from ..libraries.sliced import NETCDF_LOCK

_MARKS = ("_FillValue", "missing_value")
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


def _gap_value(variable: Any, is_converted: bool) -> np.floating:
    """Return the number that readers of ``variable`` take for a gap once it is stored; NaN if there is none."""
    attributes = variable.__dict__
    nan = variable.dtype.type(np.nan)
    is_rounded = "least_significant_digit" in attributes
    if is_rounded and not variable.scale:  # netCDF4 fills masked elements only in the step that scales them
        return nan
    # For the masked elements of a converted variable, netCDF4 prefers the missing value.
    names = reversed(_MARKS) if is_converted else _MARKS
    marks = [attributes[name] for name in names if name in attributes]
    if not marks:
        return nan
    stated = np.ravel(marks[0])
    if stated.dtype.kind not in "iuf" or stated.size == 0:
        return nan
    if is_rounded and stated.size > 1:
        return nan  # netCDF4 refuses masked elements here, and would round a plain missing value to data
    with np.errstate(over="ignore"):
        stored = stated.astype(variable.dtype)
    if not np.array_equal(stored, stated, equal_nan=True):  # netCDF4 then ignores the whole attribute
        return nan
    return stored[0] if _survives_quantization(variable, stored[0]) else nan


def _survives_quantization(variable: Any, value: np.floating) -> bool:
    """Whether ``variable`` stores ``value`` unchanged. That depends on the algorithm, so it is tried in memory."""
    quantization = variable.quantization()
    if quantization is None:
        return True
    import netCDF4

    digits, mode = quantization
    with netCDF4.Dataset(f"trial-{secrets.token_hex(8)}", "w", diskless=True) as file:
        cells = file.createDimension("cells", 2)  # BitGroom rounds down and up in turn
        trial = file.createVariable(
            "trial", value.dtype, cells, significant_digits=digits, quantize_mode=mode,
            fill_value=variable.__dict__.get("_FillValue"),
        )  # fmt: skip
        trial.set_auto_mask(False)
        trial[:] = np.full(2, value)
        return bool((trial[:] == value).all())


class NetcdfGaps:
    """Puts the fill value of a ``variable`` of floats into the ``missing`` cells of blocks. Other NaN stay NaN.

    A variable that names no fill value keeps NaN there, which programs and xarray expect, and names NaN instead.
    NaN also stays if the variable cannot store its missing value exactly.
    """

    def __init__(self, variable: Any, missing: MissingCells) -> None:
        self._variable = variable
        self._missing = missing
        self._is_converted = _is_converted(variable)
        with NETCDF_LOCK:
            self._is_declared = any(name in _MARKS for name in variable.ncattrs())
            self._fill = _gap_value(variable, self._is_converted)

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
