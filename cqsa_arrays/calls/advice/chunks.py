"""Tell the user if the chunks of an input are why a budget is too small."""

from __future__ import annotations

from ...engine import Inputs
from ...planner.memory_table import READER_THREADS
from ...storage import TokenSource, unconverted
from ...storage.base.chunk_grid import ChunkGrid
from ...storage.grids.source import PatchSource
from ...system.errors import BudgetError
from ...system.units import format_bytes
from ..grids import has_patches

# Chunks are named if copies without them would save at least this share of the smallest budget.
MIN_SHARE = 0.25


def _decoding_bytes(source: TokenSource) -> int:
    """Return the bytes that reading the stored elements needs. The buffers that make patches do not count."""
    if isinstance(source, PatchSource):
        return source.cells.staging_bytes(elements=1)
    return source.staging_bytes(source.dtype)


def _bytes_without_chunks(source: TokenSource) -> int:
    """Return ``_decoding_bytes`` of a copy without chunks. It is still read in whole vectors, which may be long."""
    if not source.chunks_note:
        return _decoding_bytes(source)
    if isinstance(source, PatchSource):
        return 0
    return ChunkGrid(source.shape, None, source.dtype.itemsize, token_major=source.token_major).box_bytes


def with_chunk_advice(error: BudgetError, inputs: Inputs, *, on_gpu: bool) -> BudgetError:
    """Return ``error``, with the chunks of the input that needs most memory to be read, if these matter."""
    if on_gpu and not error.needed_host_bytes:  # the GPU's budget is too small, but the host decodes the chunks
        return error
    sources = {name: unconverted(source) for name, source in inputs.named.items()}
    staging = {name: _decoding_bytes(source) for name, source in sources.items() if source.chunks_note}
    if not staging:
        return error
    name = max(staging, key=staging.__getitem__)
    # A plan has room to read the most demanding input, so the copies save only what exceeds all others.
    remaining_bytes = max(map(_bytes_without_chunks, sources.values()))
    readers = READER_THREADS if on_gpu else 1
    saved_bytes = readers * (staging[name] - remaining_bytes)
    if saved_bytes < MIN_SHARE * (error.needed_host_bytes or error.needed_bytes):
        return error
    command = "cqsa convert --dtype same" if has_patches(inputs) else "cqsa convert"
    return error.with_advice(
        f" The chunks of {name} take {format_bytes(staging[name])} to decode: {sources[name].chunks_note}. {command}"
        " makes a copy without chunks."
    )
