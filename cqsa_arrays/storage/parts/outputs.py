"""Recognize a file among the matches of a pattern that was computed from the other matches."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple

from ...system.errors import CqsaError
from .. import flat
from ..coordinates.variable import plain_value
from ..opening.inspection import Locking, opened
from ..opening.signatures import is_hdf5
from ..stored_array import Flaw, StoredArray
from ..zarr import store as zarr_store

logger = logging.getLogger("cqsa_arrays")

FIRST_PART = "first_part"
"""The attribute of a conversion of parts: the path of the first one, relative to the folder of the copy."""

COPY_OF = "copy_of"
"""The same for a conversion of one file."""

_ATTRIBUTES = (FIRST_PART, COPY_OF, "inputs")


class Origin(NamedTuple):
    """The real paths of the inputs of a result: the ``parts`` of some, and the single ``files`` of others."""

    parts: frozenset[str]
    files: frozenset[str]


def is_made_from(path: str, files: Iterable[str], locking: Locking) -> bool:
    """Whether the file ``path`` is an output or a conversion of parts, one of which is among ``files``."""
    origin = _origin_of(path, locking, _container)
    if origin is None:
        return False
    # A match may be a Zarr group, while the record names an array in it.
    return not {*origin.parts, *map(_enclosing_group, origin.parts)}.isdisjoint(map(_container, files))


def with_results_marked(
    parts: Sequence[StoredArray], are_matched: Sequence[bool], argument: str, locking: Locking
) -> list[StoredArray]:
    """Return ``parts``, with a flaw in each result of the others that a pattern has matched.

    A result of a single file, or of other results, may be the next step of a series, and only gets a warning.
    """
    container = cache(_container)  # many results may name the same parts
    places = [container(part.file_or_folder) for part in parts]
    origins = {
        place: _origin_of(place, locking, container) if is_matched else None
        for place, is_matched in zip(places, are_matched, strict=True)
    }
    present = set(places)
    marked = []
    doubts = []
    for part, place in zip(parts, places, strict=True):
        origin = origins.get(place)
        inputs = sorted((origin.parts | origin.files) & present - {place}) if origin else []
        shards = [path for path in inputs if origin and path in origin.parts and origins.get(path) is None]
        if shards:
            found = f"the part {part.place}, a result that was computed from other parts, such as {shards[0]}"
            remedy = "Move it, or use a pattern that does not match it. If it is a part, name it in a list."
            part = replace(part, flaw=Flaw(found, "a pattern that matches only the data", remedy))
        elif inputs:
            doubts.append((part.place, inputs[0]))
        marked.append(part)
    if doubts:
        logger.warning("%s: the part %s was computed from the part %s, and both are read", argument, *doubts[0])
    return marked


def _container(path: str) -> str:
    """Return the real path of a file, or of the folder of a Zarr array, or of the Zarr output that has it."""
    real = os.path.realpath(path)
    if os.path.isfile(real) and os.path.basename(real) not in ("zarr.json", ".zarray"):
        return real
    store = real if os.path.isdir(real) else os.path.dirname(real)
    is_in_output = "inputs" in zarr_store.root_attributes(os.path.dirname(store))
    if is_in_output:
        return os.path.dirname(store)
    return store if zarr_store.is_store(store) else real


def _enclosing_group(path: str) -> str:
    store = zarr_store.enclosing_store(path) if os.path.isdir(path) else None
    return store or path


def _origin_of(path: str, locking: Locking, container: Callable[[str], str]) -> Origin | None:
    """Return what the file or store ``path`` records about its inputs; None if it is no result of this package."""
    path = container(path)
    folder = os.path.dirname(path)
    with suppress(CqsaError, KeyError, ValueError, TypeError, AttributeError, IndexError, RecursionError):
        parts, files = _recorded_paths(_attributes(path, locking))
        real_parts = frozenset(container(os.path.join(folder, part)) for part in set(parts))
        return Origin(real_parts, frozenset(container(os.path.join(folder, file)) for file in files))
    return None


def _attributes(path: str, locking: Locking) -> Mapping[str, Any]:
    if is_hdf5(path):
        from ..h5.lookalikes import lacks_attributes

        if lacks_attributes(path, _ATTRIBUTES, locking):
            return {}
    header = flat.flat_file(path)
    if header is not None:
        return header.attributes
    if zarr_store.is_store(path):
        return zarr_store.root_attributes(path)
    with opened(path, locking) as file:
        return {name: plain_value(file.attrs[name]) for name in _ATTRIBUTES if name in file.attrs}


def _recorded_paths(attributes: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return the paths of the parts and of the files that these attributes name, relative to the folder of theirs."""
    if FIRST_PART in attributes:
        return [str(attributes[FIRST_PART])], []
    if COPY_OF in attributes:
        return [], [str(attributes[COPY_OF])]
    parts = []
    files = []
    for record in json.loads(str(attributes["inputs"])).values():
        relative = record.get("relative", "")
        folder = os.path.dirname(relative) if record.get("virtual") else relative
        parts += [os.path.join(folder, row[0]) for row in record.get("parts", ())]
        if relative and (record.get("virtual") or "parts" not in record):
            files.append(relative)
    return parts, files
