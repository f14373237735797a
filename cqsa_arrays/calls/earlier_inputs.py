"""Open the inputs of a call as an earlier release read them, if the call continues a job of that release."""

from __future__ import annotations

import logging
import os
from dataclasses import replace
from typing import Any

from ..durable.provenance.finder import array_as_begun
from ..durable.provenance.inputs import read_known_inputs
from ..durable.records.call_record import unfinished_passes
from ..storage import DiskArray, Layout
from ..storage.grids.patches import Patches, cells_of
from ..storage.libraries.labelled import labelled_source
from ..storage.libraries.sliced import is_frame
from ..storage.metadata.conventions import describe_encoding, library_of
from ..storage.metadata.dimensions import own_dimensions
from ..storage.opening.adapters import EarlierInput, check_open, layout_of_open_zarr
from ..system.earlier_releases import NO_QUIRKS, Quirks
from .request import Request, unfinished_call, unfinished_job

logger = logging.getLogger("cqsa_arrays")

_FILE_LIBRARIES = ("h5py", "h5netcdf", "netCDF4", "zarr")


def quirks_of_call(request: Request) -> Quirks:
    """Return the quirks of the release that began the call which ``request`` continues. A new call has none."""
    if not request.options.durable or request.options.restart:
        return NO_QUIRKS
    record = unfinished_passes(os.fspath(request.out)) or unfinished_job(request)
    return NO_QUIRKS if record is None else Quirks.of_version(record.package)


def file_as_begun(array: Any, argument: str, quirks: Quirks, request: Request) -> Any:
    """Return an ``array`` in a file so that it is read with ``quirks``. Other arrays are returned as they are."""
    if isinstance(array, DiskArray):
        return array_as_begun(array, argument, quirks, os.fspath(request.out))
    if library_of(array) not in _FILE_LIBRARIES:
        return array
    check_open(array, argument)
    return EarlierInput(array, own_dimensions(array), quirks)


def zarr_as_begun(array: Any, name: str, request: Request) -> Any:
    """Return an open Zarr array in the layout that its job has recorded for the input ``name``, and warn.

    Releases before 0.10.9 ignored the layout that such an array states. Other arrays are returned as they are.
    """
    earlier = array if isinstance(array, EarlierInput) else EarlierInput(array, None, NO_QUIRKS)
    if not request.options.durable or library_of(earlier.array) != "zarr" or not hasattr(earlier.array, "shape"):
        return array
    stated = layout_of_open_zarr(earlier.array)
    record = unfinished_call(request)
    if stated is None or record is None:
        return array
    out = request.state.call_out or os.fspath(request.out)
    recorded = read_known_inputs(record.inputs, out, record.request).get(name)
    if recorded is None or recorded.shape != array.shape or Layout(recorded.layout) in (stated, earlier.layout):
        return array
    text = "%s is read in the layout %r, as when %s was begun. A new call applies its own layout %r"
    logger.warning(text, name, recorded.layout, out, stated.name)
    return replace(earlier, dimensions=own_dimensions(earlier.array), layout=Layout(recorded.layout))


def frame_as_begun(array: Any, argument: str, request: Request) -> Any:
    """Return a Series or DataFrame, or patches of one, without ``attrs`` that would change its values, and warn.

    Other arrays are returned as they are.
    """
    frame = cells_of(array)
    if not (is_frame(frame) and frame.attrs and describe_encoding(frame)):
        return array
    plain = frame.copy(deep=False)
    plain.attrs = {}
    if labelled_source(plain, argument, None, None) is None:  # it was read in slices, which were decoded
        return array
    text = "%s is read in the same way as when an earlier release began %s: without %s. A new call applies it"
    logger.warning(text, argument, os.fspath(request.out), describe_encoding(frame))
    return array.with_array(plain) if isinstance(array, Patches) else plain
