"""Describe the inputs of a run of a durable job. Unlike an output, a job also keeps the times of their files."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from hashlib import sha256

from ...engine import Inputs
from ...storage import TokenSource
from ...storage.arguments.changes import files_behind
from ...storage.arguments.unchanged import flush_open_file, is_read_unchanged
from ...storage.libraries.key_vectors import has_key_pieces
from ...storage.lookup.file_times import FileTime, file_times, modified_files, sync_files
from ...storage.sources.inputs import PAIRS
from ...storage.sources.source import Source
from ..workers.stop import Stop
from .compared import times_show_writes, was_compared
from .inputs import Hints, KnownInput, describe_inputs, part_files


def describe_job_inputs(
    inputs: Inputs, out: str, *, given: Mapping[str, object], depth: str, stop: Stop,
    trusted: Mapping[str, KnownInput],
) -> dict[str, KnownInput]:  # fmt: skip
    """Like ``describe_inputs``, after syncing the files. A ``trusted`` record may spare the sample of its input.

    ``depth`` is the run's ``check_inputs``.
    """
    full = depth == "full"
    sources = {name: source.innermost for name, source in inputs.named.items()}
    for source in sources.values():
        flush_open_file(source)
    paths = {name: files_behind(source) for name, source in sources.items()}
    sync_files({path for of_input in paths.values() for path in of_input})
    times_of = cache(file_times)
    times = {name: times_of(of_input) for name, of_input in paths.items()}
    in_files = {name: is_read_unchanged(source) for name, source in sources.items()}

    known = {}
    unknown = {}
    others = {}  # as in ``InputWatch``, their hashes do not count against the time limit
    for name, source in inputs.named.items():
        record = None if full or name not in trusted else untouched_vector(name, source, trusted[name])
        if record is not None:
            known[name] = record
        elif depth != "trust" and not in_files[name]:
            others[name] = source
        else:
            unknown[name] = source
    known |= describe_inputs(Inputs(**unknown), out, given=given, full=full, check=stop.check)
    with stop.paused():
        known |= describe_inputs(Inputs(**others), out, given=given, full=full, check=stop.check)
    return {name: replace(known[name], times=times[name], is_read_unchanged=in_files[name]) for name in sources}


def untouched_vector(name: str, source: Source, record: KnownInput) -> KnownInput | None:
    """Return the description of a long mask or bias of the keys without reading it, if its times are in ``record``.

    The sample of such a vector is all of it, which may take longer than a lane. Other inputs give None.
    """
    stored = source.innermost
    is_long_vector = name in PAIRS and isinstance(stored, TokenSource) and has_key_pieces(stored)
    if not is_long_vector or record.patches is not None or not times_show_writes(stored):
        return None
    files = part_files(stored)
    if files is not None:
        place = files.array.path, files.array.name
        hints = Hints.of_parts(files)
    elif "path" in stored.identity:
        place = str(stored.identity["path"]), str(stored.identity.get("dataset"))
        hints = Hints.of(place[0])
    else:
        return None
    path, dataset = place
    parts = tuple(part._replace(full=None) for part in record.parts)
    now = replace(record, path=path, hints=hints, full=None, automatic=False, parts=parts)
    is_untouched = hints == record.hints or (record.full is not None and was_compared(now, record.full))
    return now if is_untouched and dataset == record.dataset else None


def modified_since(before: KnownInput, now: KnownInput) -> list[FileTime]:
    """Return the files of an input whose times are not in the record ``before``, under whatever names."""
    if before.is_read_unchanged is None:  # the job of an earlier release accepts a copy
        return modified_files(before.times or _times_in_hints(before, now), now.times)
    if not before.is_read_unchanged:  # the job began with a trusted expression, perhaps of these very files
        return list(now.times)
    new_times = Counter(file.mtime_ns for file in now.times) - Counter(file.mtime_ns for file in before.times)
    return [file for file in now.times if file.mtime_ns in new_times]


def trusted_times_path(directory: str, name: str, now: KnownInput) -> str:
    """Return the record in a job's ``directory`` whose existence says that the user trusts these times of an input."""
    times = sorted(file.mtime_ns for file in now.times)
    return os.path.join(directory, f"trusted-{sha256(f'{name} {times}'.encode()).hexdigest()[:16]}")


def _times_in_hints(before: KnownInput, now: KnownInput) -> list[FileTime]:
    """Return what a record of a release before 0.11 tells of the times. It has only the newest time of all parts."""
    if before.hints is None or now.hints is None:
        return []
    newest_ns = before.hints.mtime_ns
    if not before.parts:
        return [FileTime(before.path or "", before.hints.inode, newest_ns)]
    has_same_names = [part.file for part in before.parts] == [part.file for part in now.parts]
    if (before.path == now.path and has_same_names) or before.hints.inode == now.hints.inode:
        return [file._replace(mtime_ns=newest_ns) for file in now.times if file.mtime_ns > newest_ns]
    return []
