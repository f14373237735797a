"""Open the boxes of an array that is described by a ``StoredArray``."""

from __future__ import annotations

from functools import partial

from .. import h5
from ..boxes.copied import copied_if_costly
from ..lookup.inspection import Locking
from ..parts.boxes import JoinedBoxes, PlacedBoxes
from ..parts.files import PartFiles
from ..reading.contiguous_boxes import ContiguousBoxes
from ..sources.box_source import BoxSource, decoded_boxes
from ..sources.stored_array import StoredArray
from ..zarr import store as zarr_store
from .array_reading import Gatherer


def open_stored(stored: StoredArray, locking: Locking, *, is_part: bool = False) -> BoxSource:
    """Open a source of values, which the caller closes. The file must be as it was described.

    A part gets no temporary copy of its own.
    """
    if stored.kind in zarr_store.KINDS:
        source, encoding = zarr_store.boxes(stored)
    else:
        source = _open_elements(stored, locking)
        encoding = stored.encoding
    if not is_part:
        source = copied_if_costly(source)
    return decoded_boxes(source, encoding, stored.label)


def _open_elements(stored: StoredArray, locking: Locking) -> BoxSource:
    if stored.has_parts:
        open_part = partial(open_stored, locking=locking, is_part=True)
        files = PartFiles(stored, locking, open_part)
        if files.spans is not None:
            return JoinedBoxes(files, open_part)
        return PlacedBoxes(files, Gatherer(stored, files.unchanged_part, locking).read)
    if stored.offset is not None:
        return ContiguousBoxes(stored)
    return h5.boxes.Hdf5Boxes(h5.chunked.open_dataset(stored, locking), stored, owns_file=True)
