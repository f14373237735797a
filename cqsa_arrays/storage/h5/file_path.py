"""Where the file of an open ``h5py.File`` is. HDF5 tells only the name by which it was opened."""

from __future__ import annotations

import os
from typing import NamedTuple

import h5py
from h5py import h5f, h5fd, h5i

from ...system.disks import absolute_path
from ...system.platforms import host

# The default driver has another name on Windows.
DEFAULT_DRIVERS = ("sec2", "windows")
_ON_DISK = (*DEFAULT_DRIVERS, "stdio", "direct", "mpio")
"""h5py drivers that read one file on disk, under its own name. Others read from memory, several files or elsewhere."""


class OpenFile(NamedTuple):
    """The attributes of an ``h5py.File``, which h5py would look up again at each use."""

    id: h5f.FileID
    filename: str
    driver: str
    mode: str

    @classmethod
    def of(cls, dataset: h5py.Dataset) -> OpenFile:
        file_id = h5i.get_file_id(dataset.id)
        is_usual = file_id.get_access_plist().get_driver() == h5fd.SEC2
        driver = "sec2" if is_usual else h5py.File(file_id).driver
        mode = "r+" if file_id.get_intent() & (h5f.ACC_RDWR | h5f.ACC_SWMR_WRITE) else "r"
        return cls(file_id, os.fsdecode(file_id.name), driver, mode)


def path_of(file: h5py.File | OpenFile) -> str:
    """Return the absolute path of an open file, also if the working directory has changed since it was opened.

    If the system does not tell where it is, return where its name leads now.
    """
    name = file.filename
    if os.path.isabs(name) or file.driver not in DEFAULT_DRIVERS or status_at(file, name) is not None:
        return absolute_path(name)
    present_path = host.descriptor_path(file.id.get_vfd_handle())
    if present_path is None:
        return absolute_path(name)
    if status_at(file, present_path) is not None:  # it has another name if it was opened through a link
        return present_path
    return os.path.join(os.path.dirname(present_path), os.path.basename(name))  # it was removed or replaced


def status_at(file: h5py.File | OpenFile, path: str) -> os.stat_result | None:
    """Return the ``os.stat`` result of ``path``; None if that does not lead to what HDF5 reads from ``file``."""
    if file.driver not in _ON_DISK:
        return None
    try:
        status = os.stat(path)
    except OSError:  # removed, or relative to another directory
        return None
    # h5py gives the descriptor only for the default driver.
    is_same = file.driver not in DEFAULT_DRIVERS or os.path.samestat(status, os.fstat(file.id.get_vfd_handle()))
    return status if is_same else None
