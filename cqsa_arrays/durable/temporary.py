"""Temporary folders of calls that are not durable. A later call removes those whose process has died.

Each user has one parent folder for them, so that a call need not list the scratch directory. Beside each temporary
folder is a file that names its owner. That file is created before the folder, and removed after it.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict

from ..storage.base.kept_files import stop_keeping_files
from ..storage.base.output_names import PART_SUFFIX, PASSES_SUFFIX
from ..storage.writing.path_limit import check_path_length
from ..system.disks import is_in_use, mark_in_use
from ..system.platforms import host
from .records.call_record import pass_path
from .records.folder import KEY, MAX_RETRIES
from .workers.claims import ProcessInfo, this_process

OWNER_SUFFIX = ".owner"
_USER = host.user_id()


@contextmanager
def temporary_folder(scratch: str) -> Iterator[str]:
    """Make a folder below ``scratch``, and remove it at the end. Raises OSError, or ArgumentError for a long path."""
    remove_abandoned(scratch)
    folder = os.path.join(_parent(scratch), secrets.token_hex(8))
    longest = os.path.relpath(pass_path(folder, 0) + PART_SUFFIX, scratch)
    check_path_length("scratch", scratch, len(os.sep + longest), folder=scratch)
    with ExitStack() as stack:
        owner = stack.enter_context(open(_create_owner(folder), "w", encoding="utf-8"))
        stack.callback(_remove, folder)
        json.dump([asdict(this_process()), mark_in_use(owner.fileno(), folder)], owner)
        owner.flush()
        host.sync_file(owner.fileno())  # an empty owner file would look like that of a call that is starting
        os.mkdir(folder)
        stack.callback(owner.close)  # NFS keeps an open file under another name
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        stack.callback(stop_keeping_files)  # NFS and Windows cannot remove them otherwise
        yield folder


def remove_abandoned(scratch: str) -> None:
    """Remove the temporary folders in ``scratch`` whose calls are certainly dead."""
    with suppress(OSError):
        parent = _parent(scratch)
        _require_own(parent)
        for name in os.listdir(parent):
            path = os.path.join(parent, name)
            if re.fullmatch(KEY + re.escape(OWNER_SUFFIX), name) and _is_dead(path):
                _remove(path.removesuffix(OWNER_SUFFIX))


def _parent(scratch: str) -> str:
    return os.path.join(scratch, f"cqsa-{_USER}{PASSES_SUFFIX}")


def _require_own(parent: str) -> None:
    """Raise PermissionError unless ``parent`` is a folder of this user.

    Its name is predictable, so somebody else may have put a link or a folder there.
    """
    status = os.lstat(parent)
    # Check the owner only in a sticky directory, such as /tmp: shared disks may map owners to other users.
    is_public = os.stat(os.path.dirname(parent)).st_mode & stat.S_ISVTX
    if not stat.S_ISDIR(status.st_mode) or (is_public and status.st_uid != _USER):
        raise PermissionError(f"{parent} is not a folder of this user")


def _create_owner(folder: str) -> int:
    """Create the owner file of ``folder``, and the parent if it is missing. Return the file's descriptor."""
    parent = os.path.dirname(folder)
    for _ in range(MAX_RETRIES):
        with suppress(FileExistsError):
            os.mkdir(parent, 0o700)
        with suppress(FileNotFoundError):  # another call has removed the empty folder
            _require_own(parent)
            return host.open_file(folder + OWNER_SUFFIX, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    raise FileNotFoundError(f"{parent} keeps being removed")


def _is_dead(owner: str) -> bool:
    """Whether the process that the file ``owner`` names is certainly dead.

    A released lock proves this also for processes in other containers, and for those from before a reboot.
    """
    with suppress(OSError, ValueError, TypeError, RecursionError), open(owner, "rb", opener=host.open_file) as file:
        process, is_marked = json.load(file)
        return ProcessInfo(**process).is_dead or (is_marked is True and is_in_use(owner) is False)
    return False


def _remove(folder: str) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(OSError):  # other calls use the parent, too
        if not os.path.lexists(folder):
            host.remove(folder + OWNER_SUFFIX)
            os.rmdir(os.path.dirname(folder))
