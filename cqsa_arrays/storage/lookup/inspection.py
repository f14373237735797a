"""Find an array in a file of any format, through links and virtual datasets, and describe it. No data is read."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from ...system.disks import absolute_path
from ...system.errors import ArgumentError, StorageError, as_storage_error
from .. import flat, h5
from ..base.dtypes import BFLOAT16
from ..base.kept_files import remembered, stop_keeping_files
from ..base.layout import MAX_FILE_RANK, Layout, file_rank_error
from ..base.placement import Placement, Virtual
from ..base.signatures import is_hdf5
from ..metadata.dataset_storage import has_variable_length
from ..metadata.placeholders import is_bare_dimension, is_placeholder
from ..sources.stored_array import VIRTUAL, Flaw, StoredArray
from ..zarr import store as zarr_store
from .joining import common_units, unreadable_part

if TYPE_CHECKING:
    import h5py

Locking = bool | str | None
"""h5py's ``locking``: True, False, "best-effort", or None for HDF5's default. Locks hang on some network disks."""

SPELLINGS = (("Q", "K", "V"), ("query", "key", "value"), ("queries", "keys", "values"))
"""Other names of q, k and v. They count only as a whole set, in a file that has none of q, k and v."""


def inspect_array(
    path: str,
    name: str,
    *,
    layout: str | Layout | None = None,
    locking: Locking = None,
    argument: str = "array",
    follow_links: bool = False,
    undecoded: bool = False,
    is_part: bool = False,
    visited: Sequence[str] = (),
    prefix: str = "",
    finds_sources: bool = True,
) -> StoredArray:
    """Return the properties of the array ``name`` of the file ``path``. Raises ArgumentError or StorageError.

    ``undecoded`` ignores scales, offsets and fill values. A part may be empty. ``visited`` are the files that have led
    to ``path``, and ``prefix`` is their further folder of sources. A virtual dataset can be read only if it
    ``finds_sources``, which takes long.
    """
    earlier = len(visited)
    visited = list(visited)
    shard = flat.shard_of(path, name, argument)
    if shard != path:
        visited.append(absolute_path(path))
        path = shard
    stored = None
    if not is_hdf5(path):  # try the flat formats (.npy, safetensors, ...), then Zarr. Each returns None for others
        stored = flat.stored(path, name, argument, layout, may_be_empty=is_part)
        stored = stored or zarr_store.stored(path, name, argument, layout, undecoded)
    while stored is None:  # HDF5: each iteration opens one file
        with opened(path, locking) as file:
            target = h5.links.find(file, name, argument)
            if isinstance(target, h5.links.External):
                visited.append(absolute_path(path))
                path = h5.links.follow(target, path, visited, anywhere=follow_links)
                name = target.name
            else:
                describe = partial(h5.stored.inspect, target, argument, layout, undecoded)
                if file.mode != "r":  # this process writes it, and HDF5 may hold elements that are not in the file yet
                    file.flush()
                    stored = describe()
                else:
                    stored = remembered(path, repr((name, argument, layout, undecoded)), describe)
                if finds_sources:
                    stored = with_sources(
                        stored, target, argument, locking, follow_links=follow_links, visited=visited, prefix=prefix
                    )
    if is_part and len(stored.shape) > MAX_FILE_RANK:
        raise file_rank_error(len(stored.shape), argument)
    return replace(stored, linked_from=tuple(visited[earlier:])) if visited[earlier:] else stored


class PartInspector:
    """Inspects the parts of one array, which are mostly HDF5 datasets of one form; see ``h5.lookalikes``."""

    def __init__(self, inspect: Callable[[str, str], StoredArray], locking: Locking) -> None:
        self._inspect = inspect
        self._locking = locking
        self._models: dict[Hashable, StoredArray] = {}

    def __call__(self, path: str, name: str) -> StoredArray:
        """Return what ``inspect`` does for the array ``name`` of the file ``path``."""
        if not is_hdf5(path):
            return self._inspect(path, name)
        check_locking(self._locking)
        seen = h5.lookalikes.outline(path, name, self._locking)
        if seen is None:
            return self._inspect(path, name)
        model = self._models.get(seen.form)
        stored = model and seen.described_like(model, path)
        if stored is None:
            stored = self._inspect(path, name)
            # Whether a packing follows the CF conventions depends on more than the form of the dataset.
            is_packed = stored.encoding is not None and stored.encoding.is_packed
            if stored.offset == seen.offset and stored.unreadable is None and not is_packed:
                self._models[seen.form] = stored
        return stored


def with_sources(
    stored: StoredArray,
    dataset: h5py.Dataset,
    argument: str,
    locking: Locking = None,
    *,
    follow_links: bool = False,
    visited: Sequence[str] = (),
    prefix: str = "",
) -> StoredArray:
    """Return ``stored``, which describes ``dataset``, with its sources as parts if it is virtual.

    Raises StorageError, naming the source, if one is missing, may not be followed, or lacks the mapped elements.
    """
    if stored.kind != VIRTUAL:
        return stored
    with h5.links.storage_errors(stored.place):
        all_mappings = list(h5.virtual.mappings(dataset, stored.place))
        fill = h5.virtual.fill_of(dataset, stored.dtype)
        search = h5.links.SourceSearch(
            (*visited, stored.path), follow_links, prefix or h5.links.virtual_prefix(dataset)
        )
    inspect_source = partial(
        inspect_array, locking=locking, argument=argument, follow_links=follow_links, is_part=True,
        visited=search.visited, prefix=search.prefix,
    )  # fmt: skip
    inspect_part = PartInspector(inspect_source, locking)
    numbers: dict[h5.links.External, int] = {}
    parts: list[StoredArray] = []
    placed: list[Placement] = []
    for mapping in all_mappings:
        source = mapping.source
        if source not in numbers:
            path = search.find(source)
            numbers[source] = len(parts)
            with naming_file(path, "source"):
                part = inspect_part(path, source.name).as_written()  # mappings follow HDF5's rules
            parts.append(replace(part, reversed_by="") if part.reversed_by else part)  # the mapping orders its axes
        placed += h5.virtual.placements(mapping, numbers[source], parts[numbers[source]].shape, stored.place)
    shapes = {source: parts[number].shape for source, number in numbers.items()}
    flaw = h5.growth.growth_flaw(dataset, stored.place, all_mappings, shapes, search)
    stored = replace(stored, flaw=flaw or _bits_flaw(stored, dataset, parts, locking))
    if _sources_are_decoded(stored, parts, argument):
        fill = _decoded_fill(stored, fill)
        stored = replace(stored, dtype=stored.value_dtype, encoding=None)
    units = common_units([stored, *parts], argument)
    return replace(
        stored, parts=tuple(parts), virtual=Virtual(tuple(placed), fill), units=stored.units or units,
        unreadable=unreadable_part(parts),
    )  # fmt: skip


@contextmanager
def naming_file(path: str, role: str) -> Iterator[None]:
    """Add to an ArgumentError in this block that it concerns ``path``, which is a "part" or a "source"."""
    try:
        yield
    except ArgumentError as error:
        if path in error.found:  # do not name it twice
            raise
        raise error.located_in(f"the {role} {path}") from error


def _bits_flaw(
    stored: StoredArray, dataset: h5py.Dataset, sources: Sequence[StoredArray], locking: Locking
) -> Flaw | None:
    """Return the flaw that an attribute marks integers as bfloat16 either in a virtual dataset or in a source."""
    for source in sources:
        if (source.dtype == BFLOAT16) == (stored.dtype == BFLOAT16):
            continue
        if stored.dtype == BFLOAT16:
            has_bits = dataset.dtype.kind != "f"
        else:
            with opened_dataset(source.path, locking, source.name) as source_dataset:
                has_bits = source_dataset.dtype.kind != "f"
        if has_bits:  # HDF5 converts only its own floats by their values
            found = (
                f"{stored.place} of type {stored.dtype.name}, whose source {source.place} has type {source.dtype.name}"
            )
            return Flaw(found, "the bits of bfloat16 in both", "Give both the same type and the same attribute dtype.")
    return None


def _sources_are_decoded(stored: StoredArray, sources: Sequence[StoredArray], argument: str) -> bool:
    """Whether the sources of a virtual dataset repeat its encoding, which must then be applied only to them.

    Raises ArgumentError if they have another one. HDF5 would ignore it, and mix numbers of different meanings.
    """
    own = stored.identity.get("encoding")
    if not any("encoding" in file.identity for source in sources for file in source.files):
        return False
    for source in sources:
        if (source.identity.get("encoding"), source.dtype) != (own, stored.dtype) or own is None:
            found = f"{stored.place}, whose source {source.place} has another encoding ({source.encoding or 'none'})"
            expected = f"that of the virtual dataset ({stored.encoding or 'none'})"
            remedy = "Pass a pattern or a list of the sources: each is then decoded by its own attributes."
            sentence = (
                f"{stored.place} has another encoding ({stored.encoding or 'none'}) than its source {source.place}"
                f" ({source.encoding or 'none'})"
            )
            raise ArgumentError(argument, found, expected, remedy, sentence=sentence)
    return True


def _decoded_fill(stored: StoredArray, fill: bytes) -> bytes:
    """Return the value that stands where a virtual dataset has no source."""
    assert stored.encoding is not None
    return replace(stored.encoding, limits=()).decoded(np.frombuffer(fill, stored.dtype), stored.label).tobytes()


def require_sources(dataset: h5py.Dataset, argument: str) -> None:
    """Raise as ``flaw_of_sources`` does, and ArgumentError for a flaw."""
    flaw = flaw_of_sources(dataset)
    if flaw is not None:
        raise ArgumentError(argument, *flaw)


def flaw_of_sources(dataset: h5py.Dataset, visited: Sequence[str] = (), prefix: str = "") -> Flaw | None:
    """Check a ``dataset`` that h5py is to read itself. Return the flaw of one that is virtual and grows, if it has one.

    Raises StorageError if HDF5 would fill in for a missing source.
    """
    if has_variable_length(dataset.id) or not dataset.is_virtual:  # strings are refused for their type
        return None
    stop_keeping_files()  # HDF5 opens the sources in the mode of ``dataset``, and fails if they are open in another
    path = h5.file_path.path_of(dataset.file)
    with h5.links.storage_errors(path):
        all_mappings = list(h5.virtual.mappings(dataset, path))
        search = h5.links.SourceSearch(
            (*visited, path), anywhere=True, prefix=prefix or h5.links.virtual_prefix(dataset)
        )
    shapes: dict[h5.links.External, tuple[int, ...]] = {}
    flaw = None
    for source in dict.fromkeys(mapping.source for mapping in all_mappings):
        source_path = search.find(source)
        with nullcontext(dataset.file) if source_path == path else opened(source_path, None) as file:
            target = h5.links.find(file, source.name, "source")
            if isinstance(target, h5.links.External):
                h5.links.follow(target, source_path, search.visited, anywhere=True)
            else:
                shapes[source] = target.shape or ()
                flaw = flaw_of_sources(target, search.visited, search.prefix) or flaw
    for mapping in all_mappings:
        if mapping.source in shapes:
            h5.virtual.placements(mapping, 0, shapes[mapping.source], path)  # raises if the source is too short
    return flaw or h5.growth.growth_flaw(dataset, path, all_mappings, shapes, search)


def has_array(path: str, name: str, locking: Locking) -> bool:
    """Whether the file ``path`` has something of this name."""
    names = array_names(path)
    if names is not None:
        return name.strip("/") in names
    if not is_hdf5(path) and flat.raw.described(name.removesuffix(".T")) is not None:
        return False
    with opened(path, locking) as file:
        return h5.links.has_link(file, name)


def leads_to_array(path: str, name: str, locking: Locking, *, follow_links: bool) -> bool:
    """Whether ``name`` is an array of any type in the file ``path``, or a link to one. Raises StorageError."""
    if zarr_store.is_group(path):  # its arrays may be symbolic links, which are not listed
        return zarr_store.metadata_file(path, name) is not None
    names = array_names(path)
    if names is not None:
        return name.removeprefix("/") in names
    visited: list[str] = []
    while True:  # HDF5: each iteration opens one file
        with opened(path, locking) as file:
            try:
                target = h5.links.find(file, name, "array")
            except ArgumentError:
                return False
            if not isinstance(target, h5.links.External):
                return not is_bare_dimension(target)
        visited.append(absolute_path(path))
        path = h5.links.follow(target, path, visited, anywhere=follow_links)
        name = target.name


def array_names(path: str) -> list[str] | None:
    """Return the names of all arrays of a file; None if it may be an HDF5 file."""
    shards = flat.read_index(path)
    if shards is not None:
        return list(shards)
    header = flat.flat_file(path)
    if header is not None:
        return list(header.arrays)
    return zarr_store.names(path)


def hdf5_names(path: str, locking: Locking) -> list[str]:
    """Return the paths of the datasets of an HDF5 file, without the dimensions of netCDF that have no elements."""
    with opened(path, locking) as file:
        names = []
        with h5.links.storage_errors(path):
            for name, dataset in h5.links.datasets(file):
                if isinstance(dataset, StorageError):
                    continue
                if isinstance(dataset, h5.links.External) or not is_placeholder(dataset):
                    names.append(name)
        return names


def input_names(path: str, locking: Locking) -> dict[str, str]:
    """Map each of "q", "k" and "v" that a file has in its root to its name there. See ``SPELLINGS``."""
    candidates = set("qkv").union(*SPELLINGS)
    if zarr_store.is_group(path):  # its arrays may be symbolic links, which are not listed
        names = [name for name in candidates if zarr_store.metadata_file(path, name) is not None]
        names = list(set(names) - zarr_store.coordinate_names(path))
    elif (listed := array_names(path)) is not None:
        names = listed
    else:
        with opened(path, locking) as file:
            root = file["/"]
            names = [name for name in candidates if root.id.links.exists(name.encode())]
            names = [name for name in names if not _is_dimension_without_numbers(root, name)]
    usual = {name: name for name in "qkv" if name in names}
    complete = [spelling for spelling in SPELLINGS if set(spelling) <= set(names)]
    if not usual and len(complete) == 1:
        return dict(zip("qkv", complete[0], strict=True))
    return usual


def _is_dimension_without_numbers(root: h5py.Group, name: str) -> bool:
    """Whether ``name`` is a dimension of netCDF that has no labels or has texts, such as the levels "k" of a model."""
    import h5py

    with suppress(*h5.links.H5PY_ERRORS):  # opening the array reports the damage
        if isinstance(root.get(name, getlink=True), h5py.HardLink):
            node = root[name]
            is_scale = isinstance(node, h5py.Dataset) and node.is_scale
            return is_scale and (node.dtype.kind in "OS" or is_bare_dimension(node))
    return False


def check_locking(locking: object) -> None:
    """Raise ArgumentError if h5py does not accept ``locking``."""
    if not (locking is None or isinstance(locking, bool) or locking == "best-effort"):
        remedy = "Pass False for files on disks without locks."
        raise ArgumentError("locking", repr(locking), "True, False, 'best-effort' or None", remedy)


@contextmanager
def opened(path: str, locking: Locking) -> Iterator[h5py.File]:
    """Open the file at ``path`` for reading in h5py. Errors of h5py are raised as StorageError."""
    check_locking(locking)
    with as_storage_error(path, "Check the path.", (OSError, ValueError)):  # a null character or a lone surrogate
        mode = os.stat(path).st_mode
    if not stat.S_ISREG(mode):
        what = "a directory" if stat.S_ISDIR(mode) else "not a regular file"
        raise StorageError(f"{path} is {what}. Name a file that holds arrays.")
    with (
        as_storage_error(f"{path} is damaged", kinds=(OSError, RuntimeError)),
        h5.slabs.open_for_reading(path, locking) as file,
    ):
        yield file


@contextmanager
def opened_dataset(path: str, locking: Locking, name: str) -> Iterator[h5py.Dataset]:
    """Like ``opened``, for the dataset ``name`` of that file."""
    with opened(path, locking) as file:
        yield file[h5.links.encoded(name)]
