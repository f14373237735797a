"""The files that hold the long tables which the record of a job or a call names."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

import numpy as np

from ...system.atomic_files import new_file, refresh_names
from ...system.binary_tables import BinaryTable, attach_tables
from ...system.disks import write_all
from ...system.errors import OR_START_OVER, StorageError
from ...system.platforms import host
from .folder import JobPaths
from .record_file import GONE


def store_tables(directory: str, tables: Iterable[BinaryTable]) -> None:
    """Write and sync a file for each table, unless it has an intact one. Raises OSError.

    A file is named after its bytes, so any process may replace it. Call ``sync_directory`` to make the names durable.
    """
    for table in tables:
        path = JobPaths(directory).table(table.name)
        if not _is_intact(path, table):
            with new_file(path, sync=True) as descriptor:
                write_all(descriptor, table.read().data.cast("B"))


def _is_intact(path: str, table: BinaryTable) -> bool:
    with suppress(OSError), open(path, "rb", opener=host.open_file) as file:
        return table.is_content_of(file)
    return False


def attach_files(stored: object, directory: str) -> None:
    """Let the tables that a parsed record names read their files in ``directory``."""
    attach_tables(stored, partial(_read_table, directory))


def _read_table(directory: str, table: BinaryTable) -> np.ndarray:
    path = JobPaths(directory).table(table.name)
    numbers = _intact_numbers(path, table)
    if numbers is None:  # a network file system may have cached that it is missing
        refresh_names(directory)
        numbers = _intact_numbers(path, table)
    if numbers is None:
        raise StorageError(
            f"{path}: the job's table of {table['length']:,} numbers is missing or damaged. Put the file back, or"
            " repeat the call that began the job. ", OR_START_OVER,
        )  # fmt: skip
    return numbers


def _intact_numbers(path: str, table: BinaryTable) -> np.ndarray | None:
    """Return the numbers in a file; None if it is gone or has others. Raises StorageError if it cannot be read."""
    try:
        with open(path, "rb", buffering=0, opener=host.open_file) as file:
            if os.fstat(file.fileno()).st_size != table.size_bytes:
                return None
            numbers = np.fromfile(file, table.dtype)
    except OSError as error:
        if error.errno in GONE:
            return None
        raise StorageError(f"{path}: {error.strerror}.") from error
    return numbers if table.matches(numbers) else None
