"""Record files: JSON with a checksum, written once, under a temporary name that is renamed after a sync.

Records are untrusted input: ``Fields`` checks the type and range of each value that is read.
"""

from __future__ import annotations

import dataclasses
import errno
import hashlib
import json
import os
import re
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from ...system.atomic_files import new_file, refresh_names, write_atomically
from ...system.disks import can_name_a_file, write_all
from ...system.errors import OR_START_OVER, START_OVER, StorageError
from ...system.platforms import host

FORMAT = 5
# A record has this format if it names an input that is transposed or in parts, which 0.4.0 would misread.
PARTS_FORMAT = 6
# A record has this format if it names tables in files of their own, which releases before 0.11 do not know.
TABLES_FORMAT = 7
# Format 4 has no file of findings, and format 3 also lacks some fields of the job's record. Format 1 has no records:
# see ``durable.format1``.
READABLE_FORMATS = (3, 4, FORMAT, PARTS_FORMAT, TABLES_FORMAT)
# The largest number that a record may contain.
MAX_NUMBER = 1 << 100
# Errors of systems and disks that refuse hard links. Windows reports most refusals as EINVAL, such as OneDrive's.
NO_LINKS = (*host.UNSUPPORTED_ERRNOS, errno.EPERM, errno.EACCES, errno.EMLINK, errno.EXDEV)
# Errors for a file that was removed: before it was opened, or by another machine afterwards.
GONE = (errno.ENOENT, errno.ESTALE)
_MAX_RECORD_BYTES = 1 << 30
_MAX_SHARED_PIECES = 256


def fields_of(record: Any) -> dict[str, Any]:
    """Return the fields of a dataclass by name. ``asdict`` would copy them, and they may hold a long mask."""
    return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}


def write_record(path: str, facts: Mapping[str, Any]) -> None:
    """Create or replace the record ``path`` atomically: its content is synced before it is renamed.

    Call ``sync_directory`` to make the name durable, too. Raises OSError.
    """
    write_atomically(path, _record_bytes(facts), sync=True)


def write_record_once(path: str, facts: Mapping[str, Any]) -> bool:
    """Create the record ``path`` as ``write_record`` does, unless it exists; return whether this call created it."""
    try:
        with new_file(path, sync=True, publish=_link) as descriptor:
            write_all(descriptor, _record_bytes(facts))
    except FileExistsError:
        return False
    return True


def _link(temporary: str, path: str) -> None:
    if not link_once(temporary, path):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)


def _record_bytes(facts: Mapping[str, Any]) -> bytes:
    text = json.dumps({"format": _format_of(facts), **facts}, separators=(",", ":"), default=np.generic.item)
    return f"{text}\n{zlib.crc32(text.encode()):08x}\n".encode()


def _format_of(facts: Mapping[str, Any]) -> int:
    if facts.get("has_tables"):
        return TABLES_FORMAT
    inputs = facts.get("inputs")
    records = [record for record in inputs.values() if isinstance(record, dict)] if isinstance(inputs, dict) else []
    has_new_form = any(record.keys() & {"parts", "virtual", "transposed"} for record in records)
    return PARTS_FORMAT if has_new_form else FORMAT


def read_record(path: str) -> Fields:
    """Read a record of ``write_record``. Raises FileNotFoundError, or StorageError if it is not valid."""
    text, _, checksum = read_file(path, _MAX_RECORD_BYTES).removesuffix(b"\n").rpartition(b"\n")
    if checksum != b"%08x" % zlib.crc32(text):
        raise damaged(path, "its checksum does not match its content")
    try:
        values = json.loads(text, object_hook=partial(_shared_table, {}))
    except (ValueError, RecursionError) as error:
        raise damaged(path, f"it is not a record ({type(error).__name__})") from error
    if not isinstance(values, dict):
        raise damaged(path, "it is not a record")
    if values.get("format") not in READABLE_FORMATS:
        raise StorageError(
            f"{path}: the record has format {values.get('format')!r}; this version reads {min(READABLE_FORMATS)} to"
            f" {max(READABLE_FORMATS)}. Resume the job with the version that began it. ", OR_START_OVER,
        )  # fmt: skip
    return Fields(values, path)


def _shared_table(earlier: dict[bytes, dict[str, Any]], value: dict[str, Any]) -> dict[str, Any]:
    """Return ``value``, or an ``earlier`` equal one if it is the mask of a short sequence: batches repeat them."""
    match value:
        case {"table": [list() as starts, *_]} if len(starts) <= _MAX_SHARED_PIECES:
            return earlier.setdefault(hashlib.sha256(repr(value).encode()).digest(), value)
    return value


def read_file(path: str, most_bytes: int) -> bytes:
    """Read at most ``most_bytes`` bytes of a file.

    Raises FileNotFoundError if another process has removed it, even during the read; StorageError for other failures.
    """
    try:
        with open(path, "rb", opener=host.open_file) as file:
            return file.read(min(os.fstat(file.fileno()).st_size, most_bytes))
    except OSError as error:
        if error.errno in GONE:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path) from error
        raise StorageError(f"{path}: {error.strerror}.") from error


def failed(path: str, error: OSError) -> StorageError:
    """The error for a file or folder of a job that cannot be used."""
    remedy = (" ", START_OVER) if isinstance(error, FileNotFoundError) else ()
    return StorageError(f"{path}: {error.strerror}. The job keeps its files there.", *remedy)


def damaged(path: str, what: str) -> StorageError:
    """The error for an invalid record."""
    return StorageError(f"{path} is damaged: {what}. The job cannot be resumed. ", START_OVER)


def link_once(source: str, target: str, instead: Callable[[str, str], None] | None = None) -> bool:
    """Create the hard link ``target`` to ``source``; return False if another file has that name.

    On disks without hard links, call ``instead`` or else rename ``source``, which is safe unless two processes do so at
    the same moment. Raises FileNotFoundError if ``source`` or the directory is gone.
    """
    try:
        host.link(source, target)
    except FileExistsError:
        with suppress(FileNotFoundError):
            return exists_now(target) and os.path.samefile(source, target)  # it succeeded, but the reply was lost
        return False
    except OSError as error:
        if error.errno not in NO_LINKS:
            raise
        if os.path.exists(target):
            return False
        fallback = instead or host.rename
        try:
            fallback(source, target)
        except FileExistsError:  # another process was first: on Windows, a rename may report that
            return False
    return True


def exists_now(path: str) -> bool:
    """Whether the name exists, even if this machine has cached that it does not. Raises OSError if unknown."""
    if os.path.lexists(path):
        return True
    refresh_names(os.path.dirname(path))
    try:
        os.lstat(path)
    except OSError as error:
        if error.errno in (*GONE, errno.ENOTDIR):
            return False
        raise
    return True


@dataclass(frozen=True, slots=True)
class Fields:
    """A JSON object from the file ``path``. Its methods raise StorageError if a value is invalid."""

    found: Mapping[str, Any]
    path: str

    def wrong(self, name: str) -> Exception:
        """The error for an invalid value of ``name``."""
        shown = repr(self.found.get(name))
        if len(shown) > 60:
            shown = f"{shown[:60]}..."
        return damaged(self.path, f"the value of {name!r} is invalid: {shown}")

    def checked(self, name: str, kinds: tuple[type, ...], is_valid: Callable[[Any], object] = lambda _: True) -> Any:
        """A value whose exact type is one of ``kinds``, and which ``is_valid`` accepts."""
        value = self.found.get(name)
        if type(value) not in kinds or not is_valid(value):
            raise self.wrong(name)
        return value

    def integer(self, name: str, least: int = 0, most: int = MAX_NUMBER) -> int:
        """An integer from ``least`` to ``most``."""
        return self.checked(name, (int,), lambda value: least <= value <= most)

    def number(self, name: str) -> float:
        """A finite number, at least 0."""
        return float(self.checked(name, (int, float), lambda value: 0 <= value < MAX_NUMBER))

    def text(self, name: str, pattern: str = r"[^\0]*") -> str:
        """Text that fully matches ``pattern``."""
        return self.checked(name, (str,), re.compile(pattern, re.DOTALL).fullmatch)

    def file_name(self, name: str, pattern: str) -> str:
        """Like ``text``, but the system must be able to encode it."""
        value = self.text(name, pattern)
        if not can_name_a_file(value):
            raise self.wrong(name)
        return value

    def flag(self, name: str) -> bool:
        return self.checked(name, (bool,))

    def mapping(self, name: str) -> dict[str, Any]:
        return self.checked(name, (dict,))

    def within(self, name: str) -> Fields:
        """The nested object of that name."""
        return Fields(self.mapping(name), self.path)

    def rows(self, name: str, columns: int, kinds: tuple[type, ...] = (int,)) -> list[list[Any]]:
        """A list of lists with ``columns`` numbers each, all at least 0."""

        def is_row(row: Any) -> bool:
            has_columns = isinstance(row, list) and len(row) == columns
            return has_columns and all(type(x) in kinds and 0 <= x < MAX_NUMBER for x in row)

        return self.checked(name, (list,), lambda rows: all(map(is_row, rows)))
