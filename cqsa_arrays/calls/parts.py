"""Open the inputs of a call that consist of parts, once: that takes long, and a pattern may match more files later."""

from __future__ import annotations

import os
from typing import Any

import numpy as np

from ..durable.records.call_record import unfinished_passes
from ..durable.records.earlier_records import ignored_labels_of_parts
from ..planner.groups import WHOLE
from ..planner.reduction import Input
from ..storage import DiskArray, MatchedArray, dataset
from ..storage.grids.patches import Patches
from ..storage.opening.adapters import is_dataset, is_plain, virtual_array
from ..storage.opening.named import Opener, refuse_parts
from ..storage.opening.references import split_reference
from ..storage.parts.patterns import is_pattern, matches
from ..system.errors import CqsaError
from .request import Request, unfinished_job


def takes_call_layout(spec: Input) -> bool:
    """Whether the argument ``layout`` of a call describes this input."""
    return not (spec.scalars or spec.layouts or spec.along == WHOLE)


def with_parts_opened(request: Request) -> Request:
    """Return ``request`` with a DiskArray for each pattern and virtual data set. Raises as ``dataset``."""
    given = request.arrays
    if all(map(_cannot_have_parts, given.values())):
        return request
    arrays = {}
    opened: dict[object, DiskArray | None] = {}  # q, k and v are often the same
    for spec in request.reduction.all_inputs:
        array = given.get(spec.name)
        layout = request.layout if takes_call_layout(spec) else None
        key = (os.fspath(array) if isinstance(array, (str, os.PathLike)) else id(array)), layout
        if key not in opened:
            opened[key] = _in_parts(array, spec.name, layout, request)
        parts = opened[key]
        if parts is not None:
            if spec.along == WHOLE:
                refuse_parts(parts.stored, spec.name)
            arrays[spec.name] = parts
    for name, array in given.items():
        if isinstance(array, Patches) and isinstance(array.array, DiskArray) and array.array.stored.has_parts:
            parts = _in_parts(array.array, name, None, request)
            if parts is not array.array:
                request = request.with_arrays({name: array.with_array(parts)})
    if not arrays:
        return request
    if _continues_unchecked_job(request):
        arrays = {name: array.as_recorded() for name, array in arrays.items()}
    return request.with_arrays(arrays)


def _continues_unchecked_job(request: Request) -> bool:
    """Whether the request continues a job over parts that was begun before 0.6.0, which accepted more of them."""
    if not request.options.durable or request.options.restart:
        return False
    record = unfinished_passes(os.fspath(request.out)) or unfinished_job(request)
    return record is not None and ignored_labels_of_parts(record.package)


def _cannot_have_parts(array: Any) -> bool:
    return type(array) in (np.ndarray, MatchedArray) or is_plain(array)


def _in_parts(array: Any, argument: str, layout: str | None, request: Request) -> DiskArray | None:
    """Return the array that ``array`` is or names, if it has parts."""
    options = request.options
    output = os.fspath(request.out) if isinstance(request.out, (str, os.PathLike)) else None
    if isinstance(array, DiskArray):
        return Opener(argument=argument, output=output).without_output(array) if array.stored.has_parts else None
    if is_dataset(array):
        return virtual_array(array, argument, layout, follow_links=options.follow_links)
    if not isinstance(array, (str, os.PathLike)) or not isinstance(os.fspath(array), str):
        return None
    reference = os.fspath(array)
    try:
        opened = dataset(
            reference, layout=layout, locking=options.locking, argument=argument, follow_links=options.follow_links,
            output=output,
        )  # fmt: skip
    except CqsaError:
        path, _ = split_reference(reference)
        if is_pattern(path) and matches(path).files:
            raise
        return None  # the error is raised when the name is opened again, in the order of the other checks
    return opened if opened.stored.has_parts else None
