"""Note in its output that a job continues under another version of the package, or has moved to a GPU.

The change to the output's header is first written to a record, once. Every process applies that patch before it opens
the output, which also repairs a header that a crash has left half written.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

from ...system.disks import require_progress, sync_directory
from ...system.platforms import host
from ...version import __version__
from ..workers.retries import Retries
from .folder import JobPaths
from .record_file import Fields, damaged, exists_now, read_record, write_record_once

logger = logging.getLogger("cqsa_arrays")
VERSION = r"[\w.+!-]{1,64}"
# The attribute of an output that names the GPU to which its job has moved from the CPU.
MOVED_TO = "moved_to"
AttributeFinder = Callable[[], Mapping[str, object]]


def record_version(paths: JobPaths, begun_with: str, other_attributes: AttributeFinder) -> None:
    """Make the output name this version and all others that have worked on it. The first process to do so warns.

    ``other_attributes`` returns those to set on the same occasion, and may read the repaired output. Raises OSError.
    """
    with suppress(FileNotFoundError):  # the output is finished
        retries = Retries(paths.directory, "this version cannot be recorded")
        while True:
            retries.count()
            records = _applied_records(paths)
            later = [record.text("package", VERSION) for record in records if MOVED_TO not in record.found]
            versions = [begun_with, *later]
            if __version__ in versions:
                return
            attributes = partial(_version_attributes, versions, other_attributes)
            if _propose(paths, len(records) + 1, {"package": __version__}, attributes):
                logger.warning(
                    "this job was begun with cqsa_arrays %s and continues with %s: the last bits may differ from those"
                    " of an uninterrupted run", begun_with, __version__,
                )  # fmt: skip


def _version_attributes(versions: list[str], other_attributes: AttributeFinder) -> dict[str, object]:
    return {**other_attributes(), "creator": f"cqsa_arrays {__version__}", "versions": [*versions, __version__]}


def record_move_to_gpu(paths: JobPaths, device: str) -> None:
    """Make the output of a job that the CPU has begun name a GPU, so that it is verified as a GPU's. Raises OSError."""
    note = {MOVED_TO: device}
    with suppress(FileNotFoundError):  # the output is finished
        retries = Retries(paths.directory, "the new device cannot be recorded")
        while True:
            retries.count()
            records = _applied_records(paths)
            if any(MOVED_TO in record.found for record in records):
                return
            _propose(paths, len(records) + 1, note, lambda: note)


def _applied_records(paths: JobPaths) -> list[Fields]:
    """Return the records of changes to the output's header, oldest first, after applying the newest."""
    records: list[Fields] = []
    while os.path.exists(path := paths.version(len(records) + 1)):
        records.append(read_record(path))
    if records:
        _apply(records[-1], paths)
    return records


def _propose(paths: JobPaths, number: int, fields: Mapping[str, object], attributes: AttributeFinder) -> bool:
    """Write a record with ``fields`` and the patch that sets ``attributes``. Return False if another is first."""
    from ...storage.writing.amend import attribute_patch

    path = paths.version(number)
    try:
        patch = attribute_patch(paths.output, attributes())
    except (OSError, RuntimeError, LookupError, ValueError) as error:
        if exists_now(path):  # the other process has changed the header while it was read
            return False
        if getattr(error, "errno", None):
            raise
        raise damaged(paths.output, f"its header cannot be read ({error})") from error
    encoded = {str(position): data.hex() for position, data in patch}
    return write_record_once(path, {**fields, "patch": encoded})


def _apply(record: Fields, paths: JobPaths) -> None:
    """Apply the patch in ``record`` to the output. Writes that the output has already are skipped."""
    try:
        patch = [(int(position), bytes.fromhex(data)) for position, data in record.mapping("patch").items()]
    except (TypeError, ValueError):
        raise record.wrong("patch") from None
    sync_directory(paths.directory)  # the record must outlast a power loss in the middle of its writes
    with open(paths.output, "r+b", opener=host.open_file) as output:
        end = output.seek(0, os.SEEK_END) + sum(len(data) for _, data in patch)
        if not all(0 <= position <= 2 * end for position, _ in patch):
            raise record.wrong("patch")
        for position, data in patch:
            while data and not _has_bytes(output.fileno(), data, position):
                written = require_progress(host.write_at(output.fileno(), data, position))
                position += written
                data = data[written:]
        host.sync_file(output.fileno())


def _has_bytes(descriptor: int, data: bytes, position: int) -> bool:
    """Whether the file has ``data`` at ``position``."""
    stored = memoryview(bytearray(len(data)))
    count = host.read_at(descriptor, stored, position)
    return stored[:count] == data
