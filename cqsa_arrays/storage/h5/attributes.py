"""Write the attributes of an HDF5 output, with the types of h5py or with those of netCDF's library."""

from __future__ import annotations

import json
from collections.abc import Mapping

import h5py
import numpy as np
from h5py import h5a, h5s, h5t

from ..base.output_names import is_storable_name


def write_attributes(target: h5py.HLObject, attributes: Mapping[str, object], *, is_netcdf: bool = False) -> None:
    """Write ``attributes`` to ``target``. Dicts, lists and None are stored as JSON text.

    A netCDF file does not get those whose names it cannot have.
    """
    for name, value in attributes.items():
        if not isinstance(value, (str, int, float, np.generic, np.ndarray)):
            value = json.dumps(value)
        if is_netcdf and not is_storable_name(name, is_netcdf=True):
            continue
        if is_netcdf and isinstance(value, str):
            _write_characters(target, name, value)
        else:
            target.attrs[name] = value


def _write_characters(target: h5py.HLObject, name: str, text: str) -> None:
    """Store ``text`` as NC_CHAR. netCDF sees the texts of h5py as NC_STRING, which NCO and classic files refuse."""
    encoded = np.array(text.encode())
    characters = h5t.C_S1.copy()
    characters.set_size(encoded.itemsize)
    characters.set_cset(h5t.CSET_ASCII if text.isascii() else h5t.CSET_UTF8)
    if name in target.attrs:
        del target.attrs[name]
    attribute = h5a.create(target.id, name.encode(), characters, h5s.create(h5s.SCALAR))
    attribute.write(encoded, mtype=characters)  # a conversion would replace the last character by a null
    attribute.close()
