"""Write a file under a temporary name, so that readers find all of it or none, also on a network disk.

The reply to a call may be lost there. The client then repeats the call, and reports the error of the second attempt.
"""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from .disks import write_all
from .platforms import host


def write_atomically(path: str | os.PathLike[str], content: bytes, *, sync: bool = False) -> None:
    """Create or replace the file ``path``, as ``new_file`` does."""
    with new_file(os.fspath(path), sync=sync, publish=partial(_replace, content=content)) as descriptor:
        write_all(descriptor, content)


def _replace(temporary: str, path: str, content: bytes | None = None) -> None:
    """Rename a file. If it is gone, the reply was lost, provided that ``path`` exists and has any known ``content``."""
    try:
        host.replace(temporary, path)
    except FileNotFoundError:
        refresh_names(os.path.dirname(path))
        with open(path, "rb", opener=host.open_file) as file:
            if content is not None and file.read() != content:
                raise


@contextmanager
def new_file(
    path: str, *, sync: bool, stem: str | None = None, publish: Callable[[str, str], None] = _replace
) -> Iterator[int]:
    """Yield the descriptor of a temporary file, to which ``publish`` then gives the name ``path``. Raises OSError.

    Its own name begins with ``stem``, by default with ``path``. With ``sync``, its content is on the disk before it has
    the new name. Call ``sync_directory`` to make that name durable too.
    """
    temporary = f"{stem or path}.new-{secrets.token_hex(4)}"
    try:
        descriptor = create_unique(temporary)
        try:
            yield descriptor
            if sync:
                host.sync_file(descriptor)
        finally:
            os.close(descriptor)
        publish(temporary, path)
    finally:
        with suppress(OSError):
            host.remove(temporary)


def create_unique(path: str, allowed_bits: int = 0o777) -> int:
    """Create a file whose name no other process uses, and return its descriptor."""
    try:
        return host.open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666 & allowed_bits)
    except FileExistsError:
        if os.stat(path).st_size:
            raise
        return host.open_file(path, os.O_RDWR)  # the call succeeded, but its reply was lost


def refresh_names(directory: str) -> None:
    """Make this machine see the names that others have created in ``directory``.

    A client of a network file system caches listings and missing names until it learns that the directory has
    changed. Setting the time of the directory tells it so. Raises OSError if the disk does not answer.
    """
    try:
        os.utime(directory or ".")
    except (OSError, ValueError) as error:
        if getattr(error, "errno", None) in (errno.EIO, errno.ETIMEDOUT):  # ignore a missing or read-only directory
            raise
