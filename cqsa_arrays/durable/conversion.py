"""Copy arrays into the form that attention reads fastest: contiguous, the tokens of each head together.

Memory is bounded. An interrupted copy goes on where it was last committed: its unfinished file says which content it
copies, and a record beside that file says how many blocks are on the disk.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import product

import numpy as np

from ..scoring.ranges import Range
from ..storage import (
    PART_SUFFIX,
    SUPPORTED,
    Layout,
    Output,
    OutputFile,
    TokenSource,
    check_target,
    common_dtype,
    element_dtype,
    target_of,
)
from ..storage.zarr import output as zarr_output
from ..system.disks import remove_if_present, sync_directory
from ..system.errors import ArgumentError, StorageError
from ..system.maps import allocate
from ..system.platforms import host
from .inputs import describe_input
from .record_file import read_record, write_record

BLOCK_BYTES = 8 << 20
COMMIT_S = 2.0
# Layouts whose token axis comes before the heads, and the form in which the tokens of a head are together.
_BY_HEAD = {"bnhd": "bhnd", "nhd": "hnd"}

Progress = Callable[[int, int], None]
"""Called with the number of bytes copied so far and the total."""


def convert(
    sources: Mapping[str, TokenSource],
    out: str,
    *,
    inputs: Sequence[str] = (),
    dtype: np.dtype | None = None,
    overwrite: bool = False,
    progress: Progress = lambda done, total: None,
) -> None:
    """Copy ``sources`` to the new file ``out`` under their names, converted to ``dtype`` if one is given.

    ``inputs`` are the paths of their files. The new file gets its name when it is complete. Raises ArgumentError for a
    path that cannot be an output, and StorageError if an input cannot be read or the disk is full.
    """
    if zarr_output.is_zarr_name(out := target_of(out)):
        found = f"{out}, which has the extension of Zarr files"
        raise ArgumentError("out", found, "a format with contiguous arrays", "Name an HDF5, .npy or safetensors file.")
    check_target(out, inputs, overwrite=overwrite)
    if out.lower().endswith(".npy") and len(sources) > 1:
        remedy = "Name an HDF5 or safetensors file, or convert one array at a time."
        raise ArgumentError("out", f"{out} for {len(sources)} arrays", "a file that can hold them", remedy)
    # Integers become the floats that attention would make of them.
    common = common_dtype([element_dtype(one.dtype, "source") for one in sources.values()])
    new = [_copy_of(name, one, dtype or SUPPORTED.get(one.dtype.name, common)) for name, one in sources.items()]
    mark, record = _mark(sources, new), out + PART_SUFFIX + ".done"
    part, done = _opened(out, new, mark, record, overwrite=overwrite)
    total, copied, committed = sum(one.size_bytes for one in new), 0, time.monotonic()
    try:
        blocks = ((one, sources[one.name], place) for one in new for place in _blocks(sources[one.name]))
        for index, (output, source, place) in enumerate(blocks):
            shape = (*map(len, place), source.shape[3])
            if index >= done:
                source.read(*place, elements := allocate(shape, source.dtype))
                part.write(output.name, *place, elements)
                del elements  # before the next block is read
            copied += math.prod(shape) * output.dtype.itemsize
            progress(copied, total)
            if time.monotonic() > committed + COMMIT_S:
                part.sync()
                write_record(record, {"mark": mark, "done": max(done, index + 1)})
                committed = time.monotonic()
        part.finish()
    finally:
        part.keep()
    remove_if_present(record)


def _copy_of(name: str, source: TokenSource, dtype: np.dtype) -> Output:
    return Output(name, source.shape, dtype, Layout(_BY_HEAD.get(source.layout.name, source.layout.name)))


def _mark(sources: Mapping[str, TokenSource], new: Sequence[Output]) -> str:
    """Identify a copy by its inputs, their times, and the blocks in which they are copied."""
    content = [(one.content, one.hints and one.hints.mtime_ns) for one in map(describe_input, sources.values())]
    blocks = [(one.cell, one.token_major) for one in sources.values()]
    form = [(f"/{one.name}", one.physical_shape, one.dtype.name) for one in new]
    return sha256(json.dumps([content, blocks, BLOCK_BYTES, form]).encode()).hexdigest()[:16]


def _opened(out: str, new: list[Output], mark: str, record: str, *, overwrite: bool) -> tuple[OutputFile, int]:
    """Open the unfinished file of this copy, or create it; return it with the number of blocks that it has."""
    attributes, part = {"conversion": mark}, out + PART_SUFFIX
    with suppress(FileNotFoundError, StorageError):  # of another copy, or damaged: begin again
        found = read_record(record)
        if found.text("mark") == mark:
            return OutputFile.reopen(out, new, attributes, part, overwrite=overwrite), found.whole("done")
    with suppress(FileNotFoundError):  # before there is a new file, to which it would seem to belong
        host.remove(record)
        sync_directory(os.path.dirname(record))
    return OutputFile.create(out, new, attributes=attributes, overwrite=overwrite), 0


def _blocks(source: TokenSource) -> Iterator[tuple[Range, Range, Range]]:
    """Return the batch entries, heads and tokens that are copied at once, in an order that depends on the array alone.

    Heads that are stored together are read together, and whole chunks of tokens.
    """
    batch, heads, tokens, dim = source.shape
    together = heads if source.token_major else min(heads, source.cell[1])
    chunk_bytes = together * source.cell[2] * dim * source.dtype.itemsize
    at_once = max(1, BLOCK_BYTES // chunk_bytes) * source.cell[2]
    return product(Range(0, batch).split(1), Range(0, heads).split(together), Range(0, tokens).split(at_once))
