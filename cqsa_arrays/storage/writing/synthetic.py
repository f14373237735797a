"""Write synthetic inputs of any size in bounded memory, on all cores.

The elements are normally distributed random numbers, which depend only on the seed and their position.
"""

from __future__ import annotations

import math
import os
import zlib
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.errors import ArgumentError, as_storage_error
from ...system.ordered import in_order, threads_for
from ...system.units import format_bytes
from ...system.wording import Choice, Phrase
from .. import h5
from ..base.dtypes import SUPPORTED, block_rows, copy_elements
from ..base.layout import LAYOUTS, Layout, Shape4
from ..base.rows import Rows
from ..sources.stored_array import Output
from .creation import FLAT_FORMATS, NETCDF_EXTENSIONS, extension_of, require_room
from .output import OutputFile
from .partfile import note_image_name, target_of

BLOCK_TOKENS = 256
"""Tokens generated from one state of the random generator. Never change this: it would change the numbers of every
seed."""

MAX_SEED = (1 << 128) - 1
# Maximum elements of a vector, because many tokens are generated at once. Attention accepts at most 1024.
MAX_DIM = 1 << 16
# All generated numbers are within this many standard deviations of 0.
MAX_DEVIATIONS = 16
# HDF5's limits for the bytes in a file and in one chunk.
MAX_BYTES = (1 << 63) - 1
MAX_CHUNK_BYTES = (1 << 32) - 1

Progress = Callable[[int, int], None]
"""Called with the number of bytes written so far and the total."""
_Report = Callable[[int], None]
_Where = tuple[Range, Range, Range]  # the batch entries, heads and tokens of a block


@dataclass(frozen=True, slots=True)
class InputSpec:
    """The inputs to create. ``key_tokens``, ``key_heads`` and ``value_dim`` default to the values for queries.

    ``shared`` gives one dataset the three names /q, /k and /v. ``chunk_tokens`` creates chunked datasets with that
    many tokens per chunk, compressed by ``compression`` ("gzip" or "lzf"); without it they are contiguous.
    """

    tokens: int
    heads: int = 1
    head_dim: int = 64
    batch: int = 1
    key_tokens: int | None = None
    key_heads: int | None = None
    value_dim: int | None = None
    dtype: str = "float32"
    layout: str = "bhnd"
    seed: int = 0
    scale: float = 1.0
    shared: bool = False
    chunk_tokens: int | None = None
    compression: str | None = None

    def __post_init__(self) -> None:
        numbers = ("tokens", "heads", "head_dim", "batch", "key_tokens", "key_heads", "value_dim", "chunk_tokens")
        for name in numbers:
            value = getattr(self, name)
            if value is not None and value < 1:
                raise ArgumentError(name, value, "at least 1")
            if name.endswith("_dim") and value is not None and value > MAX_DIM:
                raise ArgumentError(name, value, f"at most {MAX_DIM}", "Split the vectors into heads.")
        if self.key_heads is not None and self.heads % self.key_heads:
            expected = f"a number that divides the {self.heads} query heads"
            raise ArgumentError("key_heads", self.key_heads, expected, "Query heads share key heads evenly.")
        if not 0 <= self.seed <= MAX_SEED:
            raise ArgumentError("seed", self.seed, "at least 0 and less than 2**128", "0 is the default.")
        if self.dtype not in SUPPORTED:
            raise ArgumentError("dtype", self.dtype, f"one of {', '.join(SUPPORTED)}", "float32 is the default.")
        if self.layout not in LAYOUTS:
            raise ArgumentError("layout", self.layout, f"one of {', '.join(LAYOUTS)}", "bhnd is the default.")
        if self.shared and not self.shapes["q"] == self.shapes["k"] == self.shapes["v"]:
            given = Phrase.of(Choice("key_tokens"), ", ", Choice("key_heads"), " or ", Choice("value_dim"))
            sentence = "it needs one shape for q, k and v"
            remedy = Phrase.of("Leave out ", given, ".")
            raise ArgumentError("shared", given, "one shape for q, k and v", remedy, sentence=sentence)
        if not math.isfinite(self.scale):
            raise ArgumentError("scale", self.scale, "a finite number", "It is the standard deviation of the numbers.")
        if MAX_DEVIATIONS * abs(self.scale) > float(ml_dtypes.finfo(SUPPORTED[self.dtype]).max):
            expected = f"at most 1/{MAX_DEVIATIONS} of the largest {self.dtype}"
            raise ArgumentError("scale", self.scale, expected, "Some numbers could overflow to infinity.")
        if self.compression not in (None, "gzip", "lzf"):
            raise ArgumentError("compression", repr(self.compression), "gzip or lzf", "The default is none.")
        if self.compression is not None and self.chunk_tokens is None:
            remedy = Phrase.of("Pass ", Choice("chunk_tokens", ...), ", too.")
            sentence = "it applies only to arrays that are stored in chunks"
            raise ArgumentError("compression", self.compression, "chunked data", remedy, sentence=sentence)
        if self.size_bytes > MAX_BYTES:
            found = f"{self.tokens}, which makes {format_bytes(self.size_bytes)} of inputs"
            sentence = (
                f"the inputs would take {format_bytes(self.size_bytes)}, but the limit is {format_bytes(MAX_BYTES)}"
            )
            expected = f"less than {format_bytes(MAX_BYTES)}"
            raise ArgumentError("tokens", found, expected, "Choose smaller shapes.", sentence=sentence)
        if self.chunk_tokens is not None:
            self._check_chunk_bytes()

    def _check_chunk_bytes(self) -> None:
        for array in self.arrays:
            chunk_bytes = math.prod(_chunk_of(array, self)) * array.dtype.itemsize
            if chunk_bytes > MAX_CHUNK_BYTES:
                found = f"{self.chunk_tokens}, which makes chunks of {format_bytes(chunk_bytes)}"
                sentence = (
                    f"{self.chunk_tokens} tokens make chunks of {format_bytes(chunk_bytes)}, but a chunk must be"
                    " smaller than 4 GiB"
                )
                raise ArgumentError("chunk_tokens", found, "less than 4 GiB a chunk", sentence=sentence)

    @property
    def arrays(self) -> list[Output]:
        """The datasets that are stored."""
        names = "q" if self.shared else "qkv"
        return [Output(name, self.shapes[name], SUPPORTED[self.dtype], Layout(self.layout)) for name in names]

    @property
    def size_bytes(self) -> int:
        """Bytes of all datasets, before compression."""
        return sum(array.size_bytes for array in self.arrays)

    @property
    def shapes(self) -> dict[str, Shape4]:
        """Logical shape of each dataset."""
        key_heads = self.key_heads or self.heads
        key_tokens = self.key_tokens or self.tokens
        value_dim = self.value_dim or self.head_dim
        return {
            "q": (self.batch, self.heads, self.tokens, self.head_dim),
            "k": (self.batch, key_heads, key_tokens, self.head_dim),
            "v": (self.batch, key_heads, key_tokens, value_dim),
        }


def make_inputs(
    path: str | os.PathLike[str], spec: InputSpec, *, overwrite: bool = False, progress: Progress | None = None
) -> None:
    """Write /q, /k and /v as described by ``spec``. The file gets its name only when it is complete.

    Equal seeds give equal numbers for any layout, storage and number of tokens: a longer input begins with the numbers
    of a shorter one. Raises ArgumentError for a path that cannot be an output, and StorageError if the disk is full.

    >>> make_inputs("qkv.h5", InputSpec(tokens=1 << 20, heads=8, dtype="float16"))    # doctest: +SKIP
    """
    path = target_of(os.fspath(path))
    if extension_of(path) in (*FLAT_FORMATS, *NETCDF_EXTENSIONS):
        found = f"{path}, which has the extension of another format"
        sentence = f"{path} has the extension of another format, but only HDF5 files can be made"
        raise ArgumentError("out", found, "the name of a new HDF5 file", "Choose another extension.", sentence=sentence)
    note_image_name(path)
    links = {"/k": "/q", "/v": "/q"} if spec.shared else {}  # further names of the one dataset
    create = partial(OutputFile.create, path, attributes={"synthetic": asdict(spec)}, overwrite=overwrite)
    written_bytes = 0
    total_bytes = spec.size_bytes

    def report(size_bytes: int) -> None:
        nonlocal written_bytes
        written_bytes += size_bytes
        if progress is not None:
            progress(written_bytes, total_bytes)

    # Chunked datasets are added to an empty file; contiguous ones are allocated with it.
    file = create([]) if spec.chunk_tokens else create(spec.arrays, links=links)
    with file:
        if spec.chunk_tokens:
            _write_chunked(file.part, links, spec, report)
        else:
            for array in spec.arrays:
                _write_contiguous(file, array, spec, report)
        file.finish()


def normal_block(spec: InputSpec, name: str, batch: int, heads: Range, tokens: Range) -> np.ndarray:
    """Generate a block of dataset ``name``: (1, heads, tokens, dim), float32, or float64 if stored so."""
    _, all_heads, _, dim = spec.shapes[name]
    wide = np.dtype("f8") if spec.dtype == "float64" else np.dtype("f4")
    first_block = tokens.start // BLOCK_TOKENS
    stop_block = ceil_div(tokens.stop, BLOCK_TOKENS)
    block = np.empty((len(heads), stop_block - first_block, BLOCK_TOKENS * dim), wide)
    for head, head_blocks in enumerate(block, heads.start):
        _fill(head_blocks, spec.seed, (first_block, batch * all_heads + head, "qkv".index(name)))
    if spec.scale != 1:
        block *= spec.scale
    skipped = tokens.start - first_block * BLOCK_TOKENS
    return block.reshape(1, len(heads), -1, dim)[:, :, skipped : skipped + len(tokens)]


def _fill(out: np.ndarray, seed: int, counter: tuple[int, int, int]) -> None:
    """Fill row i of ``out`` from the counter ``(0, counter[0] + i, *counter[1:])``."""
    bits = np.random.Philox(key=seed, counter=[0, *counter])
    generator = np.random.Generator(bits)
    state = bits.state
    for number, row in enumerate(out, counter[0]):
        state["state"]["counter"][1] = number
        bits.state = state  # ten times as fast as a new generator
        generator.standard_normal(dtype=out.dtype, out=row)


def _chunk_of(array: Output, spec: InputSpec) -> Shape4:
    """A chunk holds tokens of one head; in token-major layouts, of all heads."""
    heads, dim = array.rows(0).row_shape
    return 1, heads, min(spec.chunk_tokens or 1, array.shape[2]), dim


def _threads(rows: Rows, tokens_at_once: int) -> int:
    elements = (min(rows.shape[2], tokens_at_once) + BLOCK_TOKENS) * math.prod(rows.row_shape)
    return threads_for(elements * 3 * max(4, rows.dtype.itemsize))


def _write_contiguous(file: OutputFile, array: Output, spec: InputSpec, report: _Report) -> None:
    """Fill a contiguous dataset. Each thread generates a block and writes it."""
    rows = array.rows(0)

    def write(where: _Where) -> None:
        batch, heads, tokens = where
        file.write(array.name, batch, heads, tokens, normal_block(spec, array.name, batch.start, heads, tokens))

    def report_block(where: _Where, _: None) -> None:
        _batch, _heads, tokens = where
        report(len(tokens) * rows.row_bytes)

    tokens_at_once = max(1, block_rows(rows.row_bytes) // BLOCK_TOKENS) * BLOCK_TOKENS
    threads = _threads(rows, tokens_at_once)
    in_order(rows.blocks(tokens_at_once), write, report_block, threads)


def _write_chunks(dataset: Any, array: Output, spec: InputSpec, report: _Report) -> None:
    """Fill an h5py dataset. The threads also compress gzip chunks, which HDF5 would do on one core."""
    layout = array.layout
    rows = array.rows(0)
    level = dataset.compression_opts
    _, chunk_heads, chunk_tokens, dim = _chunk_of(array, spec)

    def encode(where: _Where) -> tuple[np.ndarray, list[bytes]]:
        """Generate a block. Return it and its gzip chunks; there are none if HDF5 is to encode it."""
        batch, heads, tokens = where
        chunk_count = ceil_div(len(tokens), chunk_tokens)
        # HDF5 stores whole chunks, so the last one is padded with zeros.
        padded = np.zeros((1, chunk_heads, chunk_count * chunk_tokens, dim), array.dtype)
        block = padded[:, :, : len(tokens)]
        copy_elements(block, normal_block(spec, array.name, batch.start, heads, tokens))
        chunks = np.split(padded, chunk_count, axis=2) if spec.compression == "gzip" else []
        return block, [zlib.compress(layout.physical(chunk).tobytes(), level) for chunk in chunks]

    def write(where: _Where, encoded: tuple[np.ndarray, list[bytes]]) -> None:
        batch, heads, tokens = where
        block, chunks = encoded
        if chunks:
            for i, chunk in enumerate(chunks):
                corner = layout.order((batch.start, heads.start, tokens.start + i * chunk_tokens, 0))
                dataset.id.write_direct_chunk(corner, chunk)
        else:
            key = layout.order((batch.slice, heads.slice, tokens.slice, slice(None)))
            dataset[key] = layout.physical(block).view(dataset.dtype)
        report(block.nbytes)

    # A block is a quarter of the usual slice (``block_rows``), or one chunk if that is larger. It has at most 256
    # chunks, because HDF5 allocates kilobytes for each chunk of a write.
    tokens_at_once = chunk_tokens * min(256, block_rows(4 * chunk_tokens * rows.row_bytes))
    in_order(rows.blocks(tokens_at_once), encode, write, _threads(rows, tokens_at_once))


def _write_chunked(path: str, links: dict[str, str], spec: InputSpec, report: _Report) -> None:
    """Add the datasets to the file through h5py, chunk by chunk."""
    import h5py

    require_room(path, spec.size_bytes)  # random numbers hardly shrink
    errors = as_storage_error(f"{path} cannot be written", kinds=(OSError, RuntimeError))
    with errors, h5py.File(path, "r+", locking=False) as file:  # no other process uses it yet
        for array in spec.arrays:
            dtype, attributes = h5.create.stored_form(array)
            chunk = array.layout.order(_chunk_of(array, spec))
            dataset = file.create_dataset(
                array.name, array.physical_shape, dtype, chunks=chunk, compression=spec.compression
            )
            h5.attributes.write_attributes(dataset, attributes)
            _write_chunks(dataset, array, spec, report)
        for name, target in links.items():
            file[name] = file[target]
