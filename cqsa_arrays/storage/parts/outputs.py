"""Recognize a file among the matches of a pattern that was computed from the other matches."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple

from ...system.errors import CqsaError
from ...system.wording import Advice, Phrase
from .. import flat, h5
from ..base.signatures import is_hdf5
from ..lookup.inspection import Locking, opened
from ..metadata.coordinate_variable import plain_value
from ..sources.stored_array import Flaw, StoredArray
from ..zarr import store as zarr_store
from ..zarr.store import ZARR_METADATA

AS_LIST = Advice("pass a list of the files to cqsa.open", "pass --as-matched")
"""The way past the refusal of a pattern."""

UNWANTED_MATCH_ADVICE = Phrase.of("Move it, or use a pattern that does not match it. If it is a part, ", AS_LIST, ".")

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


def is_result(path: str, locking: Locking) -> bool:
    """Whether the file or store ``path`` is an output or a conversion."""
    return _origin_of(path, locking, _container) is not None


def with_results_marked(parts: Sequence[StoredArray], patterns: Sequence[str], locking: Locking) -> list[StoredArray]:
    """Return ``parts``, with a flaw in each result of the others that one of their ``patterns`` has matched.

    If a pattern matches only results, one of a single other file may be the next step of a series, and is a part.
    """
    container = cache(_container)  # many results may name the same parts
    places = [container(part.file_or_folder) for part in parts]
    pattern_of = {place: pattern for place, pattern in zip(places, patterns, strict=True) if pattern}
    origins = {place: _origin_of(place, locking, container) for place in pattern_of}
    patterns_with_data = {pattern for place, pattern in pattern_of.items() if origins[place] is None}
    present = set(places)
    marked = []
    for part, place, pattern in zip(parts, places, patterns, strict=True):
        origin = origins[place] if pattern else None
        if origin is not None:
            inputs = origin.parts & present
            if pattern in patterns_with_data:
                inputs |= {path for path in origin.files if pattern_of.get(path) == pattern}
            if inputs - {place}:
                part = replace(part, flaw=_result_flaw(part, min(inputs - {place})))
        marked.append(part)
    return marked


def _result_flaw(part: StoredArray, source: str) -> Flaw:
    found = f"the part {part.place}, a result that was computed from other parts, such as {source}"
    return Flaw(found, "a pattern that matches only the data", UNWANTED_MATCH_ADVICE)


def _container(path: str) -> str:
    """Return the real path of a file, or of the folder of a Zarr array, or of the Zarr output that has it."""
    real = os.path.realpath(path)
    if os.path.isfile(real) and os.path.basename(real) not in ZARR_METADATA:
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
    if is_hdf5(path) and h5.lookalikes.lacks_attributes(path, _ATTRIBUTES, locking):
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
