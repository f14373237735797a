"""Check the names of the files and columns that a job or an output of an earlier release has recorded."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ...durable.provenance.inputs import KnownInput
from ...storage import DiskArray
from ...storage.coordinates.column_names import check_column_names, check_column_order
from ...storage.coordinates.stored_labels import StoredLabels
from ...storage.grids.patches import Patches, cells_of
from ...storage.parts.patterns import other_order
from ...storage.parts.shards import skipped_shard
from ...storage.sources.stored_array import JOINED
from ...system.earlier_releases import Quirks
from ...system.errors import ArgumentError


def doubt_of_names(
    arrays: Mapping[str, DiskArray | Patches], records: Mapping[str, KnownInput], quirks: Quirks
) -> str | None:
    """Say why a new call would refuse names that a release with these ``quirks`` has not checked; else None."""
    for name, array in arrays.items():
        cells = cells_of(array)
        # Only the parts of a pattern have a given folder.
        if cells.stored.kind == JOINED and records[name].given is not None:
            doubt = _doubt_of_shards(cells, name) if quirks.ignores_doubtful_names else None
            doubt = doubt or _doubt_of_order(cells, name)
            if doubt is not None:
                return doubt
    if not quirks.ignores_doubtful_names:
        return None
    q = arrays.get("q")
    k = arrays.get("k")
    if not (isinstance(q, DiskArray) and isinstance(k, DiskArray)) or q.stored == k.stored:
        return None
    return _doubt_of_columns(_column_names(k), _column_names(q))


def _doubt_of_shards(array: DiskArray, name: str) -> str | None:
    shard = skipped_shard(part.name_within(array.stored.path) for part in array.stored.parts)
    return shard and f"the files of {name} lack shard {shard}"


def _doubt_of_order(array: DiskArray, name: str) -> str | None:
    stored = array.stored
    files = [part.file_or_folder for part in stored.parts]
    other = other_order(files) if len(set(files)) == len(files) > 1 else None
    if other is None or not other.is_likely:
        return None
    parts = tuple(replace(part, matched_name=file) for part, file in zip(stored.parts, files, strict=True))
    matched = replace(stored, parts=parts, pattern="*", has_given_layout=True, is_recorded=False)
    try:
        DiskArray(matched, array.locking).check_axes(name)  # their labels may confirm the order
    except ArgumentError:
        return f"the order of the files of {name} is unclear. {other}"
    return None


def _column_names(array: DiskArray) -> StoredLabels | None:
    if "d" not in array.layout.name:
        return None
    return array.labels()[array.layout.name.index("d")]


def _doubt_of_columns(of_keys: StoredLabels | None, of_queries: StoredLabels | None) -> str | None:
    if of_keys is None or of_queries is None or len(of_keys) != len(of_queries):
        return None
    try:
        check_column_order(of_keys, of_queries, "k", "q")
        check_column_names(of_keys, of_queries, "k", "q", trusts_files=lambda: False)
    except ArgumentError:
        return "the columns of q and k have other names, and were paired by position"
    return None
