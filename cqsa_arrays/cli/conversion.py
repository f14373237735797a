"""Copy arrays into the form that attention reads fastest: contiguous, the tokens of each head together.

Memory is bounded. An interrupted copy resumes from its last commit. A mark in the unfinished file identifies the
content that is copied, and a record beside that file counts the blocks that are on the disk.
"""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from itertools import product
from typing import Literal, NamedTuple

import numpy as np

from ..calls.grids import check_file_rank
from ..durable.provenance.inputs import describe_input, part_files
from ..durable.records.record_file import read_record, write_record
from ..scoring.ranges import Range
from ..storage import (
    PART_SUFFIX,
    SUPPORTED,
    DiskArray,
    Layout,
    Output,
    OutputFile,
    TokenSource,
    check_target,
    common_dtype,
    target_of,
    unconverted,
)
from ..storage.arguments.meanings import refuse_missing_entries
from ..storage.base.layout import NO_LAYOUT
from ..storage.grids.geometry import PatchGeometry
from ..storage.grids.patches import Patches
from ..storage.grids.source import geometry_of
from ..storage.lookup.inspection import input_names
from ..storage.metadata.default_dimensions import completed_dimensions
from ..storage.metadata.quantities import unit_attributes
from ..storage.metadata.unit_names import CALENDAR
from ..storage.parts.outputs import COPY_OF, FIRST_PART
from ..storage.reading.chunked_tokens import copied_cell
from ..storage.sources.converted import converted
from ..storage.sources.flags import refuse_lost_sign
from ..storage.sources.stored_array import JOINED, GridAxes
from ..storage.writing import zarr_output
from ..storage.writing.cache_space import leave_disk_space
from ..storage.writing.creation import is_netcdf_name
from ..storage.writing.leftovers import check_copy_record
from ..storage.writing.partfile import names_other_format, note_image_name
from ..system.disks import absolute_path, remove_if_present, sync_directory
from ..system.errors import ArgumentError, StorageError
from ..system.maps import allocate
from ..system.platforms import host

logger = logging.getLogger("cqsa_arrays")

BLOCK_BYTES = 8 << 20
COMMIT_S = 2.0
# Layouts whose token axis comes before the heads, and the form in which the tokens of a head are together.
_BY_HEAD = {"bnhd": "bhnd", "nhd": "hnd"}

Progress = Callable[[int, int], None]
"""Called with the number of bytes copied so far and the total."""


class _Blocks(NamedTuple):
    """The batch entries that are copied at once, by the name of each array, and the ``mark`` of such a copy."""

    entries: dict[str, int]
    mark: str


def check_copyable(arrays: Mapping[str, DiskArray], *, keeps_type: bool) -> None:
    """Raise ArgumentError if a copy would lose the meaning of ``arrays``, which are given by name."""
    for name, array in arrays.items():
        array.check_axes(name)
        refuse_missing_entries(array, name)
        refuse_lost_sign({file.unapplied_type for file in array.stored.files}, name)
        if not keeps_type and any(file.holds_flags for file in array.stored.files):
            raise kept_type_error(name, "flags")


def check_later_parts(arrays: Mapping[str, DiskArray]) -> None:
    """Raise ArgumentError if a later part has one of q, k and v that the first part lacks, as ``arrays`` do."""
    array = next(iter(arrays.values()))
    if len(arrays) == len("qkv") or array.stored.kind != JOINED:
        return
    for part in array.stored.parts:
        path = os.path.dirname(part.file_or_folder) if part.kind == "zarr" else part.path
        others = sorted(input_names(path, array.locking).keys() - arrays.keys())
        if others:
            sentence = f"{path} has /{others[0]}, but the first part lacks it"
            options = " ".join(f"--{name} 'PATTERN:/{name}'" for name in arrays)
            remedy = f"To copy only the arrays that all parts have, name them: {options}."
            raise ArgumentError("source", "parts with other arrays", "the same in each", remedy, sentence=sentence)


def unit_to_copy(array: DiskArray) -> str | None:
    """Return the unit of ``array`` with its calendar, which ``units`` leaves out if it is a usual one."""
    unit = array.stored.units
    calendar = array.stored.files[0].calendar
    if unit is None or not calendar or CALENDAR in unit:
        return unit
    return f"{unit}{CALENDAR}{calendar}"


def source_to_copy(array: DiskArray) -> TokenSource:
    """Open ``array`` as a source of tokens. If it is a grid without a layout, each cell is a token.

    Integers that an attribute marks as booleans become booleans, because the copy lacks that attribute.
    """
    source = array.source() if array.layout != NO_LAYOUT else _cells_to_copy(array)
    holds_booleans = all(file.unapplied_type in ("booleans", "logical") for file in array.stored.files)
    return converted(source, np.dtype(bool), "source") if holds_booleans else source


def _cells_to_copy(array: DiskArray) -> TokenSource:
    if 0 in array.shape:
        sentence = f"the array is empty (shape {array.shape})"
        raise ArgumentError("source", f"shape {array.shape}", "a grid without an empty axis", sentence=sentence)
    return Patches(array, PatchGeometry.of_cells(array.shape, array.ndim)).source()


def convert(
    sources: Mapping[str, TokenSource],
    out: str,
    *,
    inputs: Sequence[str] = (),
    dtype: np.dtype | Literal["same"] | None = None,
    units: Mapping[str, str | None] | None = None,
    overwrite: bool = False,
    progress: Progress = lambda done, total: None,
) -> None:
    """Copy ``sources`` to the new file ``out`` under their names, converted to ``dtype`` if one is given.

    Integers become floats, unless ``dtype`` is "same". ``inputs`` are the paths of their files. An HDF5 file also gets
    their ``units``. The new file gets its name when it is complete. Raises ArgumentError for a path that cannot be the
    output of these arrays, and StorageError if an input cannot be read or the disk is full.
    """
    out = checked_copy_path(out, inputs, overwrite=overwrite)
    if out.lower().endswith(".npy") and len(sources) > 1:
        remedy = "Name an HDF5 or safetensors file, or convert one array at a time."
        found = f"{out} for {len(sources)} arrays"
        sentence = f"{out} can hold only one array, but there are {len(sources)}"
        raise ArgumentError("out", found, "a file that can hold them", remedy, sentence=sentence)
    for name, source in sources.items():
        if 0 in source.shape and not names_other_format(out):  # HDF5 gives an empty dataset no offset
            found = f"an array of shape {tuple(source.layout.order(source.shape))}"
            expected = "at least one element in an HDF5 copy"
            sentence = f"{found} is empty, so it cannot be copied to an HDF5 file"
            raise ArgumentError(name, found, expected, "Name a .npy or safetensors file.", sentence=sentence)
    dtypes = _copy_dtypes(sources, dtype)
    outputs = [_output_for(name, source, dtypes[name], (units or {}).get(name)) for name, source in sources.items()]
    for output in outputs:
        check_file_rank(output, out)
    if is_netcdf_name(out):
        outputs = _with_dimensions(outputs)
    total_bytes = sum(output.size_bytes for output in outputs)
    _use_folder_of(out, sources.values(), total_bytes)
    record = out + PART_SUFFIX + ".done"
    check_copy_record(record)
    entries, mark = _choose_blocks(sources, outputs, record)  # a resumed copy must have the same mark
    file, done_blocks = _open_or_create(out, outputs, mark, record, _origin(sources, out), overwrite=overwrite)
    copied_bytes = 0
    committed_at = time.monotonic()
    try:
        blocks = (
            (output, block) for output in outputs for block in _blocks(sources[output.name], entries[output.name])
        )
        for index, (output, block) in enumerate(blocks):
            source = sources[output.name]
            shape = (*map(len, block), source.shape[3])
            if index >= done_blocks:  # earlier blocks were copied by an interrupted run
                elements = allocate(shape, _block_dtype(source))
                source.read(*block, elements)
                if dtype is None:
                    _refuse_rounded_integers(elements, output.name)
                file.write(output.name, *block, elements)
                del elements  # free it before the next block is allocated
            copied_bytes += math.prod(shape) * output.dtype.itemsize
            progress(copied_bytes, total_bytes)
            if time.monotonic() > committed_at + COMMIT_S:
                file.sync()
                # The count must not go back while this run passes over the blocks of an earlier one.
                write_record(record, {"mark": mark, "done": max(done_blocks, index + 1)})
                committed_at = time.monotonic()
        file.finish()
    except ArgumentError:  # no later run could finish it
        file.abandon()
        remove_if_present(record)
        raise
    finally:
        file.keep()  # close it; an unfinished file stays for the next run
    remove_if_present(record)


def checked_copy_path(out: str, inputs: Sequence[str], *, overwrite: bool) -> str:
    """Return the file that a copy named ``out`` creates. Raises ArgumentError if it may not."""
    out = target_of(out)
    if zarr_output.is_zarr_name(out):
        found = f"{out}, which has the extension of Zarr files"
        sentence = f"{out} has the extension of a Zarr store, but a copy must be a file with contiguous arrays"
        remedy = "Name an HDF5, .npy or safetensors file."
        raise ArgumentError("out", found, "a format with contiguous arrays", remedy, sentence=sentence)
    check_target(out, inputs, overwrite=overwrite)
    note_image_name(out)
    return out


def _copy_dtypes(sources: Mapping[str, TokenSource], dtype: np.dtype | Literal["same"] | None) -> dict[str, np.dtype]:
    """Return the type of each copy. Raises ArgumentError for booleans, unless they keep their type."""
    if isinstance(dtype, str):
        return {name: _block_dtype(source).newbyteorder("=") for name, source in sources.items()}
    for name, source in sources.items():
        if source.dtype == np.bool_:
            raise kept_type_error(name, "booleans")
    # Integers are converted to the floating-point type that attention would use for them.
    common = common_dtype([source.dtype for source in sources.values()])
    if dtype is not None:
        return dict.fromkeys(sources, dtype)
    for name, source in sources.items():
        if _block_dtype(source).kind in "iu":
            text = "the %s values of %s are copied as %s. For a grid, --dtype same keeps them as they are"
            logger.info(text, source.dtype.name, name, common.name)
    return {name: SUPPORTED.get(source.dtype.name, common) for name, source in sources.items()}


def kept_type_error(name: str, elements: str) -> ArgumentError:
    """Return the error for an array whose ``elements`` would be no mask as floats."""
    sentence = f"{name} holds {elements}, which are not converted to floats"
    remedy = "To copy them as they are, pass --dtype same."
    return ArgumentError("source", f"{elements} in {name}", "numbers", remedy, sentence=sentence)


def _refuse_rounded_integers(elements: np.ndarray, name: str) -> None:
    """Raise ArgumentError if ``elements`` are integers that float64 cannot hold, such as times in nanoseconds."""
    if elements.dtype.kind not in "iu" or elements.itemsize < 8:
        return
    with np.errstate(invalid="ignore"):  # the largest integers are rounded to beyond their type
        if (elements.astype(np.float64).astype(elements.dtype) != elements).any():
            raise kept_type_error(name, "integers with more digits than float64 has")


def _block_dtype(source: TokenSource) -> np.dtype:
    """Return the type in which ``source`` is read: its own, unless it has integers that may be missing."""
    needs_nan = source.has_fill_values and source.dtype.kind in "iu"
    return np.promote_types(source.dtype, np.float32) if needs_nan else source.dtype


def _output_for(name: str, source: TokenSource, dtype: np.dtype, unit: str | None) -> Output:
    layout = Layout(_BY_HEAD.get(source.layout.name, source.layout.name))
    attributes = {} if unit is None else unit_attributes(unit)
    geometry = geometry_of(source)
    grid = None if geometry is None else GridAxes(geometry.grid, ())
    return Output(name, source.shape, dtype, layout, attributes=attributes, grid=grid)


def _with_dimensions(outputs: list[Output]) -> list[Output]:
    """Give the axes default names, which netCDF needs, unless one of these is the name of an array."""
    forms = [(output.layout.name, output.physical_shape) for output in outputs]
    of_grids = [[f"dim_{axis}" for axis in range(len(output.grid.cells))] if output.grid else [] for output in outputs]
    dimensions = completed_dimensions(of_grids, forms)
    if any(output.name in names for output in outputs for names in dimensions):
        return outputs
    return [replace(output, dimensions=names) for output, names in zip(outputs, dimensions, strict=True)]


def _use_folder_of(out: str, sources: Collection[TokenSource], size_bytes: int) -> None:
    """Put temporary files beside ``out``, as far as that leaves room for a copy of ``size_bytes``."""
    folder = os.path.dirname(absolute_path(out))
    for source in sources:
        unconverted(source).use_scratch(folder)
    is_reserved = os.path.exists(out + PART_SUFFIX)
    leave_disk_space(sources, folder, 0 if is_reserved else size_bytes)


def _choose_blocks(sources: Mapping[str, TokenSource], outputs: Sequence[Output], record: str) -> _Blocks:
    """Copy the batch entries of a chunk together, unless a release before 0.10.0 began to copy them one by one."""
    facts = _facts(sources, outputs)
    one_by_one = _Blocks(dict.fromkeys(sources, 1), _mark(facts))
    entries = {name: _block_entries(source) for name, source in sources.items()}
    if entries == one_by_one.entries:
        return one_by_one
    with suppress(FileNotFoundError, StorageError):
        if read_record(record).text("mark") == one_by_one.mark:
            return one_by_one
    return _Blocks(entries, _mark([*facts, entries]))


def _facts(sources: Mapping[str, TokenSource], outputs: Sequence[Output]) -> list[object]:
    """Return what identifies a copy: its inputs, their times, and the blocks in which they are copied."""
    inputs = map(describe_input, sources.values())
    content = [(known.content, known.hints.mtime_ns if known.hints else None) for known in inputs]
    blocks = [(copied_cell(source), source.token_major) for source in sources.values()]
    form = [(f"/{output.name}", output.physical_shape, output.dtype.name) for output in outputs]
    return [content, blocks, BLOCK_BYTES, form]


def _mark(facts: list[object]) -> str:
    return sha256(json.dumps(facts).encode()).hexdigest()[:16]


def _origin(sources: Mapping[str, TokenSource], out: str) -> dict[str, str]:
    """Return the attribute by which a pattern that matches both the sources and their copy recognizes the copy."""
    paths = {}
    for source in reversed(list(sources.values())):
        files = part_files(source)
        if files is not None and files.array.parts:
            paths[FIRST_PART] = files.array.parts[0].file_or_folder
        elif "path" in source.identity:
            paths[COPY_OF] = str(source.identity["path"])
    folder = os.path.dirname(os.path.realpath(out))
    with suppress(ValueError):  # they are on different drives
        return {name: os.path.relpath(os.path.realpath(path), folder) for name, path in paths.items()}
    return {}


def _open_or_create(
    out: str, outputs: list[Output], mark: str, record: str, origin: Mapping[str, str], *, overwrite: bool
) -> tuple[OutputFile, int]:
    """Open the unfinished file of this copy, or create it; return it with the number of blocks that it has."""
    attributes = {"conversion": mark}
    part = out + PART_SUFFIX
    with suppress(FileNotFoundError, StorageError):  # missing, damaged, or of another copy: begin again
        fields = read_record(record)
        if fields.text("mark") == mark:
            return OutputFile.reopen(out, outputs, attributes, part, overwrite=overwrite), fields.integer("done")
    # Remove the old record first, or it would seem to describe the new file.
    with suppress(FileNotFoundError):
        host.remove(record)
        sync_directory(os.path.dirname(record))
    return OutputFile.create(out, outputs, attributes={**attributes, **origin}, overwrite=overwrite), 0


def _blocks(source: TokenSource, entries: int) -> Iterator[tuple[Range, Range, Range]]:
    """Return the batch entries, heads and tokens that are copied at once, in an order that depends on the array alone.

    Heads that are stored together are read together. Tokens are read in whole chunks of the file.
    """
    if 0 in source.shape:
        return iter(())
    batch, heads, tokens, _ = source.shape
    chunks = max(1, BLOCK_BYTES // (entries * _entry_bytes(source)))
    token_ranges = Range(0, tokens).split(chunks * copied_cell(source)[2])
    return product(Range(0, batch).split(entries), Range(0, heads).split(_block_heads(source)), token_ranges)


def _block_heads(source: TokenSource) -> int:
    heads = source.shape[1]
    return heads if source.token_major else min(heads, copied_cell(source)[1])


def _entry_bytes(source: TokenSource) -> int:
    """Return the size of one batch entry in a block that is one chunk long."""
    return _block_heads(source) * copied_cell(source)[2] * source.shape[3] * source.dtype.itemsize


def _block_entries(source: TokenSource) -> int:
    """Return the batch entries of a block: those of a chunk, as far as they fit."""
    if 0 in source.shape:
        return 1
    return max(1, min(copied_cell(source)[0], BLOCK_BYTES // _entry_bytes(source)))
