"""Keep an output from replacing a file that the call reads, but that none of its inputs names.

``check_target`` guards the files that inputs name.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from typing import NoReturn

from ...planner.reduction import Reduction
from ...storage import check_target
from ...storage.arguments.file_contents import first_other_array
from ...storage.arguments.places import places_of_source
from ...storage.info import output_attributes
from ...storage.kinds.regions import FileRegion
from ...storage.metadata.creator import is_own_creator
from ...storage.writing.partfile import refuse_inputs
from ...system.errors import ArgumentError, StorageError
from ..outputs.origins import input_paths
from ..request import Pass, Request, unfinished_call
from .untraced_inputs import refusing_untraced_inputs


def protect_input_files(request: Request, passes: Sequence[Pass]) -> None:
    """Raise ArgumentError if the output of a checked ``request`` may not replace a file that the call reads."""
    if not isinstance(request.out, str):
        return
    refuse_inputs(request.out, request.files_read_earlier)
    if not os.path.exists(request.out):
        return
    places: list[FileRegion] = []
    named_paths = []
    with refusing_untraced_inputs() if request.options.overwrite else nullcontext():
        for checked in passes:
            named_paths += input_paths(checked.inputs)
            places += filter(None, (array.cells.place for array in checked.request.arguments.values()))
            for source in checked.inputs.named.values():
                places += places_of_source(source, may_compute=False)
    protect_places(request, places, named_paths)


def protect_places(request: Request, places: Iterable[FileRegion], named_paths: Sequence[str] = ()) -> None:
    """Raise ArgumentError if inputs are read from ``places`` in the output's file, unless the call updates that file.

    An update needs ``overwrite``, and a file that holds nothing but inputs and the results that it records.
    """
    out = request.out
    places_in_output = [place for place in places if place.lies_in(out)]
    if not places_in_output:
        return
    # A file that may never be replaced, such as that of a named input, keeps its own error.
    check_target(out, named_paths, overwrite=True, of_job=request.options.durable)
    if not _may_overwrite(request):
        _refuse(out, "an input is read from it")
    try:
        other = first_other_array(out, places_in_output, _recorded_results(out))
    except StorageError:
        _refuse(out, "an input is read from it. It may hold other arrays, so it is not replaced")
    if other is not None:
        _refuse(out, f"an input is read from it. It also holds {other}, so it is not replaced")


def _may_overwrite(request: Request) -> bool:
    """Whether the call has ``overwrite``, or continues a job that was begun with it."""
    if request.options.overwrite:
        return True
    record = unfinished_call(request)
    return record is not None and record.overwrite


def _recorded_results(path: str) -> set[str]:
    """Return the names of the arrays that this package has written, if the attributes of a file name an operation.

    The file may hold more: users add variables to outputs, and xarray copies the attributes to new files.
    """
    with suppress(StorageError, ValueError, RecursionError):
        attributes = output_attributes(path, locking=False)
        if is_own_creator(attributes.get("creator")):
            facts = {"reduction": json.loads(str(attributes["reduction"]))} if "reduction" in attributes else {}
            return Reduction.from_dict(facts).file_arrays
    return set()


def _refuse(out: str, reason: str) -> NoReturn:
    sentence = f"{out} already exists, and {reason}"
    found = f"{out}, which exists and holds an input"
    raise ArgumentError("out", found, "a new file", "Choose another name.", sentence=sentence) from None
