"""Refuse a stored job or output that an earlier release began with a reading now known to be wrong.

A job checks its inputs only when it begins. So the recorded files of an earlier release go through the checks of a new
call again. A repeated call needs none of this: it meets those checks anyway.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace

from ..durable.provenance.inputs import KnownInput
from ..planner.reduction import Reduction
from ..scoring.attention import Attention
from ..storage import DiskArray
from ..storage.base.layout import LAYOUTS, parse_layout
from ..storage.grids.patches import Patches
from ..storage.opening.named import with_unwanted_matches_marked
from ..storage.parts.patterns import JOINS_AS_MATCHED
from ..storage.sources.stored_array import JOINED
from ..system.earlier_releases import Quirks, misread_job_error
from ..system.errors import ArgumentError
from .checks.distance_units import check_recorded_units
from .checks.misread_values import misread_values
from .checks.recorded_names import doubt_of_names
from .checks.unapplied_types import check_stored_values
from .inputs.large_integers import refuse_rounded_points
from .inputs.parts import takes_call_layout
from .passes import check_call
from .prepare import checked_request
from .request import Request, describe_arguments, unfinished_call

RecordedArrays = Mapping[str, DiskArray | Patches]


def refuse_misread_job(request: Request, records: Mapping[str, KnownInput]) -> None:
    """Raise StorageError if the job that ``request`` resumes was begun with a wrong reading of its inputs."""
    record = unfinished_call(request)
    if record is None or request.attention is None:
        return
    quirks = Quirks.of_version(record.package)
    is_trusted = request.options.check_inputs == "trust"
    fault = misreading(request.reduction, request.attention, request.arrays, records, quirks, is_trusted=is_trusted)
    if fault is not None:
        raise misread_job_error(request.out, fault)


def misreading(
    reduction: Reduction,
    attention: Attention,
    arrays: RecordedArrays,
    records: Mapping[str, KnownInput],
    quirks: Quirks,
    *,
    is_trusted: bool = False,
) -> str | None:
    """Say what a release with these ``quirks`` has read wrongly in a stored call; None if nothing is known.

    Names only raise a doubt, so they do not count if the call ``is_trusted``.
    """
    fault = _misread_input(reduction, attention, arrays, records, quirks)
    if fault is not None or not quirks.misorders_months or is_trusted or JOINS_AS_MATCHED.get():
        return fault
    doubt = doubt_of_names(arrays, records, quirks)
    return doubt and f"{doubt}. If that was right, set check_inputs to trust"


def _misread_input(
    reduction: Reduction, attention: Attention, arrays: RecordedArrays, records: Mapping[str, KnownInput],
    quirks: Quirks,
) -> str | None:  # fmt: skip
    try:
        if not quirks.is_before_0_11:
            check_recorded_units(attention.score, arrays)
            return None
        for name, array in describe_arguments(**arrays).items():
            fault = misread_values(array, name, quirks | records[name].quirks)
            if fault is not None:
                return fault
        _check_as_new_call(reduction, attention, arrays, records)
    except ArgumentError as refusal:
        return str(refusal).removesuffix(".")
    return None


def _check_as_new_call(
    reduction: Reduction, attention: Attention, arrays: RecordedArrays, records: Mapping[str, KnownInput]
) -> None:
    """Raise the ArgumentError with which a new call would refuse these ``arrays``."""
    request = Request(
        reduction=reduction,
        attention=attention,
        score=attention.score,  # only its unit is checked
        layout=_common_layout(reduction, records),
        device="cpu",
        dry_run=True,
    )
    request = request.with_arrays({name: _as_new(array, name, records[name]) for name, array in arrays.items()})
    with ExitStack() as stack:
        passes = check_call(checked_request(request), stack, compares_devices=False)
        check_stored_values(passes[-1])
        refuse_rounded_points(attention.score, passes[-1].inputs.named)


def _common_layout(reduction: Reduction, records: Mapping[str, KnownInput]) -> str | None:
    """Return the layout that the call may have had. A record does not say whether it was given."""
    names = [spec.name for spec in reduction.inputs if takes_call_layout(spec) and spec.name in records]
    if any(records[name].patches is not None for name in names):
        return None
    layouts = {records[name].layout for name in names}
    return layouts.pop() if len(layouts) == 1 and layouts <= set(LAYOUTS) else None


def _as_new(array: DiskArray | Patches, name: str, record: KnownInput) -> DiskArray | Patches:
    """Return ``array`` as a new call would have opened it. Raises ArgumentError if that refuses its parts."""
    if isinstance(array, Patches):
        return array.with_array(_as_new(array.array, name, record))
    stored = replace(array.stored, is_recorded=False)
    # Only the parts of a pattern have a given folder.
    if stored.kind != JOINED or record.given is None or JOINS_AS_MATCHED.get():
        return DiskArray(stored, array.locking)
    pattern = os.path.join(record.given, "*")
    parts = with_unwanted_matches_marked(stored.parts, [pattern] * len(stored.parts), array.locking)
    is_usual_layout = stored.layout == parse_layout(None, array.ndim, name)
    stored = replace(stored, parts=tuple(parts), pattern=pattern, has_given_layout=not is_usual_layout)
    matched = DiskArray(stored, array.locking)
    if record.patches is None:
        matched.check_axes(name)  # the layout of the request would settle the axis
    return matched
