"""Tell from its inputs why a result has failed. An edit between the sampled blocks looks like a wrong computation."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from typing import Any, TypeVar

from ..durable import KnownInput
from ..durable.provenance.inputs import describe_input, part_differences
from ..storage import DiskArray
from ..storage.grids.patches import cells_of
from ..storage.inputs import MASKS
from ..system.errors import CqsaError
from .attention_partial import PartialReport
from .error_report import ErrorReport
from .outputs_report import OutputsReport
from .tolerance import Report

AnyReport = TypeVar("AnyReport", bound=Report)
_HAS_CHANGED = "an input has changed"


def with_input_note(
    report: AnyReport, records: Mapping[str, KnownInput], arrays: Mapping[str, Any], result: str, written_ns: int | None
) -> AnyReport:
    """Return a failed ``report`` with a note on the ``arrays`` that have other hashes than recorded, or are newer.

    ``result`` names what was checked. An input is newer if it was modified after ``written_ns``, or with None after the
    time in its record. Every input that has a full hash is read once. One that cannot be read is named, and the rows
    stay failed.
    """
    changed: list[str] = []
    newer: list[str] = []
    only_touched: list[str] = []
    unreadable: list[str] = []
    described: dict[object, KnownInput] = {}
    for name, record in records.items():
        array = cells_of(arrays[name])
        key = array.stored, record.patches is None
        if key not in described:
            try:
                described[key] = _describe(record, array)
            except (CqsaError, OSError, MemoryError):
                unreadable.append(array.stored.label)
                continue
        now = described[key]
        place = ", ".join(part_differences(record, now)) or array.stored.label
        label = f"{'mask' if name in MASKS else name} ({place})"
        is_newer = _is_newer(now, record, written_ns)
        if now.full != record.full:
            changed.append(label)
        elif is_newer and record.full is None:
            newer.append(label)
        elif is_newer:
            only_touched.append(label)

    if changed:
        note = f"{_HAS_CHANGED}, and has another hash than {result} records: {', '.join(changed)}"
    elif unreadable:
        note = f"an input cannot be read in full, and may be damaged: {', '.join(dict.fromkeys(unreadable))}"
    elif newer:
        note = f"an input is newer than {result}, so an edit may explain the errors: {', '.join(newer)}"
    elif only_touched:
        note = f"an input is newer than {result}, but has the same hash, so it is not the cause: "
        note += ", ".join(only_touched)
    else:
        return report
    assert isinstance(report, (ErrorReport, OutputsReport, PartialReport))
    return replace(report, input_note=note)


def names_changed_input(report: Report) -> bool:
    """Whether ``with_input_note`` has found another hash, so that the errors say nothing of the result."""
    return getattr(report, "input_note", "").startswith(_HAS_CHANGED)


def _describe(record: KnownInput, array: DiskArray) -> KnownInput:
    with closing(record.open_source(array)) as source:
        return describe_input(source, full=record.full is not None)


def _is_newer(now: KnownInput, record: KnownInput, written_ns: int | None) -> bool:
    if written_ns is None and record.hints is not None:
        written_ns = record.hints.mtime_ns
    return now.hints is not None and written_ns is not None and now.hints.mtime_ns > written_ns
