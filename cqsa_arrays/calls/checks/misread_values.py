"""Find out whether an earlier release has read wrong values from an input, so that its job must start over.

Only values that occur count: a fill value that the release ignored does no harm in an array without gaps.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import Any

from ...engine import Inputs
from ...storage import Argument, DiskArray, TokenSource, dataset_in
from ...storage.base.layout import NO_LAYOUT
from ...storage.libraries.sliced import is_frame
from ...storage.metadata.encoding import Fill, was_data_before_0_11
from ...storage.sources.box_source import DecodedBoxes
from ...system.earlier_releases import Quirks, misread_job_error
from ..request import Request, unfinished_call


def refuse_misread_values(request: Request, inputs: Inputs) -> None:
    """Raise StorageError if ``request`` repeats a call that an earlier release began with wrong values."""
    record = unfinished_call(request)
    if record is None:
        return
    quirks = Quirks.of_version(record.package)
    if not quirks.is_before_0_11:
        return
    for name, array in request.arguments.items():
        if array.is_plain or isinstance(array.given, TokenSource):  # a source stands for the result of an earlier pass
            continue
        layout = inputs[name].layout if name in inputs.named else None
        fault = misread_values(array.opened(layout, request.options), name, quirks)
        if fault is not None:
            raise misread_job_error(request.state.call_out or os.fspath(request.out), fault)


def misread_values(array: Argument, name: str, quirks: Quirks) -> str | None:
    """Say which values of the input ``name`` a release with these ``quirks`` has read wrongly; None if none."""
    for single in _single_arrays(array.cells):
        fault = _fault_in(single, quirks)
        if fault is not None:
            return f"{name}: {single.label} {fault}"
    return None


def _single_arrays(array: Argument) -> Iterator[Argument]:
    """Yield ``array``, or each of its files, as it is read today."""
    if array.stored is None:
        yield array
        return
    for file in array.stored.files:
        if file.ignored_encoding:
            reopened = dataset_in(file.path, file.name, layout=NO_LAYOUT, locking=array.locking, argument=array.role)
            yield replace(array, given=reopened)
        elif file.encoding is not None and 0 not in file.shape:
            yield replace(array, given=DiskArray(file, array.locking))


def _fault_in(array: Argument, quirks: Quirks) -> str | None:
    with closing(array.boxes()) as source:
        if not isinstance(source, DecodedBoxes):
            return None
        encoding = source.encoding
        if quirks.ignores_encodings and (encoding.is_packed or encoding.number_dtype != encoding.stored_dtype):
            return f"was read as it is stored, and not as {encoding}"
        ignored_fills = [fill for fill in encoding.fills if _was_ignored(fill, array.given, quirks)]
        skipped_check = encoding.checks_booleans or (quirks.ignores_encodings and bool(encoding.limits))
        if not ignored_fills and not skipped_check:
            return None
        for box in source.small_boxes():
            stored = source.undecoded.read(box)
            for fill in ignored_fills:
                if replace(encoding, fills=(fill,)).has_missing(stored):
                    return f"has missing values ({fill}), which were read as data"
            if skipped_check:
                source.read(box)  # refuses an unwritten flag, or a number outside the valid range
    return None


def _was_ignored(fill: Fill, array: Any, quirks: Quirks) -> bool:
    if quirks.ignores_encodings or was_data_before_0_11(fill, array):
        return True
    if quirks.ignores_attrs_of_frames and is_frame(array):
        return True
    return quirks.ignores_implied_fills and fill.was_ignored
