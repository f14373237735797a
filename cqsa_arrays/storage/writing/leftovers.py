"""Tell the unfinished files of killed calls from other files named ``OUT.part``, and remove only the former.

A call ends its file with ``MARK``, and cuts that off once the result is complete. Jobs and copies open their files
again, which a mark would hinder. An attribute identifies these. That of a job counts only in a restart.
"""

from __future__ import annotations

import glob
import os
import shutil
import stat
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from ...system.disks import is_in_use, write_all
from ...system.earlier_releases import Quirks
from ...system.errors import ArgumentError
from ...system.lazy_loading import LazyModule
from ...system.platforms import host
from ..flat import flat_file
from ..metadata.creator import is_own_creator

if TYPE_CHECKING:
    from ..h5 import create as hdf5
else:
    hdf5 = LazyModule("..h5.create", __package__)

# It is shorter than the header of any format, which replaces a mark at the start of a file.
MARK = b"cqsa: unfinished"
_RESUMED_ATTRIBUTES = ("job", "conversion")
# The first bytes of the record in which ``convert`` counts its blocks.
_RECORD_START = b'{"format":'


def needs_mark(attributes: Mapping[str, object]) -> bool:
    """Whether only a mark can identify an unfinished file with these attributes."""
    return all(attributes.get(name) is None for name in _RESUMED_ATTRIBUTES)


def write_mark(descriptor: int, whence: int) -> None:
    """Write the mark at the start (SEEK_SET) or at the end (SEEK_END) of an open file. Raises OSError."""
    os.lseek(descriptor, 0, whence)
    write_all(descriptor, MARK)


def remove_mark(descriptor: int) -> None:
    """Cut the mark off the end of an open file, if it has one. Raises OSError."""
    end = os.fstat(descriptor).st_size - len(MARK)
    tail = bytearray(len(MARK))
    host.read_at(descriptor, memoryview(tail), max(end, 0))
    if tail == MARK:
        os.ftruncate(descriptor, end)


def _is_leftover(part: str, *, restarts: bool = False) -> bool:
    """Whether the regular file ``part`` is empty, or an unfinished output of any release."""
    try:
        with open(part, "rb", opener=host.open_file) as file:
            start = file.read(len(MARK))
            size_bytes = file.seek(0, os.SEEK_END)
            file.seek(max(size_bytes - len(MARK), 0))
            if not start or MARK in (start, file.read()):
                return True
        names = (*_RESUMED_ATTRIBUTES, "creator", "synthetic")
        attributes = (flat_file(part) or hdf5.read_structure(part, (), names)).attributes
    except OSError:
        return not os.path.lexists(part)  # its call may have ended meanwhile
    if is_own_creator(attributes.get("creator")) and Quirks.of_output(attributes).is_before_0_11:
        return True  # these releases wrote no mark
    if attributes.get("job") is not None:  # its job's folder is gone, or it is a result that the user has renamed
        return restarts
    # HDF5 drops the mark when ``make`` adds chunks.
    return attributes.get("synthetic") is not None or not needs_mark(attributes)


def check_part(part: str, *, of_job: bool) -> None:
    """Raise ArgumentError if something at ``part`` is in the way of a new output.

    A job does not need that name, so it only leaves another program's file alone.
    """
    try:
        mode = os.lstat(part).st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISREG(mode):
        remedy = "Remove it, or choose another name."
        found = f"{part}, which is not a regular file"
        sentence = f"the unfinished output needs the name {part}, but that exists and is not a regular file"
        raise ArgumentError("out", found, "nothing or an unfinished output", remedy, sentence=sentence)
    if is_in_use(part):
        found = f"{part}, which another call is writing"
        sentence = f"another call is writing {part}"
        remedy = "Wait for that call, or choose another name."
        raise ArgumentError("out", found, "a new file", remedy, sentence=sentence)
    if not of_job and not _is_leftover(part):
        raise _foreign_file_error(part, "a complete result, the output of a job, or a file of another program")


def check_copy_record(path: str) -> None:
    """Raise ArgumentError if another program's file has the name ``path``, where ``convert`` records its progress."""
    with suppress(FileNotFoundError):
        if stat.S_ISREG(os.lstat(path).st_mode):
            with open(path, "rb", opener=host.open_file) as file:
                if _RECORD_START.startswith(file.read(len(_RECORD_START))):
                    return
        raise _foreign_file_error(path, "a file of another program")


def _foreign_file_error(path: str, what: str) -> ArgumentError:
    sentence = f"the unfinished output needs the name {path}, but that is {what}"
    remedy = "Rename or remove that file, or choose another name."
    return ArgumentError(
        "out", f"{path}, which is {what}", "nothing or an unfinished output", remedy, sentence=sentence
    )


def remove_leftover(part: str, *, of_job: bool = False, restarts: bool = False) -> None:
    """Remove the unfinished file that an earlier run left at ``part``, and any Zarr store begun from it.

    Raises as ``check_part``.
    """
    check_part(part, of_job=of_job)
    if os.path.lexists(part) and _is_leftover(part, restarts=restarts):
        host.remove(part)
        for staging in glob.glob(f"{glob.escape(part)}.new-{'[0-9a-f]' * 8}"):
            shutil.rmtree(staging, ignore_errors=True)
