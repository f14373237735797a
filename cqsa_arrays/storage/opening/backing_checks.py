"""Refuse an array of another library that lacks data of the h5py datasets from which it reads."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ...system.errors import ArgumentError
from ..libraries.backing import backing_datasets, sliced_by_dask
from ..libraries.blosc_chunks import check_backing_chunks
from ..lookup.inspection import require_sources
from ..metadata.conventions import library_of
from ..metadata.netcdf import is_short
from ..metadata.views import viewed_dataset


def check_backing_datasets(array: Any, argument: str) -> None:
    """Raise ArgumentError if the library of ``array`` would misread the stored arrays behind it."""
    check_backing_chunks(array, argument)
    _refuse_lost_records(array, argument)
    for backing in backing_datasets(array):
        require_sources(backing, argument)


def _refuse_lost_records(array: Any, argument: str) -> None:
    """Raise ArgumentError for a view of h5py or Dask that has only the written records of a short netCDF variable."""
    wrapped: Iterable[Any] = sliced_by_dask(array) if library_of(array) == "dask" else [viewed_dataset(array)]
    for dataset in wrapped:
        is_open_dataset = library_of(dataset) == "h5py" and hasattr(type(dataset), "is_virtual") and dataset
        if is_open_dataset and is_short(dataset):
            found = f"a view of {dataset.name}, which lacks the last records of its netCDF dimension"
            remedy = "Pass the dataset itself, which has them as missing. For the written records, pass dataset[...]."
            raise ArgumentError(argument, found, "all records", remedy, sentence=f"it is {found}")
