"""Find the output file of the arrays that a call with ``out=`` has returned."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from ...durable.provenance.finished import call_hash
from ...storage import DiskArray
from ...storage.sources.stored_array import WHOLE_FILE
from ...storage.zarr import store as zarr_store
from ...system.errors import ArgumentError, StorageError
from ...system.wording import joined_words, type_phrase

_REMEDY = "Pass what one call has returned, or the name of its output file."


class ArrayPlace(NamedTuple):
    """The ``path`` of a file or a Zarr store, and the ``name`` of an array in it; "" if it is the only one."""

    path: str
    name: str


def place_in_output(array: DiskArray) -> ArrayPlace:
    """Return where ``array`` is, if it belongs to an output."""
    stored = array.stored
    if stored.kind == zarr_store.KIND:  # each array is a folder of the store
        store, name = os.path.split(stored.file_or_folder)
        return ArrayPlace(store, name) if zarr_store.is_group(store) else ArrayPlace(stored.file_or_folder, "")
    return ArrayPlace(stored.path, stored.name.removeprefix(WHOLE_FILE))


def output_file_of(arrays: Sequence[Any]) -> str:
    """Return the file that holds all ``arrays``, of which the first is a DiskArray.

    Raises ArgumentError if they are in different places, and StorageError if another file has taken that name.
    """
    path = place_in_output(arrays[0]).path
    for array in arrays:
        if not isinstance(array, DiskArray):
            found = f"an array of {path} and {type_phrase(array)}"
            raise ArgumentError("path", found, "the arrays of one output", _REMEDY)
        if _is_replaced(array):
            raise StorageError(
                f"{array.stored.label}: another file has taken this name since the array was opened, so the array can"
                " no longer be checked. To check the new file, pass its name."
            )
        other_path = place_in_output(array).path
        if other_path != path and not os.path.samefile(other_path, path):
            found = f"arrays of {path} and of {other_path}"
            sentence = f"the arrays belong to two outputs, {path} and {other_path}"
            raise ArgumentError("path", found, "the arrays of one output", _REMEDY, sentence=sentence)
    return path


def check_written_by_call(arrays: Sequence[DiskArray], outputs: Collection[str]) -> None:
    """Raise ArgumentError unless each of the ``arrays`` is one of the ``outputs`` of the call that wrote its file."""
    for array in arrays:
        name = place_in_output(array).name
        if name and name not in outputs:
            expected = joined_words([f"/{output}" for output in outputs])
            sentence = f"{array.stored.label} is no result of the call that wrote this file, which computed {expected}"
            raise ArgumentError("path", array.stored.label, f"one of {expected}", _REMEDY, sentence=sentence)


def _is_replaced(array: DiskArray) -> bool:
    """Whether another file has taken the name of that of ``array``. An edit in place changes only its time."""
    stored = array.stored
    try:
        status = os.stat(stored.path)
    except OSError:  # the check itself says what is missing
        return False
    # The inode alone proves nothing: the array may have been pickled on another machine.
    has_changed = (status.st_size, status.st_mtime_ns) != (stored.file_size, stored.file_mtime_ns)
    if stored.kind == zarr_store.KIND:  # its file holds only metadata, which an edit of elements does not touch
        return has_changed and (not stored.call_hash or _has_other_call(array))
    if has_changed and stored.file_inode not in (0, status.st_ino):
        return True
    return bool(stored.call_hash) and _has_other_call(array)


def _has_other_call(array: DiskArray) -> bool:
    return array.stored.call_hash != call_hash(place_in_output(array).path, array.locking)
