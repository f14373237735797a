"""netCDF-4 stores a dimension without a coordinate variable as a dataset that has a shape, but no data."""

from __future__ import annotations

from typing import Any

from ...system.errors import ArgumentError
from ...system.text import as_text
from .dataset_names import name_in_file

DIMENSION_MARK = "This is a netCDF dimension but not a netCDF variable."
# A variable that has the name of such a dimension, but other dimensions, is stored with this prefix.
NAMESAKE_PREFIX = "_nc4_non_coord_"


def is_placeholder(dataset: Any) -> bool:
    """Whether the h5py ``dataset`` only stands for a dimension. HDF5 reads its elements as zeros."""
    text = as_text(dataset.attrs.get("NAME"))
    return isinstance(text, str) and text.startswith(DIMENSION_MARK)


def is_bare_dimension(dataset: Any) -> bool:
    """Whether the h5py ``dataset`` only stands for a dimension, and nobody has written data to it."""
    return is_placeholder(dataset) and not dataset.id.get_storage_size()


def refuse_placeholder(dataset: Any, argument: str) -> None:
    """Raise ArgumentError if the h5py ``dataset`` is a dimension without data."""
    if is_bare_dimension(dataset):
        location = f"{dataset.file.filename}:{name_in_file(dataset)}"
        found = f"{location}, a netCDF dimension that has no variable"
        remedy = (
            f"For the positions 0, 1, 2, ..., which xarray shows, pass np.arange({dataset.size}), or save that to an"
            " .npy file."
        )
        sentence = f"{location} is a netCDF dimension without a variable, so it has no data"
        raise ArgumentError(argument, found, "an array with data", remedy, sentence=sentence)
