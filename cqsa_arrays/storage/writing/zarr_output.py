"""Zarr outputs: the result is computed into an .npy file, copied to a Zarr 3 group, and published by a rename.

The group is built in a *staging folder* on the disk of the output. Any number of processes may run ``write_store`` and
``publish_store`` on that folder, at once or after a crash; ``docs/design/durability.md`` says why.
"""

from __future__ import annotations

import errno
import json
import math
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np

from ...system.atomic_files import new_file
from ...system.disks import absolute_path, has_free_space, rename_folder, sync_directory
from ...system.errors import ArgumentError
from ...system.platforms import host
from ...system.wording import Choice, Phrase
from ..base.dtypes import BFLOAT16
from ..base.output_names import TABLES
from ..base.rawfile import CHECKSUM_BYTES, RawFile
from ..flat import FlatArray, FlatFile, npy
from ..integrity.content import Check, never_stop
from ..metadata.attached import link_attributes, root_attributes
from ..metadata.coordinate_variable import TEXT, UnfitCoordinateError, Variable, auxiliary_names, warn_of_omission
from ..metadata.creator import is_own_creator
from ..metadata.default_dimensions import completed_dimensions
from ..metadata.layout_attribute import layout_attributes
from ..zarr.store import COORDINATES, coordinate_names
from ..zarr.store import root_attributes as store_attributes
from ..zarr.version import require_zarr_3
from .creation import extension_of, no_room_error
from .zarr_coordinates import chunk_bytes, chunk_of

# Folders in the staging folder: the new store, and the one that it overwrites.
NEW_STORE = "store"
REPLACED_STORE = "replaced"
# The file in the staging folder that has, for each result, the attributes that name its coordinates and grid mapping.
LINKS = "links"
# The attribute of the .npy file that lists the dimension names of each array: an empty list if it has none.
DIMENSIONS = "dimensions"
# Dask can merge chunks, but cannot read part of one. Also, a job that reads the store needs memory for several chunks.
MAX_CHUNK_BYTES = 8 << 20
# The attribute of the store that lists its arrays.
ARRAYS = "cqsa_arrays"
METADATA = "zarr.json"
_GROUP_FILES = {METADATA, ".zgroup"}
_OUTPUT_FILES = {*_GROUP_FILES, "out", "lse", TABLES, ".zattrs", ".zmetadata", ".DS_Store"}
# Errors of renaming a folder to a name that is taken.
_NAME_TAKEN = (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR)


def is_zarr_name(path: str) -> bool:
    """Whether an output of this name is a Zarr store."""
    return extension_of(path) == ".zarr"


def check_writable(path: str, dtype: np.dtype) -> None:
    """Raise ArgumentError if ``path`` names a Zarr output that could not be opened once it is written."""
    if not is_zarr_name(path):
        return
    if dtype == BFLOAT16:
        remedy = Phrase.of("Pass ", Choice("dtype", "float32"), ", or write an HDF5 or safetensors file.")
        found = f"bfloat16 for {path}, which zarr and xarray cannot read"
        sentence = f"{path} cannot hold bfloat16, because zarr and xarray could not read it"
        raise ArgumentError("dtype", found, "float16, float32 or float64", remedy, sentence=sentence)
    if find_spec("zarr") is None:
        sentence = f"writing the Zarr store {path} needs the package zarr, which is not installed"
        found = f"{path}, a Zarr store"
        raise ArgumentError("out", found, "the package zarr", "Install it: pip install zarr.", sentence=sentence)
    require_zarr_3("out")


def refuse_inputs(path: str, inputs: Sequence[str]) -> None:
    """Raise ArgumentError if the store ``path`` holds one of ``inputs``."""
    store = Path(path).resolve()
    for input_path in inputs:
        places = (Path(input_path), *Path(absolute_path(input_path)).parents)
        if any(place.resolve().is_relative_to(store) for place in places):
            found = f"{path}, which holds an input"
            sentence = f"{path} holds an input, and inputs are never overwritten"
            raise ArgumentError("out", found, "another name", "Choose another name.", sentence=sentence)


def check_replaceable(path: str) -> None:
    """Raise ArgumentError if something is at ``path`` that a Zarr output must not replace, even to overwrite."""
    reason = _reason_to_keep(path)
    if reason is not None:
        remedy = "Remove it yourself, or choose another name."
        expected = "a new name, or an earlier output"
        sentence = f"{path} {reason}, so it is not replaced"
        raise ArgumentError("out", f"{path}, which {reason}", expected, remedy, sentence=sentence)


def _reason_to_keep(path: str) -> str | None:
    """Return why ``path`` must not be replaced; None if it is missing or empty, or holds only an earlier output.

    Any other array in a store could be an input: a lazy array does not tell which store it reads.
    """
    try:
        names = set(os.listdir(path))
    except FileNotFoundError:
        return None
    except OSError as error:
        return f"cannot be read as a Zarr store ({error.strerror})"
    if names and not names & _GROUP_FILES:
        return "is not a Zarr group"
    others = names - _OUTPUT_FILES - _listed_arrays(path) - coordinate_names(path)
    if others:
        return f"holds more than an output (it also has {min(others)})"
    if "out" in names and "lse" not in names and not is_own_creator(store_attributes(path).get("creator")):
        return "already exists with a member named out, but is not an output"
    return None


def _listed_arrays(path: str) -> set[str]:
    """Return the names of the arrays that a job has written to the store."""
    try:
        return set(json.loads(Path(path, METADATA).read_bytes())["attributes"][ARRAYS].split())
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return set()


def require_space(part: str, size_bytes: int) -> None:
    """Raise StorageError unless the disk has room for the file ``part`` of ``size_bytes``, and for its copy."""
    if not has_free_space(os.path.dirname(part), 2 * size_bytes):
        raise no_room_error(part, 2 * size_bytes, OSError("a Zarr output takes twice its size until it is finished"))


def chunk_shape(shape: tuple[int, ...], itemsize: int) -> tuple[int, ...]:
    """Return chunks that keep the last axes whole, and split one axis evenly: Zarr stores the last chunk padded.

    >>> chunk_shape((8, 100_000, 64), 4), chunk_shape((8, 10_000, 64), 4)
    ((1, 25000, 64), (3, 10000, 64))
    """
    lengths = []
    for axis, length in enumerate(shape):
        max_length = max(1, MAX_CHUNK_BYTES // (math.prod(shape[axis + 1 :]) * itemsize))
        lengths.append(math.ceil(length / math.ceil(length / max_length)))
    return tuple(lengths)


def write_coordinates(part: str, staging: str, coordinates: Sequence[Variable]) -> None:
    """Write ``coordinates`` into the folder NEW_STORE of ``staging``, before ``write_store``. Raises OSError.

    One that cannot be read is left out, with a warning. Only one process may write to ``staging`` meanwhile.
    """
    header = npy.read(part)
    dimensions = _stored_dimensions(header)
    chunk_lengths = _chunk_lengths(header.arrays, dimensions)
    store = os.path.join(staging, NEW_STORE)
    written = []
    for variable in coordinates:
        folder = os.path.join(store, variable.name)
        if os.path.exists(folder):
            warn_of_omission(variable.name, "another one has the same name on this disk, which ignores case")
            continue
        with suppress(FileExistsError):
            os.mkdir(folder)
        try:
            _write_chunks(variable, chunk_of(variable, chunk_lengths), folder, staging)
        except UnfitCoordinateError as error:
            shutil.rmtree(folder)
            warn_of_omission(variable.name, error, variable.role)
            continue
        written.append(variable)

    links = link_attributes(written, dimensions)
    for variable in written:
        attributes = {name: np.asarray(value).tolist() for name, value in variable.attributes.items()}
        attributes |= links[variable.name]
        chunk = chunk_of(variable, chunk_lengths)
        metadata = _array_metadata(variable.shape, variable.dtype, chunk, variable.dimensions, attributes)
        _write_metadata(os.path.join(store, variable.name), metadata, staging)
    if coordinates:
        sync_directory(store)
        _write_json(os.path.join(staging, LINKS), {name: links[name] for name in dimensions}, staging)


def _links_of_results(
    staging: str, coordinates: Mapping[str, Sequence[str]], dimensions: Mapping[str, Sequence[str]]
) -> dict[str, dict[str, str]]:
    """Return the attributes that ``write_coordinates`` has left for the results, which have these ``dimensions``."""
    with suppress(FileNotFoundError):
        return json.loads(Path(staging, LINKS).read_bytes())
    # The job has no coordinates, or a release before 0.8.0 began it.
    links = {}
    for result, result_dimensions in dimensions.items():
        names = auxiliary_names(coordinates, result_dimensions)
        links[result] = {"coordinates": names} if names else {}
    return links


def _write_chunks(variable: Variable, chunk: list[int], folder: str, staging: str) -> None:
    for index, path in _chunk_files(folder, variable.shape, chunk):
        with _new_file(path, staging) as target:
            position = 0
            for piece in chunk_bytes(variable, chunk, index):
                target.write_from(np.frombuffer(piece, "u1"), position)
                position += len(piece)


def _chunk_files(folder: str, shape: Sequence[int], chunk: Sequence[int]) -> Iterator[tuple[tuple[int, ...], str]]:
    """Yield the index and the path of each chunk of the array in ``folder``."""
    counts = [math.ceil(length / step) for length, step in zip(shape, chunk, strict=True)]
    for index in product(*map(range, counts)):
        yield index, os.path.join(folder, ".".join(["c", *map(str, index)]))  # Zarr's key, such as "c.0.3"


def write_store(part: str, staging: str, check: Check = never_stop) -> None:
    """Copy the complete output ``part`` into the folder NEW_STORE of ``staging``, and sync it. Raises OSError.

    Chunks that exist are kept. ``check`` may raise to stop after a chunk. The folder must exist: if it were created
    here, a late process could leave an incomplete store in the place of one that was published.
    """
    header = npy.read(part)
    store = os.path.join(staging, NEW_STORE)
    attributes = dict(header.attributes)
    if header.arrays.keys() - _OUTPUT_FILES:  # list unusual arrays, so that a later job may overwrite them
        attributes[ARRAYS] = " ".join(header.arrays)
    del attributes[DIMENSIONS]  # the arrays of a store name their own
    dimensions = _stored_dimensions(header)
    chunk_lengths = _chunk_lengths(header.arrays, dimensions)
    # The metadata of each array, which the group repeats. Arrays that are not outputs are the coordinates.
    members = {name: _read_metadata(store, name) for name in sorted(_arrays_in(store) - {*header.arrays, TABLES})}
    coordinates = {name: metadata["dimension_names"] for name, metadata in members.items()}
    if coordinates:
        attributes[COORDINATES] = list(coordinates)
    links = _links_of_results(staging, coordinates, dimensions)
    attributes |= root_attributes(coordinates, links.values())
    with closing(RawFile(part, part)) as source:
        for name, array in header.arrays.items():
            folder = os.path.join(store, name)
            chunk = [chunk_lengths[dimension] for dimension in dimensions[name]]
            _copy_array(source, array, chunk, folder, staging, check)
            own_attributes = layout_attributes(array.layout, dimensions[name], array.shape, is_plain_hdf5=False)
            own_attributes |= links[name]
            members[name] = _array_metadata(array.shape, array.dtype, chunk, dimensions[name], own_attributes)
            _write_metadata(folder, members[name], staging)
        if header.tables:
            members |= _copy_tables(source, header.tables, staging, check)
    consolidated = {"kind": "inline", "must_understand": False, "metadata": members}  # xarray warns without them
    group = {"zarr_format": 3, "node_type": "group", "attributes": attributes, "consolidated_metadata": consolidated}
    _write_metadata(store, group, staging)


def _copy_array(source: RawFile, array: FlatArray, chunk: list[int], folder: str, staging: str, check: Check) -> None:
    """Copy the chunks that ``folder`` lacks."""
    with suppress(FileExistsError):
        os.mkdir(folder)
    for index, path in _chunk_files(folder, array.shape, chunk):
        if not os.path.exists(path):
            with _new_file(path, staging) as target:
                _copy_chunk(source, array, chunk, index, target)
            check()


def _copy_tables(source: RawFile, tables: Mapping[str, FlatArray], staging: str, check: Check) -> dict[str, Any]:
    """Copy ``tables`` to a group of the store, and return the metadata of that group and its arrays by name."""
    store = os.path.join(staging, NEW_STORE)
    with suppress(FileExistsError):
        os.mkdir(os.path.join(store, TABLES))
    members = {}
    for name, array in tables.items():
        folder = os.path.join(store, name)
        chunk = list(chunk_shape(array.shape, array.dtype.itemsize))
        _copy_array(source, array, chunk, folder, staging, check)
        members[name] = _array_metadata(array.shape, array.dtype, chunk, [os.path.basename(name)], {})
        _write_metadata(folder, members[name], staging)
    group = {"zarr_format": 3, "node_type": "group", "attributes": {}}
    _write_metadata(os.path.join(store, TABLES), group, staging)
    return {TABLES: group, **members}


def _arrays_in(store: str) -> set[str]:
    return {name for name in os.listdir(store) if os.path.isfile(os.path.join(store, name, METADATA))}


def _read_metadata(store: str, name: str) -> dict[str, Any]:
    return json.loads(Path(store, name, METADATA).read_bytes())


def _chunk_lengths(arrays: Mapping[str, FlatArray], dimensions: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Return the chunk length of each dimension. xarray expects it to be the same in all arrays."""
    lengths: dict[str, int] = {}
    for name, array in arrays.items():
        for dimension, length in zip(dimensions[name], chunk_shape(array.shape, array.dtype.itemsize), strict=True):
            lengths[dimension] = min(length, lengths.get(dimension, length))
    return lengths


def _stored_dimensions(header: FlatFile) -> dict[str, tuple[str, ...]]:
    """Return the dimension names of each array of the .npy file: those that it lists, or else default ones."""
    listed = json.loads(str(header.attributes[DIMENSIONS]))
    forms = [(str(array.layout), array.shape) for array in header.arrays.values()]
    return dict(zip(header.arrays, completed_dimensions(listed, forms), strict=True))


def _copy_chunk(source: RawFile, array: FlatArray, chunk: list[int], index: tuple[int, ...], target: RawFile) -> None:
    """Copy one chunk, in runs that are contiguous in both files. Zeros pad it beyond the end of the array."""
    buffer = np.zeros(CHECKSUM_BYTES, "u1")
    itemsize = array.dtype.itemsize
    target.write_from(buffer[:1], math.prod(chunk) * itemsize - 1)  # the last byte gives the file its full size
    corner = np.multiply(index, chunk)
    extent = np.minimum(chunk, array.shape - corner).tolist()  # the part of the chunk that is inside the array
    # A run spans the last axis on which the chunk is shorter than the array, and all later axes.
    split_axis = max((axis for axis, length in enumerate(chunk) if length < array.shape[axis]), default=0)
    run_bytes = math.prod(extent[split_axis:]) * itemsize
    run_counts = [length if axis < split_axis else 1 for axis, length in enumerate(extent)]
    for run_start in product(*map(range, run_counts)):
        read_at = array.offset + int(np.ravel_multi_index(tuple(corner + run_start), array.shape)) * itemsize
        write_at = int(np.ravel_multi_index(run_start, chunk)) * itemsize
        for done in range(0, run_bytes, len(buffer)):
            block = buffer[: run_bytes - done]
            source.read_into(block, read_at + done)
            target.write_from(block, write_at + done)


def _array_metadata(
    shape: Sequence[int], dtype: np.dtype, chunk: list[int], dimensions: Sequence[str], attributes: Mapping[str, object]
) -> dict[str, Any]:
    codec: dict[str, Any] = {"name": "bytes", "configuration": {"endian": "big" if dtype.str[0] == ">" else "little"}}
    if dtype == TEXT:
        codec = {"name": "vlen-utf8", "configuration": {}}
    return {
        "zarr_format": 3,
        "node_type": "array",
        "shape": shape,
        "data_type": "string" if dtype == TEXT else dtype.name,
        "chunk_grid": {"name": "regular", "configuration": {"chunk_shape": chunk}},
        "chunk_key_encoding": {"name": "default", "configuration": {"separator": "."}},
        # If a copy of the store loses a chunk, its elements must not look like valid zeros.
        "fill_value": {"i": -1, "u": 0, "b": False, "O": ""}.get(dtype.kind, "NaN"),
        "codecs": [codec],
        "dimension_names": dimensions,
        "attributes": attributes,
    }


def _write_metadata(folder: str, metadata: Mapping[str, object], staging: str) -> None:
    """Write the metadata, which must be the last file of ``folder``, and sync the folder."""
    _write_json(os.path.join(folder, METADATA), metadata, staging)


def _write_json(path: str, content: Mapping[str, object], staging: str) -> None:
    encoded = json.dumps(content, indent=2).encode()
    with _new_file(path, staging) as file:
        file.write_from(np.frombuffer(encoded, np.uint8), 0)
    sync_directory(os.path.dirname(path))


@contextmanager
def _new_file(path: str, staging: str) -> Iterator[RawFile]:
    """Yield a temporary file outside the store, then sync it and rename it to ``path``."""
    with (
        new_file(path, sync=True, stem=os.path.join(staging, "chunk")) as descriptor,
        closing(RawFile.of_descriptor(os.dup(descriptor), path)) as file,
    ):
        yield file


def publish_store(staging: str, out: str, *, overwrite: bool) -> bool:
    """Rename the complete store to ``out``; return False if that name is taken. An old store moves to ``staging``.

    Raises FileNotFoundError if the store is gone, as after another process has published it.
    """
    replaced = os.path.join(staging, REPLACED_STORE)
    if overwrite and _reason_to_keep(out) is None:
        with suppress(FileNotFoundError):
            _rename_unless_taken(out, replaced)
    # Make sure that ``replaced`` exists. A late process then cannot mistake the new store for an old one, and move it.
    with suppress(FileExistsError):
        os.close(host.open_file(replaced, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666))
    sync_directory(staging)
    store = os.path.join(staging, NEW_STORE)
    if os.path.isdir(replaced):
        host.inherit_permissions(store, replaced)
    elif _is_empty_folder(out):  # the rename replaces it
        host.inherit_permissions(store, out)
    return _rename_unless_taken(store, out)


def _is_empty_folder(path: str) -> bool:
    with suppress(OSError):
        return not os.listdir(path)
    return False


def _rename_unless_taken(folder: str, target: str) -> bool:
    try:
        rename_folder(folder, target)
    except OSError as error:
        if error.errno in _NAME_TAKEN:
            return False
        raise
    return True
