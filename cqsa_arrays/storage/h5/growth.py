"""Find what a growing virtual dataset has lost. HDF5 derives its shape from the sources that it finds."""

from __future__ import annotations

import glob
import re
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress

import h5py

from ..sources.stored_array import Flaw
from .file_path import path_of
from .links import H5PY_ERRORS, External, SourceSearch, datasets, storage_errors
from .slabs import open_for_reading
from .virtual import Mapping, StoredMapping, falls_short, numbered_series

# A message names at most this many sources.
MAX_NAMED = 3


def growth_flaw(
    dataset: h5py.Dataset, location: str, mappings: Sequence[Mapping], shapes: dict[External, tuple[int, ...]],
    search: SourceSearch,
) -> Flaw | None:  # fmt: skip
    """Return the flaw that a source of these ``shapes`` ends too early, or that a numbered one is missing."""
    for mapping in mappings:
        source = mapping.source
        if mapping.grows and source in shapes and falls_short(mapping, shapes[source], dataset.shape):
            found = f"{location}, whose source {source.file}:{source.name} of shape {shapes[source]} ends too early"
            remedy = "Wait until it is written, or map only the elements that all sources have."
            return Flaw(found, f"sources that fill its shape {dataset.shape}", remedy)
    with storage_errors(location):
        all_series = numbered_series(dataset, location)
    for series in all_series:
        unread = [(number, name) for number, name in _present(series, dataset, search) if number >= series.length]
        if unread:
            source = series.source(series.length)
            found = f"{location}, which ends at the missing source {source.file}:{source.name}"
            remedy = "Restore that source, or move the later ones away."
            return Flaw(found, f"all numbered sources up to {max(unread)[1]}", remedy)
    with storage_errors(location):
        return _shrinkage(dataset, location, mappings)


def _shrinkage(dataset: h5py.Dataset, location: str, mappings: Sequence[Mapping]) -> Flaw | None:
    """Return the flaw that ``dataset`` is smaller than when it was written."""
    if None not in dataset.maxshape:
        return None
    written = _written_shape(dataset)
    if all(now >= before for now, before in zip(dataset.shape, written, strict=True)):
        return None
    suspects = [series.source(series.length) for series in numbered_series(dataset, location)]
    suspects += [mapping.source for mapping in mappings if mapping.grows]
    names = [f"{source.file}:{source.name}" for source in suspects]
    shown = " or ".join(names if len(names) <= MAX_NAMED else [*names[:MAX_NAMED], "another"])
    found = f"{location} of shape {dataset.shape}, whose source {shown} is short or missing"
    remedy = "Restore that source. If the data are complete, pass a pattern of the sources, or map only those."
    return Flaw(found, f"the shape {written}, with which it was written", remedy)


def _written_shape(dataset: h5py.Dataset) -> tuple[int, ...]:
    """Return the shape with which ``dataset`` was written.

    HDF5 forgets it once anybody in this process has asked for the present shape. So the file is opened as a stream,
    which HDF5 takes for another file.
    """
    with suppress(*H5PY_ERRORS), open(path_of(dataset.file), "rb") as stream, h5py.File(stream, "r") as file:
        stored = file[dataset.name]
        shape: tuple[int, ...] = stored.id.get_create_plist().get_virtual_vspace(0).shape
        if len(shape) == dataset.ndim:
            return shape
    return tuple(dataset.shape)  # it has no mappings, or is not on a disk


def _present(series: StoredMapping, dataset: h5py.Dataset, search: SourceSearch) -> Iterator[tuple[int, str]]:
    """Yield the number and the name of each file, or else dataset, that has the form of the names of ``series``."""
    marked = series.source("\0")
    if "\0" in marked.file:
        for place in search.places(marked.file):
            yield from _numbered(glob.glob(glob.escape(place).replace("\0", "[0-9]*")), place)
        return
    path = search.find(marked)
    with nullcontext(dataset.file) if marked.file == "." else open_for_reading(path, None) as file:
        yield from _numbered([name for name, _ in datasets(file)], marked.name)


def _numbered(names: list[str], marked: str) -> Iterator[tuple[int, str]]:
    form = re.compile("(0|[1-9][0-9]*)".join(map(re.escape, marked.split("\0"))))
    for name in names:
        match = form.fullmatch(name)
        if match is not None and match.groups():
            yield int(match[1]), name
