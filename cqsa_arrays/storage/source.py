"""The interface through which the engine reads blocks of an input, wherever it is stored."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple, Protocol

import numpy as np

from ..scoring.ranges import Range
from .layout import Layout, Shape4


class TokenSource(Protocol):
    """An attention input of logical shape (batch, heads, tokens, head_dim), read block by block.

    ``read`` and ``prefetch`` may run in different threads at the same time.
    """

    @property
    def shape(self) -> Shape4:
        """(batch, heads, tokens, head_dim)."""

    @property
    def dtype(self) -> np.dtype:
        """Element type as the user sees it: floats, integers or booleans. The engine gets no integers."""

    @property
    def layout(self) -> Layout:
        """The order of the axes of the original array."""

    @property
    def token_major(self) -> bool:
        """Whether the token axis comes before the head axis. Blocks should then be (batch, tokens, heads, head_dim)."""

    @property
    def cell(self) -> Shape4:
        """Shape of the smallest unit that can be read: a chunk, all heads of a token, or one vector.

        The axes are (batch, heads, tokens, head_dim). Units form a grid that begins at index 0 of every axis.
        """

    @property
    def in_place(self) -> bool:
        """Whether ``view`` works: a native float32, float64 or boolean array in memory with contiguous vectors."""

    @property
    def description(self) -> str:
        """The name of the input and how it is read, for plans: "qkv.h5:/q, contiguous"."""

    @property
    def identity(self) -> dict[str, object]:
        """Values that distinguish this input from others, ready for JSON."""

    @property
    def bytes_read(self) -> int:
        """Bytes read from the file or array so far, including gaps between the wanted elements."""

    @property
    def held_bytes(self) -> int:
        """Bytes that stay in memory between reads, such as HDF5's cache of chunks; 0 for most sources."""

    @property
    def touched_bytes(self) -> int:
        """Bytes that HDF5 allocates during a read for the chunks that it touches; 0 for most sources."""

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """Maximum bytes that one ``read`` into a ``compute_dtype`` block uses besides that block and held_bytes."""

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        """Read a block into ``out``, a float32 or float64 view with axes (batch, heads, tokens, head_dim).

        Its last axis must be contiguous; the other strides are arbitrary. Narrower elements are widened exactly; wider
        ones raise ArgumentError. Raises StorageError if the file was truncated or cannot be read.
        """

    def view(self, batch: Range, heads: Range, tokens: Range) -> np.ndarray:
        """Return this block as a view of the array, in ``dtype``. Works only if ``in_place``."""

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        """Read this block into the system's page cache, a part in each iteration, without mapping it."""

    def overlaps(self, array: np.ndarray) -> bool:
        """Whether writing to ``array`` could change this input."""

    def close(self) -> None:
        """Close files. Nothing can be read afterwards."""


class PlainRuns(NamedTuple):
    """Where the elements of a block lie, for compiled code that reads them. Some sources have ``plain_runs``.

    Each run is a position in the file ``descriptor``, or an address if that is -1, and the part of the block whose
    elements follow each other there. ``count_read`` is told the bytes that were read.
    """

    descriptor: int
    runs: list[tuple[int, np.ndarray]]
    count_read: Callable[[int], None]


def content_key(source: TokenSource) -> Hashable | None:
    """Return a key that only sources with the same elements have in common; None if the source offers none."""
    return getattr(source, "content_key", None)


def no_view(source: TokenSource) -> TypeError:
    """The error for a call of ``view`` on a source that is not ``in_place``, which is a bug of the caller."""
    return TypeError(f"{source.description} cannot be used in place: use read() instead of view()")
