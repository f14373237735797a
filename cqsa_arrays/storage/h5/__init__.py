"""Code that needs the HDF5 library: links, chunks, filters and new files.

These modules import h5py, which is slow to load. So each is imported at its first use, as in ``h5.links.find``.
"""

from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING

from ...system.lazy_loading import preload

if TYPE_CHECKING:
    from . import (
        attributes,
        boxes,
        chunked,
        create,
        file_path,
        filters,
        growth,
        indexing,
        links,
        lookalikes,
        open_virtual,
        slabs,
        stored,
        virtual,
    )


def __getattr__(name: str) -> ModuleType:
    if find_spec(f"{__name__}.{name}") is None:  # pickle, doctest and inspect probe all modules
        raise AttributeError(name)
    return preload(f"{__name__}.{name}")
