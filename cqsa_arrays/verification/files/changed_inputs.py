"""Find inputs that were edited between their sampled blocks. That looks like a wrong computation, or is missed."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from typing import Any

from ...durable import KnownInput
from ...durable.provenance.earlier_columns import broadcast_column
from ...durable.provenance.inputs import describe_input, part_differences
from ...storage import DiskArray
from ...storage.grids.patches import cells_of
from ...storage.lookup.file_state import state_at
from ...storage.sources.inputs import MASKS
from ...system.errors import CqsaError, StorageError
from ..reports.error_report import ErrorReport
from ..reports.outputs_report import OutputsReport
from ..reports.tolerance import Report
from ..unfinished.attention_partial import PartialReport

_HAS_CHANGED = "an input has changed"


def with_input_note[AnyReport: Report](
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
        key = array.stored, record.patches is None, record.repeated
        if key not in described:
            try:
                described[key] = _describe(name, record, array)
            except (CqsaError, OSError, MemoryError):
                unreadable.append(array.stored.label)
                continue
        now = described[key]
        label = _label(name, record, now, array)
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


def refuse_edited_inputs(
    records: Mapping[str, KnownInput], arrays: Mapping[str, Any], result: str, written_ns: int | None
) -> None:
    """Raise StorageError if one of the ``arrays`` is newer than ``result``, and no longer has its recorded hash.

    An edit of a few rows changes few results, so a sample may pass. Older inputs are not read, unless ``written_ns``
    is None.
    """
    changed = []
    described: dict[object, KnownInput] = {}
    for name, record in records.items():
        array = cells_of(arrays[name])
        if record.full is None or (written_ns is not None and _changed_time_ns(array) < written_ns):
            continue
        key = array.stored, record.patches is None, record.repeated
        if key not in described:
            described[key] = _describe(name, record, array)
        if described[key].full != record.full:
            changed.append(_label(name, record, described[key], array))
    if changed:
        raise StorageError(
            f"{_HAS_CHANGED}, and has another hash than {result} records: {', '.join(changed)}. The checked rows pass,"
            " but others may be out of date. Compute the result again, or restore the input."
        )


def names_changed_input(report: Report) -> bool:
    """Whether ``with_input_note`` has found another hash, so that the errors say nothing of the result."""
    return getattr(report, "input_note", "").startswith(_HAS_CHANGED)


def _label(name: str, record: KnownInput, now: KnownInput, array: DiskArray) -> str:
    """Return the name of an input, with its array or with those of its parts that differ."""
    place = ", ".join(part_differences(record, now)) or array.stored.label
    return f"{'mask' if name in MASKS else name} ({place})"


def _changed_time_ns(array: DiskArray) -> int:
    """Return when a file of ``array`` last changed. One that is moved into place keeps its modification time."""
    states = map(state_at, array.stored.paths)
    return max(max(state.mtime_ns, state.ctime_ns) for state in states)


def _describe(name: str, record: KnownInput, array: DiskArray) -> KnownInput:
    with closing(record.open_source(array)) as opened:
        source = broadcast_column(name, opened, record) or opened
        return describe_input(source, full=record.full is not None, repeated=record.repeated)


def _is_newer(now: KnownInput, record: KnownInput, written_ns: int | None) -> bool:
    if written_ns is None and record.hints is not None:
        written_ns = record.hints.mtime_ns
    return now.hints is not None and written_ns is not None and now.hints.mtime_ns > written_ns
