"""Numbers that use only some of their bits, as under HDF5's N-bit filter in the snapshots of SWIFT.

Their stored bits are not those of NumPy's types, so only HDF5 can read them.
"""

from __future__ import annotations

import numpy as np
from h5py import h5t

CONVERSION_BYTES = 1 << 20
"""The buffer in which HDF5 converts the elements of one read."""


def shortened_dtype(stored: h5t.TypeID) -> np.dtype | None:
    """Return the type of the same size in which h5py shows such numbers; None for any other ``stored`` type."""
    kind = stored.get_class()
    if kind not in (h5t.FLOAT, h5t.INTEGER):
        return None
    size = stored.get_size()
    if size not in (1, 2, 4, 8) or stored.get_precision() == 8 * size:
        return None
    try:
        dtype = stored.dtype
    except ValueError:  # no float of NumPy has its range
        return None
    return dtype if dtype.itemsize == size else None
