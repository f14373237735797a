"""File systems: their kind and free space, syncing and removing names, and marking files on local disks as in use."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import suppress
from pathlib import PurePath

from .platforms import host
from .warn_once import warn_once

# A file system that is not listed may be shared between machines. It may cache names, and its locks can hang or be
# invisible to other machines.
LOCAL_FILE_SYSTEMS = frozenset((
    "bcachefs", "btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "jfs", "ntfs3", "overlay", "ramfs", "tmpfs", "vfat",
    "xfs", "zfs", "apfs", "hfs", "ufs", "local drive",
))  # fmt: skip
# The separators in paths. Windows has two.
SEPARATORS = os.sep + (os.altsep or "")
# The disk is full, the user's quota is spent, or the file has reached its limit.
NO_ROOM_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
# Object stores refuse to rename a folder with any of these errors. gcsfuse means "too many objects" by EMFILE.
_NO_FOLDER_RENAMES = (*host.UNSUPPORTED_ERRNOS, errno.EPERM, errno.EXDEV, errno.EMFILE)


def is_local(path: str) -> bool:
    """Whether ``path`` is known to lie on a disk of this machine."""
    return host.file_system(path) in LOCAL_FILE_SYSTEMS


def is_in_ram(path: str) -> bool:
    """Whether ``path`` is known to lie in a file system that keeps its files in RAM."""
    return host.file_system(path) in ("ramfs", "tmpfs")


def free_disk_bytes(folder: str) -> int | None:
    """Return the free space on the disk of ``folder``; None if its file system does not report it."""
    try:
        usage = shutil.disk_usage(folder or ".")
    except OSError:
        return None
    if usage.free == 0 and usage.total == 0:  # the answer of FUSE file systems that know no size
        return None
    return usage.free


def has_free_space(folder: str, size_bytes: int) -> bool:
    """Whether ``size_bytes`` fit on the disk of ``folder``; True if its file system does not report its space."""
    free_bytes = free_disk_bytes(folder)
    return free_bytes is None or size_bytes <= free_bytes


def require_free_space(folder: str, size_bytes: int) -> None:
    """Raise the OSError of a full disk unless ``has_free_space``.

    Call this before a large file is reserved or written. Otherwise the file takes all free space before that fails,
    and the writes of other programs fail too.
    """
    if not has_free_space(folder, size_bytes):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def absolute_path(path: str | os.PathLike[str]) -> str:
    """Like ``os.path.abspath``, but ".." after a symbolic link leads where the system takes it.

    Links are resolved only if ``abspath`` would lead elsewhere, and only up to the last "..".
    """
    plain = os.path.abspath(path)
    if os.pardir not in os.fsdecode(path):  # splitting it would take longer than the rest of this function
        return plain
    names = PurePath(os.fsdecode(path)).parts
    if os.pardir not in names or not can_name_a_file(os.fsdecode(path)):
        return plain
    end = len(names) - names[::-1].index(os.pardir)
    parent = os.path.join(*names[:end])
    real_parent = os.path.realpath(parent)
    if real_parent == os.path.realpath(os.path.abspath(parent)):
        return plain
    return os.path.join(real_parent, *names[end:])


def unambiguous_path(path: str | os.PathLike[str]) -> str:
    """Return ``path`` for functions that shorten it by its text, as ``os.path.normpath`` and ``tempfile`` do.

    It is unchanged, unless ".." follows a symbolic link in it.
    """
    absolute = absolute_path(path)
    return os.fspath(path) if absolute == os.path.abspath(path) else absolute


def sync_directory(path: str) -> None:
    """Make the names in the directory ``path`` survive a power loss. Only warns if its disk cannot do that."""
    try:
        host.sync_directory(path or ".")
    except OSError as error:
        if error.errno not in host.UNSUPPORTED_ERRNOS:
            raise
        text = "the disk of %s cannot sync folders, so a power loss may undo recent commits, or the name of an output"
        warn_once(text, absolute_path(path))


def rename_folder(source: str, target: str) -> None:
    """Rename a folder as ``host.rename`` does. If the disk cannot do that, the OSError says what needs it."""
    try:
        host.rename(source, target)
    except OSError as error:
        if error.errno in _NO_FOLDER_RENAMES:
            error.strerror = f"{error.strerror} (jobs and Zarr outputs need a disk that can rename folders)"
        raise


def copy_file(source: str, target: str) -> None:
    """Copy a file, with its permissions if the disk can set them."""
    shutil.copyfile(source, target)
    try:
        shutil.copymode(source, target)
    except OSError as error:
        if error.errno not in (*host.UNSUPPORTED_ERRNOS, errno.EPERM):  # the last from SMB
            raise


def write_all(descriptor: int, data: bytes | memoryview) -> None:
    """Write all of ``data`` at the file's position. Raises OSError, also if the disk accepts no byte."""
    unwritten = memoryview(data)
    while unwritten:
        unwritten = unwritten[require_progress(os.write(descriptor, unwritten)) :]


def require_progress(written_bytes: int) -> int:
    """Return the result of a write. Raises OSError for 0, by which some file servers report a full disk."""
    if written_bytes == 0:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return written_bytes


def remove_if_present(*paths: str) -> None:
    """Remove files in this order. One may be missing: another process was first, or a file server's reply was lost."""
    for path in paths:
        with suppress(FileNotFoundError):
            host.remove(path)


def mark_in_use(descriptor: int, path: str) -> bool:
    """Lock the open file until it is closed or the process dies. Return False if its disk has no such lock.

    This kind of lock is seen by other threads and containers, and does not keep HDF5 from opening the file.
    """
    return is_local(path) and host.lock_until_closed(descriptor)


def is_in_use(path: str) -> bool | None:
    """Whether a live process has called ``mark_in_use`` for the file; None if that cannot be known."""
    if not is_local(path):
        return None
    return host.is_locked(path)


def can_name_a_file(path: str) -> bool:
    """Whether ``path`` has no null character, and no lone surrogate that the system or HDF5 cannot encode."""
    try:
        os.fsencode(path)
        path.encode("utf-8", "surrogateescape")  # Windows encodes any surrogate, but HDF5 needs UTF-8
    except UnicodeEncodeError:
        return False
    return "\0" not in path
