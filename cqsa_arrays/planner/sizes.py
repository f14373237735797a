"""The sizes of a run: of its resident blocks, and of the arrays that it allocates."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from ..scoring.state_layout import StateLayout
from ..system.arithmetic import ceil_div, round_up
from ..system.pickles import defaults_for_new_fields

# Arrays on the device begin at multiples of this many bytes.
DEVICE_ALIGNMENT = 512
# Memory per chunk while the tables of a CQS cover are built: owners of pairs, and the key chunks each chunk sees.
CHUNK_TABLE_BYTES = 80
# The place of a buffer, and of partial states between tasks: memory of the computing device, host memory of a run on a
# GPU, or a file.
MEMORY = "memory"
HOST = "host"
DISK = "disk"


@dataclass(frozen=True, slots=True)
class Buffer:
    """An array that a run allocates; the first axis of ``shape`` is the number of slots, or of token rows.

    ``term`` is the row of the memory table that includes it; ``place`` is "memory", "host" or "disk".
    """

    name: str
    term: str
    place: str
    shape: tuple[int, ...]
    dtype: str

    @property
    def slot_bytes(self) -> int:
        return math.prod(self.shape[1:]) * np.dtype(self.dtype).itemsize

    @property
    def size_bytes(self) -> int:
        return self.shape[0] * self.slot_bytes


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Residency:
    """Sizes of the blocks kept in memory at the same time; each slot holds one chunk.

    Heads are (batch, head) pairs: key chunks have ``key_heads`` of them, query chunks and states ``query_heads``.

    ``state`` is the layout of the state that a row needs between launches; None if each launch finishes its rows.
    """

    query_heads: int
    key_heads: int
    query_chunk: int
    key_chunk: int
    key_slots: int
    state_rows: int
    state: StateLayout | None
    cover_bytes: int
    threads: int
    query_slots: int = 1
    state_slots: int = 1
    lean_scratch: bool = False
    writes_behind: bool = False  # a CPU writes one tile while it computes the next
    cqs_chunks: int = 0  # 0 for the rectangular cover
    whole_keys: bool = False  # see ``Machine``
    slides: bool = False  # key blocks stay resident until a window in a grid has passed them
    divides_copied_keys: bool = False  # see ``Machine``
    # The following are granted by ``planner.spare``, after the plan has been chosen.
    box_bytes: int = 0  # for the box of cells from which a GPU makes patches; with 0, the host makes them
    large_staging: bool = False  # for staging buffers and output pieces
    patch_threads: int = 0  # that make patches for a CPU; with 0, the calling thread makes them

    @property
    def is_square(self) -> bool:
        """Whether chunks of queries and of keys have the same size."""
        return (self.query_heads, self.query_chunk) == (self.key_heads, self.key_chunk)

    @property
    def rows_per_key_head(self) -> int:
        """Query rows that a launch has for each key head."""
        return self.query_chunk * max(1, self.query_heads // self.key_heads)

    def max_block_tokens(self, block_rows: int) -> int:
        """Return how many tokens, with all heads of a group, fit a block of ``block_rows``: at least one."""
        return min(self.query_chunk, max(1, block_rows // self.query_heads))

    def block_tokens(self, block_rows: int) -> int:
        """Return the tokens of a block. A chunk has a power of two of equal blocks, which threads can share evenly."""
        min_blocks = ceil_div(self.query_chunk, self.max_block_tokens(block_rows))
        blocks = 1 << (min_blocks - 1).bit_length()
        return ceil_div(self.query_chunk, blocks)

    @property
    def state_row_bytes(self) -> int:
        """Bytes of the states of one token, for all heads together."""
        return 0 if self.state is None else self.query_heads * self.state.row_bytes


def aligned(size_bytes: int) -> int:
    """Return ``size_bytes`` rounded up, so that the next array on the device is aligned."""
    return round_up(size_bytes, DEVICE_ALIGNMENT)
