"""What all open inputs have in common, and the interface through which the engine reads their blocks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator, Mapping
from copy import copy
from typing import Any, NamedTuple, Self

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ..base.dtypes import dtype_name
from ..base.layout import Layout, Shape4
from .chunk_cache import ChunkCache

# How a description says that an array in memory is read.
USED_IN_PLACE = "used in place"
COPIED = "copied block by block"


class MapSupport(NamedTuple):
    """Whether a source can be read through a memory map."""

    window_bytes: int  # how much of its file is mapped at a time; 0 if it cannot be mapped
    obstacle: str = ""  # why it cannot or should not be mapped, for plans


NO_MAP = MapSupport(window_bytes=0)


class Source(ABC):
    """An open array: a ``TokenSource``, or a ``box_source.BoxSource``. Some sources wrap another."""

    dtype: np.dtype  # as the user sees it: floats, integers or booleans. The engine gets no integers
    description: str  # the name of the input and how it is read, for plans: "qkv.h5:/q, contiguous"
    identity: dict[str, object]  # what distinguishes this input from others, ready for JSON
    content_key: Hashable | None = None  # sources with equal keys have the same elements; None if unknown
    device_index: int | None = None  # the GPU that holds it as it is read; conversions and patches are made on the host
    bytes_read = 0  # from the file or array so far, including gaps between the wanted elements
    held_bytes = 0  # memory that stays in use between reads, such as HDF5's cache of chunks
    touched_bytes = 0  # memory that HDF5 allocates during a read for the chunks that it touches
    has_cache = False  # whether it keeps open parts or decoded chunks, which inputs of the same elements should share
    has_fill_values = False  # whether some stored numbers would be read as NaN
    nan_fill = ""  # the attribute that declares NaN itself as a fill value; only an ``innermost`` source has it
    chunk_cache: ChunkCache | None = None  # its decoded chunks, if they are much longer than a block
    whole_cell: Shape4 | None = None  # a chunk, if the ``cell`` of its tokens is only a part of it
    is_writable = False  # whether the caller has its file open for writing
    chunks_note = ""  # the shape of its chunks, for the error about a budget that is too small
    scratch: str | None = None  # the folder for temporary files; None is that of the system

    @property
    def innermost(self) -> Source:
        """The source that reads the stored elements. Records describe these, and watches check them."""
        return self

    def take_facts_of(self, original: Source) -> None:
        """Copy the attributes that hold for any source that reads from ``original``."""
        self.identity = original.identity
        self.held_bytes = original.held_bytes
        self.touched_bytes = original.touched_bytes
        self.has_cache = original.has_cache
        self.has_fill_values = original.has_fill_values
        self.chunks_note = original.chunks_note

    def mapping(self) -> MapSupport:
        """Return whether it can be read through a memory map, and in windows of what size."""
        return NO_MAP

    def with_map(self) -> Self:
        """Return a copy that reads the same open files through a map. Works only if ``mapping`` gives a size."""
        return self

    def use_threads(self, threads: int, allowed_bytes: int) -> None:  # noqa: B027 - most sources decode nothing
        """Decode chunks on at most ``threads`` threads, which may take ``allowed_bytes``."""

    def use_scratch(self, folder: str | None) -> None:
        """Name the folder for temporary files."""
        self.scratch = folder
        if self.chunk_cache is not None:
            self.chunk_cache.folder = folder

    def release_unplanned(self) -> None:  # noqa: B027 - most sources keep nothing between passes
        """Free what an earlier pass has kept of this input, unless the plan of this pass has room for it."""

    def overlaps(self, array: np.ndarray) -> bool:
        """Whether writing to ``array`` could change this input."""
        return False

    def close(self) -> None:  # noqa: B027 - the caller owns arrays in memory
        """Close files. Nothing can be read afterwards."""


class WrappedSource(Source):
    """A source that reads from another, its ``original``, which owns the files."""

    original: Source

    @property
    def innermost(self) -> Source:
        return self.original.innermost

    @property
    def bytes_read(self) -> int:  # type: ignore[override]
        return self.original.bytes_read

    def mapping(self) -> MapSupport:
        return self.original.mapping()

    def with_map(self) -> Self:
        clone = copy(self)
        clone.original = self.original.with_map()
        return clone

    def use_scratch(self, folder: str | None) -> None:
        self.original.use_scratch(folder)

    def overlaps(self, array: np.ndarray) -> bool:
        return self.original.overlaps(array)

    def close(self) -> None:
        self.original.close()


class TokenSource(Source):
    """An input that is read block by block. ``read`` and ``prefetch`` may run in different threads at the same time.

    ``Argument.tokens`` chooses the subclass, which implements ``read`` and may override the other methods.
    """

    shape: Shape4  # (batch, heads, tokens, head_dim)
    layout: Layout  # the order of the axes of the original array
    # The smallest unit that can be read: a chunk, all heads of a token, or one vector. Units form a grid that begins at
    # index 0 of every axis.
    cell: Shape4
    in_place = False  # whether ``view`` works: native float32, float64 or booleans in memory, with contiguous vectors
    positions: Mapping[str, np.ndarray] = {}  # the indices of each axis, by its letter, that labels have reordered
    # ``read_columns`` is cheapest between multiples of this. None if it can only read whole vectors.
    column_unit: int | None = None
    holds_integers = False  # whether it has decoded integers, for which ``dtype`` may be a float type with room for NaN

    @lazy_attribute
    def token_major(self) -> bool:
        """Whether tokens come before heads, so that blocks should be (batch, tokens, heads, head_dim)."""
        return self.layout.tokens_outside_heads and self.shape[1] > 1

    def use_large_reads(self, *, has_room: bool) -> None:
        """Read many short sequences at a time, and in whole chunks, if the budget ``has_room`` for that.

        This changes ``staging_bytes``, and the ``held_bytes`` of a mask or bias. Until it is called, a source makes
        small reads. No thread may read meanwhile.
        """

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """Maximum bytes that one ``read`` into a ``compute_dtype`` block uses besides that block and held_bytes."""
        return 0

    @abstractmethod
    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        """Read a block into ``out``, a float32 or float64 view with axes (batch, heads, tokens, head_dim).

        Its last axis must be contiguous; the other strides are arbitrary. Narrower elements are widened exactly; wider
        ones raise ArgumentError. Raises StorageError if the file was truncated or cannot be read.
        """

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        """Return some ``columns`` of a block, in a type that holds them. Works only if it has a ``column_unit``.

        The result may be a view of the array: do not change it.
        """
        raise TypeError(f"{self.description} reads only whole vectors: use read() instead of read_columns()")

    def column_staging_bytes(self, columns: int) -> int:
        """Maximum bytes that ``read_columns`` uses besides its result, for a read of ``columns`` elements."""
        return 0

    def view(self, batch: Range, heads: Range, tokens: Range) -> np.ndarray:
        """Return this block as a view of the array, in ``dtype``. Works only if ``in_place``."""
        raise TypeError(f"{self.description} cannot be used in place: use read() instead of view()")

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        """Read this block into the system's page cache, a part in each iteration, without mapping it."""
        return iter(())


class SourceMaker(ABC):
    """An input that is computed from an array, and opens its own source."""

    @abstractmethod
    def source(self, argument: str, layout: str | Layout | None) -> TokenSource:
        """Open the source of the input ``argument``; the caller closes it."""


class MemorySource(TokenSource):
    """A source over a NumPy or CuPy ``array`` of logical shape. Attributes that only plans and records use are lazy.

    ``libraries.host.HostSource`` and ``device.DeviceSource`` implement ``read``.
    """

    array: Any

    @lazy_attribute
    def cell(self) -> Shape4:
        return 1, 1, 1, self.shape[3]

    @lazy_attribute
    def identity(self) -> dict[str, object]:
        return {"shape": list(self.layout.order(self.shape)), "dtype": dtype_name(self.dtype)}

    def view(self, batch: Range, heads: Range, tokens: Range) -> Any:
        if not self.in_place:
            return super().view(batch, heads, tokens)
        return self.array[batch.slice, heads.slice, tokens.slice]


class PlainRuns(NamedTuple):
    """Where the elements of a block are stored, for compiled code that reads them. Returned by ``plain_runs``.

    A run has the tokens of one head, or of all heads if the source is token-major, and is stored contiguously. The
    first run begins at ``position``. ``strides`` are the bytes to that of the next batch entry, and of the next head.
    The position is a byte offset in the file ``descriptor``, or a memory address if ``descriptor`` is -1. The reader
    calls ``count_read`` with the number of bytes that it has read. The descriptor must stay open until then, so an
    array in parts, which closes its files as it goes, has no plain runs.
    """

    descriptor: int
    position: int
    strides: tuple[int, ...]
    count_read: Callable[[int], None]
