"""The record of a durable call with several passes.

Each pass is an ordinary job. All but the last write to the folder ``out + ".passes"``, whose file "call" says what the
whole call is. A pass is done once its output exists. The folder is removed when the last one is.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from ..system.errors import StorageError
from .ending import drop, remove_remains
from .folder import JobFolder
from .record_file import read_record, sync_directory, write_record_once
from .stop import Stop

SUFFIX = ".passes"
_PASS_FILE = re.compile(r"(pass-\d+\.h5)(\.job|\.part)?")


def pass_path(folder: str, number: int) -> str:
    """Return the output of a pass that is not the last."""
    return os.path.join(folder, f"pass-{number + 1}.h5")


def stamp_of(path: str) -> str:
    """Return what tells a file from one that replaces it; "" if there is none."""
    try:
        return str(os.stat(path).st_mtime_ns)
    except OSError:
        return ""


@dataclass(frozen=True, slots=True)
class PassesRecord:
    """A call that writes ``out``: as a ``JobRecord``, with the pairs and operations of each pass as ``work``.

    ``replaces`` is the stamp of the file that it overwrites.
    """

    out: str
    request: dict[str, Any]
    problem: dict[str, Any]
    inputs: dict[str, Any]
    overwrite: bool
    replaces: str
    work: list[Any]

    @property
    def is_finished(self) -> bool:
        return stamp_of(self.out) not in ("", self.replaces) and not JobFolder(self.out).exists

    def write(self) -> None:
        """Begin the call, unless another process has begun one. Raises StorageError."""
        folder = self.out + SUFFIX
        try:
            os.makedirs(folder, exist_ok=True)
            write_record_once(os.path.join(folder, "call"), asdict(self))
            sync_directory(folder)
            sync_directory(os.path.dirname(os.path.abspath(folder)))
        except OSError as error:
            raise StorageError(f"{folder}: {error.strerror}. The job keeps its files there.") from error


def read_passes(out: str) -> PassesRecord | None:
    """Return the record of the call that writes ``out``, if it has one. Raises StorageError if it is damaged."""
    try:
        fields = read_record(os.path.join(out + SUFFIX, "call")) if os.path.isdir(out + SUFFIX) else None
    except FileNotFoundError:
        return None
    if fields is None:
        return None
    return PassesRecord(
        out, fields.mapping("request"), fields.mapping("problem"), fields.mapping("inputs"), fields.flag("overwrite"),
        fields.text("replaces"), fields.wholes("work", 2),
    )  # fmt: skip


def unfinished_passes(out: str) -> PassesRecord | None:
    """Return the record, unless the call has published its output."""
    record = read_passes(out)
    return None if record is None or record.is_finished else record


def is_unfinished(out: str) -> bool:
    """Whether a durable call of one or several passes has begun ``out``, and has not cleaned up."""
    return JobFolder(out).exists or os.path.exists(os.path.join(out + SUFFIX, "call"))


def remove_passes(out: str, stop: Stop) -> None:
    """Remove the earlier passes, and then the record: no later call may take them for its own. Other files stay.

    Raises ArgumentError while a process works on one.
    """
    folder = out + SUFFIX
    with suppress(FileNotFoundError, NotADirectoryError):
        for name in {match[1] for match in map(_PASS_FILE.fullmatch, os.listdir(folder)) if match}:
            if (job := JobFolder(path := os.path.join(folder, name))).exists:
                drop(job, stop, overwrite=True)
            remove_remains(job)
            with suppress(FileNotFoundError):
                os.remove(path)
        sync_directory(folder)
        os.remove(os.path.join(folder, "call"))
    with suppress(OSError):
        os.rmdir(folder)
