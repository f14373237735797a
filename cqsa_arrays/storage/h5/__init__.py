"""Code that needs the HDF5 library: links, chunks, filters and new files.

These modules import h5py, which is slow to load. So each is imported at its first use, as in ``h5.links.find``.
"""

from typing import TYPE_CHECKING

from ...system.lazy_loading import LazyModule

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
else:
    attributes = LazyModule(".attributes", __package__)
    boxes = LazyModule(".boxes", __package__)
    chunked = LazyModule(".chunked", __package__)
    create = LazyModule(".create", __package__)
    file_path = LazyModule(".file_path", __package__)
    filters = LazyModule(".filters", __package__)
    growth = LazyModule(".growth", __package__)
    indexing = LazyModule(".indexing", __package__)
    links = LazyModule(".links", __package__)
    lookalikes = LazyModule(".lookalikes", __package__)
    open_virtual = LazyModule(".open_virtual", __package__)
    slabs = LazyModule(".slabs", __package__)
    stored = LazyModule(".stored", __package__)
    virtual = LazyModule(".virtual", __package__)
