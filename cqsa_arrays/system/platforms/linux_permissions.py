"""Pass the permissions of a file on to its successor on Linux, where they may include an access list: see acl(5).

If a file has such a list, the group bits of its mode are the list's mask, not the rights of its group.
"""

from __future__ import annotations

import os
import stat
import struct
from typing import NamedTuple

from . import posix

# The extended attribute that holds the list: a version number, and then the entries.
_ATTRIBUTE = "system.posix_acl_access"
_HEADER = struct.pack("<I", 2)
_ENTRY = struct.Struct("<HHI")
# The tags ACL_USER_OBJ and ACL_GROUP_OBJ. Every list has one entry with each.
_OWNER = 0x01
_OWNING_GROUP = 0x04


class _Entry(NamedTuple):
    """An entry of an access list. ``rights`` has the three bits "rwx"."""

    tag: int
    rights: int
    user_or_group: int


def allowed_bits(predecessor: str, folder: str | None = None) -> int:
    """Like the function of ``posix``, but allow the group nothing if an access list keeps it from reading."""
    bits = posix.allowed_bits(predecessor, folder)
    if any(entry.tag == _OWNING_GROUP and not entry.rights & stat.S_IROTH for entry in _read_list(predecessor)):
        return bits & ~stat.S_IRWXG
    return bits


def inherit_permissions(path: str, predecessor: str) -> None:
    """Like the function of ``posix``, but copy the access list if ``predecessor`` has one."""
    entries = _read_list(predecessor)
    if not entries:
        posix.inherit_permissions(path, predecessor)
        return
    try:
        _write_list(path, _adapted(entries, old=os.stat(predecessor), new=os.stat(path)))
    except OSError:
        group_rights = next(entry.rights for entry in entries if entry.tag == _OWNING_GROUP)
        posix.inherit_permissions(path, predecessor, allowed_group_bits=group_rights << 3)


def _adapted(entries: list[_Entry], old: os.stat_result, new: os.stat_result) -> list[_Entry]:
    """Return the list for the ``new`` file, given the ``entries`` of the ``old`` one."""
    rights_by_tag = {_OWNER: (new.st_mode & stat.S_IRWXU) >> 6}  # the owner's rights stay, as they do without a list
    if old.st_gid != new.st_gid:  # what one group was allowed says nothing about another
        rights_by_tag[_OWNING_GROUP] = 0
    return [entry._replace(rights=rights_by_tag.get(entry.tag, entry.rights)) for entry in entries]


def _read_list(path: str) -> list[_Entry]:
    """Return the entries of a file's list; none if the file is missing, or if it or its disk has no list."""
    try:
        packed = os.getxattr(path, _ATTRIBUTE)
    except (OSError, AttributeError):  # some builds of Python lack the function
        return []
    return [_Entry(*fields) for fields in _ENTRY.iter_unpack(packed[len(_HEADER) :])]


def _write_list(path: str, entries: list[_Entry]) -> None:
    """Replace the list of a file. The system sets its mode to match."""
    packed = b"".join(_ENTRY.pack(*entry) for entry in entries)
    os.setxattr(path, _ATTRIBUTE, _HEADER + packed)
