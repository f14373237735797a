"""Refuse a path before any work if the files below it would exceed the limit of Windows on the length of paths.

Windows reports such a path as missing, which a job cannot tell from a file that another process has removed. Whether
the limit applies depends on the registry, on the program and on the form of the path, so it is tried out.
"""

from __future__ import annotations

import os
import secrets

from ...system.disks import absolute_path, remove_if_present
from ...system.errors import ArgumentError

# MAX_PATH, less the final null.
MAX_PATH_CHARACTERS = 259
_MAX_NAME_CHARACTERS = 255


def check_path_length(argument: str, path: str, added_characters: int, *, folder: str | None = None) -> None:
    """Raise ArgumentError if this system refuses paths that are ``added_characters`` longer than ``path``.

    ``folder`` is where they will be created: by default, that of ``path``.
    """
    absolute = absolute_path(path)
    length = _length(absolute)
    max_length = MAX_PATH_CHARACTERS - added_characters
    if length > max_length and _refuses_long_paths(absolute_path(folder or os.path.dirname(absolute))):
        found = f"{path}, whose full path has {length} characters"
        expected = f"at most {max_length}, because the files of this call need {added_characters} more"
        remedy = (
            f"This system limits paths to {MAX_PATH_CHARACTERS} characters: use a shorter one, or enable long paths in"
            " Windows (LongPathsEnabled)."
        )
        sentence = (
            f"the full path of {path} has {length} characters, but may have at most {max_length}, because the files of"
            f" this call add {added_characters} more"
        )
        raise ArgumentError(argument, found, expected, remedy, sentence=sentence)


def _length(path: str) -> int:
    """The length of ``path`` as Windows counts it: in units of UTF-16."""
    return len(path.encode("utf-16-le", "surrogatepass")) // 2


def _refuses_long_paths(folder: str) -> bool:
    """Whether a file in ``folder`` cannot be created only because its path is too long."""
    name_length = min(MAX_PATH_CHARACTERS - _length(folder), _MAX_NAME_CHARACTERS)
    probe = os.path.join(folder, f".cqsa-{secrets.token_hex(4)}".ljust(name_length, "0"))
    try:
        with open(probe, "xb"):
            pass
    except OSError as error:  # the creation of the real file reports any other error
        return isinstance(error, FileNotFoundError) and os.path.isdir(folder)
    remove_if_present(probe)
    return False
