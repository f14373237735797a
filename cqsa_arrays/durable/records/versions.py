"""Note in its output that a job continues under another version of the package, whose last bits may differ.

The change to the output's header is first written to a record, once. Every process applies that patch before it opens
the output, which also repairs a header that a crash has left half written.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress

from ...system.disks import require_progress, sync_directory
from ...system.platforms import host
from ...version import __version__
from ..workers.retries import Retries
from .folder import JobPaths
from .record_file import Fields, damaged, exists_now, read_record, write_record_once

logger = logging.getLogger("cqsa_arrays")
VERSION = r"[\w.+!-]{1,64}"
AttributeFinder = Callable[[], Mapping[str, object]]


def record_version(paths: JobPaths, begun_with: str, other_attributes: AttributeFinder) -> None:
    """Make the output name this version and all others that have worked on it. The first process to do so warns.

    ``other_attributes`` returns those to set on the same occasion, and may read the repaired output. Raises OSError.
    """
    with suppress(FileNotFoundError):  # the output is finished
        retries = Retries(paths.directory, "this version cannot be recorded")
        while True:
            retries.count()
            records = _version_records(paths)
            if records:
                _apply(records[-1], paths)
            versions = [begun_with, *(record.text("package", VERSION) for record in records)]
            if __version__ in versions:
                return
            _propose(paths, versions, other_attributes)


def _version_records(paths: JobPaths) -> list[Fields]:
    """The records of the other versions that have continued the job, oldest first."""
    records: list[Fields] = []
    while os.path.exists(path := paths.version(len(records) + 1)):
        records.append(read_record(path))
    return records


def _propose(paths: JobPaths, versions: list[str], other_attributes: AttributeFinder) -> None:
    """Write the record of this version, unless another process is first."""
    from ...storage.writing.amend import attribute_patch

    path = paths.version(len(versions))
    changes = {"creator": f"cqsa_arrays {__version__}", "versions": [*versions, __version__]}
    try:
        patch = attribute_patch(paths.output, {**other_attributes(), **changes})
    except (OSError, RuntimeError, LookupError, ValueError) as error:
        if exists_now(path):  # the other process has changed the header while it was read
            return
        if getattr(error, "errno", None):
            raise
        raise damaged(paths.output, f"its header cannot be read ({error})") from error
    encoded = {str(position): data.hex() for position, data in patch}
    if write_record_once(path, {"package": __version__, "patch": encoded}):
        logger.warning(
            "this job was begun with cqsa_arrays %s and continues with %s: the last bits may differ from those of an"
            " uninterrupted run", versions[0], __version__,
        )  # fmt: skip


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
