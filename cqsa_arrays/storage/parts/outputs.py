"""Recognize a file among the matches of a pattern that was computed from the other matches."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from ...system.errors import CqsaError
from .. import flat
from ..opening.inspection import Locking, opened
from ..zarr import store as zarr_store

FIRST_PART = "first_part"
"""The attribute of a conversion of parts: the path of the first one, relative to the folder of the copy."""


def is_made_from(path: str, files: Iterable[str], locking: Locking) -> bool:
    """Whether the file ``path`` is an output or a conversion of parts, one of which is among ``files``."""
    folder = os.path.dirname(os.path.realpath(path))
    with suppress(CqsaError, KeyError, ValueError, TypeError, AttributeError, IndexError, RecursionError):
        parts = {os.path.realpath(os.path.join(folder, part)) for part in _recorded_parts(_attributes(path, locking))}
        return bool(parts) and not parts.isdisjoint(map(os.path.realpath, files))
    return False


def _attributes(path: str, locking: Locking) -> Mapping[str, Any]:
    header = flat.flat_file(path)
    if header is not None:
        return header.attributes
    if zarr_store.is_store(path):
        return zarr_store.root_attributes(path)
    with opened(path, locking) as file:
        return {name: file.attrs[name] for name in (FIRST_PART, "inputs") if name in file.attrs}


def _recorded_parts(attributes: Mapping[str, Any]) -> list[str]:
    """Return the paths of the parts that these attributes name, relative to the folder of their file."""
    if FIRST_PART in attributes:
        return [str(attributes[FIRST_PART])]
    paths = []
    for record in json.loads(str(attributes["inputs"])).values():
        relative = record.get("relative", "")
        folder = os.path.dirname(relative) if record.get("virtual") else relative
        paths += [os.path.join(folder, row[0]) for row in record.get("parts", ())]
    return paths
