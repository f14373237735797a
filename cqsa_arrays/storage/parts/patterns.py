"""Find the files that a pattern such as "run/part-*.h5" matches, in the order of the numbers in their names."""

from __future__ import annotations

import glob
import os
import re
from contextlib import suppress
from typing import NamedTuple

_WILDCARD = re.compile(r"[*?]|\[.+\]")
_NUMBER = re.compile(r"([0-9]+)")


class Matches(NamedTuple):
    """The ``files`` of a pattern. ``folder`` is its beginning, which has no wildcards."""

    folder: str
    files: list[str]


def is_pattern(path: str) -> bool:
    """Whether ``path`` has wildcards, and is not the name of a file.

    >>> is_pattern("part-*.h5"), is_pattern("part-1.h5")
    (True, False)
    """
    if _WILDCARD.search(path) is None or os.path.lexists(path):
        return False
    return _WILDCARD.search(path, len(fixed_folder(path))) is not None


def fixed_folder(pattern: str) -> str:
    """Return the first folders of ``pattern``, as far as they exist. Their names may contain brackets."""
    folder = os.path.dirname(pattern)
    while not os.path.isdir(folder) and folder != os.path.dirname(folder):
        folder = os.path.dirname(folder)
    return folder


def matches(pattern: str) -> Matches:
    """Return the files and folders that ``pattern`` matches, in ``natural_order``."""
    folder = fixed_folder(pattern)
    rest = pattern[len(folder) :].strip(os.sep + "/")
    names = set()
    with suppress(ValueError):  # no file can have such a name
        names = set(glob.glob(rest, root_dir=folder or None, recursive=True))
    return Matches(folder, [os.path.join(folder, name) for name in sorted(names, key=natural_order)])


def natural_order(path: str) -> tuple[list[list[str | int]], str]:
    """Return the key by which names sort folder by folder, with their digits as whole numbers.

    >>> sorted(["part-10", "part-9", "part-011"], key=natural_order)
    ['part-9', 'part-10', 'part-011']
    """
    names = [_NUMBER.split(name) for name in path.replace(os.sep, "/").split("/")]
    return [[int(text) if index % 2 else text for index, text in enumerate(pieces)] for pieces in names], path
