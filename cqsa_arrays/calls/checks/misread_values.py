"""Find out whether an earlier release has read wrong values from an input, so that its job must start over.

Only values that occur count: a fill value that the release ignored does no harm in an array without gaps.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import numpy as np

from ...durable.records.call_record import PassesRecord
from ...durable.records.folder import JobFolder
from ...durable.records.job_record import JobRecord, read_job_record
from ...engine import Inputs
from ...storage import Argument, DiskArray, dataset_in, target_of
from ...storage.base.layout import NO_LAYOUT
from ...storage.info import output_attributes
from ...storage.kinds.labelled import Frame, XarrayArray
from ...storage.metadata.conventions import NO_DATA, normalize
from ...storage.metadata.encoding import Fill
from ...storage.sources.box_source import DecodedBoxes
from ...system.earlier_releases import Quirks, misread_job_error
from ...system.errors import CqsaError
from ...version import __version__
from ..request import Request, unfinished_call

# A fill value in the description of an input. Floats have 7 digits there.
_FILL = re.compile(r"(?:netCDF's default )?\w+ = (-?[\d.]+(?:e[-+]\d+)?)(?=(?: and [^,]+)? read as NaN)")


def refuse_misread_values(request: Request, inputs: Inputs) -> None:
    """Raise StorageError if ``request`` repeats a call that an earlier release began with wrong values."""
    record = unfinished_call(request)
    if record is None:
        return
    quirks = Quirks.of_version(record.package)
    is_trusted = request.options.check_inputs == "trust"
    if quirks.guesses_gaps_in_xarray:
        _refuse_guessed_gaps(request, inputs, record)
    elif record.package != __version__ and not quirks.is_before_0_11 and not is_trusted:
        _refuse_doubtful_numbers(request, inputs)
    if not quirks.is_before_0_11:
        return
    for name, array in request.arguments.items():
        if array.is_plain or array.is_source:
            continue
        layout = inputs[name].layout if name in inputs.named else None
        fault = misread_values(array.opened(layout, request.options), name, quirks)
        if fault is not None:
            raise misread_job_error(request.state.call_out or os.fspath(request.out), fault)


def _refuse_doubtful_numbers(request: Request, inputs: Inputs) -> None:
    """Raise ArgumentError for a doubtful number of xarray. The rest of the job may never read it again."""
    for name in request.arguments.keys() & inputs.named.keys():
        array = request.argument(name).cells
        if not isinstance(array, XarrayArray):
            continue
        with closing(array.boxes()) as source:
            if isinstance(source, DecodedBoxes) and source.encoding.doubts:
                for box in source.small_boxes():
                    source.read(box)


def _refuse_guessed_gaps(request: Request, inputs: Inputs, record: PassesRecord | JobRecord) -> None:
    """Raise StorageError for a number that the job has read as NaN, and ArgumentError for one that is in doubt.

    A job hashes the numbers that xarray shows, so it takes ``array.values`` for the same input. Only its plan tells.
    """
    out = request.state.call_out or os.fspath(request.out)
    recorded = _recorded_inputs(record.outputs if isinstance(record, PassesRecord) else [target_of(out)])
    for name in recorded.keys() & request.arguments.keys() & inputs.named.keys():
        array = request.argument(name).cells
        described = _FILL.finditer(recorded[name]["description"])
        fills = [fill for fill in described if fill[0] not in inputs[name].description]
        if array.is_name or not (fills or isinstance(array, XarrayArray)):
            continue
        with closing(array.boxes()) as source:
            has_doubts = isinstance(source, DecodedBoxes) and source.encoding.doubts
            if not fills and not has_doubts:
                continue
            tolerance = 1e-6 if source.dtype.kind == "f" else 0
            for values in map(source.read, source.small_boxes()):
                for fill in fills:
                    if np.isclose(values, float(fill[1]), rtol=tolerance, atol=0).any():
                        raise misread_job_error(out, f"{name} has numbers that were read as NaN ({fill[0]})")


def _recorded_inputs(outputs: list[str]) -> dict[str, Any]:
    """Return the problems in the plans of the passes that have begun to write these ``outputs``, joined."""
    problem: dict[str, Any] = {}
    for out in outputs:
        job = read_job_record(JobFolder(out))
        if job is None and out == outputs[-1]:  # such a file is an older result
            break
        path = out if job is None else job.paths(JobFolder(out)).output
        with suppress(CqsaError, KeyError):  # the pass has no output yet
            problem |= json.loads(str(output_attributes(path, locking=False)["plan"]))["problem"]
    return problem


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
        ignored_fills = [fill for fill in encoding.fills if _was_ignored(fill, array, quirks)]
        skipped_check = encoding.checks_booleans or (quirks.ignores_encodings and bool(encoding.limits))
        skipped_check |= bool(encoding.doubts)
        if not ignored_fills and not skipped_check:
            return None
        for box in source.small_boxes():
            stored = source.undecoded.read(box)
            for fill in ignored_fills:
                if replace(encoding, fills=(fill,)).has_missing(stored):
                    return f"has missing values ({fill}), which were read as data"
            if skipped_check:
                source.read(box)  # refuses an unwritten flag, or an invalid or doubtful number
    return None


def _was_ignored(fill: Fill, array: Argument, quirks: Quirks) -> bool:
    if quirks.ignores_encodings or normalize(fill.attribute) in NO_DATA:
        return True
    if quirks.ignores_attrs_of_frames and isinstance(array, Frame):
        return True
    return quirks.ignores_implied_fills and fill.was_ignored
