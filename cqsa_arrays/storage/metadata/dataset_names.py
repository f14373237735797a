"""The name of an open h5py dataset in the file that holds it."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

# What h5py raises for a name or a reference that leads nowhere.
_LOOKUP_ERRORS = (OSError, RuntimeError, KeyError, ValueError, TypeError)


def name_in_file(dataset: Any) -> Any:
    """Return a path that leads to ``dataset`` in ``dataset.file``; None if it has none.

    After a soft link to an external link, ``dataset.name`` is a path in the file with the links. In ``dataset.file`` it
    leads nowhere, or to another dataset. Like h5py, this returns bytes for a name that is not UTF-8.
    """
    from h5py import h5i, h5o

    name = dataset.name
    if name is None:
        return None
    with suppress(*_LOOKUP_ERRORS):
        named = h5o.open(dataset.id, h5i.get_name(dataset.id))  # as dataset.file[name], but several times faster
        if named == dataset.id:
            return name  # of several names, keep the one that the caller chose
    with suppress(*_LOOKUP_ERRORS):
        return dataset.file[dataset.ref].name  # HDF5 searches the file
    return name
