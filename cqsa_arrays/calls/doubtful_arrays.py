"""Warn of arrays of Dask, xarray and files that probably give other values than the caller means."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import numpy as np

from ..storage import MatchedArray
from ..storage.dtypes import SUPPORTED
from ..storage.grids.patches import cells_of
from ..storage.libraries.host import is_mapped
from ..storage.metadata.conventions import library_of, zero_fill_attributes
from ..system.library_internals import xarray_contents

logger = logging.getLogger("cqsa_arrays")


def warn_of_doubtful_arrays(arguments: Mapping[str, Any]) -> None:
    """Log at most one warning of each kind for the ``arguments`` of a call, by name. Nothing is read or computed."""
    arrays = {}
    for name, argument in arguments.items():
        arrays[name] = cells_of(argument.array if isinstance(argument, MatchedArray) else argument)
    _warn_of_hidden_zeros({name: array for name, array in arrays.items() if library_of(array) == "xarray"})


def _warn_of_hidden_zeros(arrays: Mapping[str, Any]) -> None:
    """Warn of floats with a fill value of 0. The ratio of two bands inherits it, although its zeros are data."""
    for name, array in arrays.items():
        values = xarray_contents(array)
        if values is None or array.dtype.name not in SUPPORTED:
            continue
        attributes = zero_fill_attributes(array)
        if attributes and _may_have_zeros(values):
            logger.warning(
                "the array of %s has a %s of 0, so its zeros are read as NaN. xarray keeps that attribute through"
                " arithmetic. If the zeros are data, drop it: %s",
                name,
                " and a ".join(attributes),
                "; ".join(f"del array.attrs[{attribute!r}]" for attribute in attributes),
            )
            return


def _may_have_zeros(values: Any) -> bool:
    """Whether ``values`` has a zero, or would have to be read or computed to tell."""
    if type(values) is not np.ndarray or is_mapped(values):
        return True
    return not values.all()
