"""Virtual datasets that the caller has opened. HDF5 remembers where their files were, but does not tell."""

from __future__ import annotations

from collections.abc import Callable

import h5py
import numpy as np

from ...system.errors import StorageError
from ..base.placement import Indices, Runs
from ..sources.stored_array import StoredArray
from .file_path import DEFAULT_DRIVERS, status_at
from .indexing import read_indices
from .links import SourceSearch, storage_errors, virtual_prefix
from .virtual import mappings

# The elements that are compared with those of HDF5: a box of this width in each of at most this many mappings.
COMPARED_WIDTH = 4
COMPARED_MAPPINGS = 16


def may_have_other_sources(dataset: h5py.Dataset, own: StoredArray) -> bool:
    """Whether HDF5 may read ``dataset``, which ``own`` describes, from other files than those that a search finds now.

    HDF5 keeps the sources that it has found, whatever happens to the working directory.
    """
    # HDF5 opens sources with the driver of their file: it would load them whole, or crash on a file object.
    if dataset.file.driver not in DEFAULT_DRIVERS:
        return False
    if status_at(dataset.file, dataset.file.filename) is None:  # its name does not lead to it
        return True
    with storage_errors(own.place):
        search = SourceSearch((own.path,), anywhere=True, prefix=virtual_prefix(dataset))
        files = {mapping.source.file for mapping in mappings(dataset, own.place)} - {"."}
    return any(map(search.depends_on_working_directory, files))


def check_same_sources(
    dataset: h5py.Dataset, own: StoredArray, found: StoredArray, read: Callable[[list[Indices]], np.ndarray]
) -> None:
    """Raise StorageError unless the sources that were ``found`` have the values that HDF5 reads from ``dataset``.

    ``own`` describes the dataset without its sources. Only samples are compared.
    """
    assert found.virtual is not None
    placements = found.virtual.placements
    for placement in placements[:: max(1, len(placements) // COMPARED_MAPPINGS)]:
        wanted = list(map(_middle_indices, placement.target, own.shape))
        if not all(map(len, wanted)):
            continue
        with storage_errors(own.place):
            expected = own.decoded(read_indices(dataset, wanted, own.dtype))
        actual = read(wanted)
        if not ((actual == expected) | (actual != actual)).all():  # only a source may mark an element as missing
            raise StorageError(
                f"{own.place} is a virtual dataset whose file has moved, or was opened in another folder. HDF5 does"
                f" not read it from {found.parts[placement.part].place}. Open it again by its absolute path."
            )


def _middle_indices(runs: Runs, length: int) -> Indices:
    """Return a few indices of ``runs`` that lie on an axis of that ``length``.

    Others must not be compared: between mappings that overlap, HDF5 may leave out the fill value.
    """
    middle = len(runs) // 2
    indices = np.asarray(runs.at(range(middle, min(middle + COMPARED_WIDTH, len(runs)))))
    return indices[indices < length]
