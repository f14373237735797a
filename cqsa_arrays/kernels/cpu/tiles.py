"""Sizes of register tiles and cache blocks of the CPU kernel, for each vector instruction set and dtype."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from ...system.arithmetic import ceil_div, round_up

# Keys in a cache block, a multiple of every ``keys`` below. With head dimension 64, 96 keys or values stay in a 48 KiB
# first-level cache beside one panel of queries.
BLOCK_KEYS = 96
# Two levels of sums: PART_KEYS weighted values are summed in registers, and SPAN_KEYS keys are accumulated from zero
# before they are merged into float64 totals. Equal terms are all rounded in the same direction, so the error of a sum
# grows with their number.
PART_KEYS = 32
SPAN_KEYS = 1536
# If a row's sums are not finite, they may have overflowed. This margin is then added to its largest score, so that the
# weights of a span add up to less than 1.
MARGIN = 8.0
# Longest dot product that is summed in one go: the error grows with the square root of the length.
SEGMENT_DIM = 256
# Upper bounds of a group: the query panels that stay in the second-level cache while all keys stream past them.
GROUP_BYTES = 768 << 10
GROUP_PANELS = 32
# With few rows, this many panels share one pass over the keys. Panels take 20 % longer if each has its own pass,
# 8 % longer in pairs and 2 % longer in fours.
SHARING_PANELS = 4
# Symmetric mode transposes squares of weights, and sums tiles of several squares from zero. The side of a square is a
# multiple of the rows of every panel.
SQUARE_TOKENS = 48
SYMMETRIC_TILE_TOKENS = 192
# Limits on dividing keys into segments.
PROBLEM_KEYS_PER_SEGMENT = 1 << 15  # a problem has at most key_tokens / PROBLEM_KEYS_PER_SEGMENT segments
MAX_ITEMS = 64  # with this many work items, threads need no further segments
MAX_SEGMENT_STATE_BYTES = 1 << 20  # the statistics of all segments together
# Segments are shorter if a step has only some of the keys.
MIN_SEGMENT_KEYS = 1 << 12
# Query heads that share a key head are folded if each has at most this many rows. More rows fill vectors by themselves.
MAX_FOLDED_ROWS = 16
ALIGNMENT = 64
# The forms of scores: products, products with a softcap, minus squared distances, or minus distances.
PRODUCTS, CAPPED, SQUARES, DISTANCES = range(4)


@dataclass(frozen=True, slots=True)
class Tile:
    """One register tile: ``keys`` (or value columns) scalars broadcast against ``vectors`` vectors of query rows."""

    name: str
    dtype: str
    lanes: int
    vectors: int
    keys: int

    @property
    def rows(self) -> int:
        """Query rows of one panel."""
        return self.lanes * self.vectors

    @property
    def itemsize(self) -> int:
        return 4 if self.dtype == "float32" else 8

    def columns(self, value_dim: Any) -> Any:
        """Value columns of the transposed accumulator, padded to whole register tiles."""
        return (value_dim + (self.keys - 1)) & -self.keys

    def scratch_bytes(self, rows: int, head_dim: int, value_dim: int, lean: bool = False) -> int:
        """Scratch of one thread in bytes: the panels of a work item, one block of scores, one block of values.

        A ``lean`` scratch has no room for further panels that share a pass over the keys.
        """
        panels = (group_panels if lean else scratch_panels)(self, rows, head_dim, value_dim)
        return self.panel_bytes(panels, head_dim, value_dim)

    def panel_bytes(self, panels: int, head_dim: int, value_dim: int) -> int:
        """Scratch of one thread in bytes, for a work item of ``panels`` panels."""
        layout = Layout(self, head_dim, value_dim)
        elements = self.rows * (4 + BLOCK_KEYS) + BLOCK_KEYS * layout.columns
        return panels * layout.size + elements * self.itemsize + 2 * 8 * self.rows + (BLOCK_KEYS + 2) * ALIGNMENT


class Layout:
    """The byte offsets of the panel arrays within the scratch of one panel.

    With integer dimensions this is plain Python; with ``Value`` dimensions it emits the same arithmetic.

    The queries come first. ``m`` and ``sums`` belong to the current span; ``sums`` are l and then acc. ``high`` and
    ``low`` are the float64 totals of the sums. They are relative to the score ``top``, and multiplied by ``unit``, a
    power of 2.
    """

    def __init__(self, tile: Tile, head_dim: Any, value_dim: Any) -> None:
        self.columns = tile.columns(value_dim)
        row = tile.rows * tile.itemsize
        wide_row = tile.rows * 8
        sums = self.columns + 1
        low_bytes = sums * wide_row if tile.itemsize == 8 else 0
        self.margins = head_dim * row
        sums_bytes = sums * row
        high_bytes = sums * wide_row
        self.m = self.margins + row
        self.sums = self.m + row
        self.top = self.sums + sums_bytes
        self.unit = self.top + wide_row
        self.high = self.unit + wide_row
        self.low = self.high + high_bytes
        self.size = self.low + low_bytes


# The bytes of a vector, and the vectors and keys of a tile. Accumulators, query vectors and one broadcast fill the
# register file: 32 zmm, 16 ymm, 32 Neon registers.
_FAMILIES = {"avx512": (64, 3, 8), "avx2": (32, 3, 4), "neon": (16, 3, 8), "sse2": (16, 2, 4)}


@lru_cache
def instruction_set(triple: str, features: str) -> str:
    """The tile family for an LLVM target triple and its comma-separated feature list ("+avx2,-avx512f,...")."""
    enabled = set(features.split(","))
    if triple.startswith(("aarch64", "arm64")):
        return "neon"
    if {"+avx512f", "+fma"} <= enabled:
        return "avx512"
    return "avx2" if {"+avx2", "+fma"} <= enabled else "sse2"


def tile_for(instruction_set: str, dtype: str) -> Tile:
    """The tile of a family ("avx512", "avx2", "neon", "sse2") for "float32" or "float64" arithmetic."""
    vector_bytes, vectors, keys = _FAMILIES[instruction_set]
    return Tile(instruction_set, dtype, vector_bytes // (4 if dtype == "float32" else 8), vectors, keys)


def folded_heads(rows: int, heads_per_key: int, *, mask_by_head: bool) -> int:
    """Return how many query heads of ``rows`` rows share a work item; see ``codegen.folding``.

    ``rows`` are those of the whole problem, because the answer decides bits.
    """
    return heads_per_key if rows <= MAX_FOLDED_ROWS and not mask_by_head else 1


def group_panels(tile: Tile, rows: int, head_dim: int, value_dim: int) -> int:
    """Number of panels per work item. It depends on the shapes alone, not on the number of threads."""
    return max(1, min(max_cached_panels(tile, head_dim, value_dim), ceil_div(rows, 12 * tile.rows)))


def scratch_panels(tile: Tile, rows: int, head_dim: int, value_dim: int) -> int:
    """Number of panels that the scratch has room for: those of a work item, or more that share a pass over the keys."""
    sharing = min(SHARING_PANELS, max_cached_panels(tile, head_dim, value_dim), ceil_div(rows, tile.rows))
    return max(sharing, group_panels(tile, rows, head_dim, value_dim))


def max_cached_panels(tile: Tile, head_dim: int, value_dim: int) -> int:
    """Number of panels that stay in the cache beside a block of keys."""
    panel_bytes = tile.rows * (head_dim + tile.columns(value_dim)) * tile.itemsize
    return max(1, min(GROUP_PANELS, GROUP_BYTES // panel_bytes))


@lru_cache(maxsize=256)  # the planner needs it for every memory table
def largest_scratch_bytes(dtype: str, rows: int, head_dim: int, value_dim: int, lean: bool = False) -> int:
    """Upper bound on the scratch of one thread over all instruction sets: a plan does not depend on the processor."""
    return max(tile_for(family, dtype).scratch_bytes(rows, head_dim, value_dim, lean) for family in _FAMILIES)


def segment_keys(tile: Tile, heads: int, rows: int, value_dim: int, key_tokens: int, step_keys: int) -> int:
    """Return the number of keys of a segment, for a step with ``step_keys`` of the problem's ``key_tokens`` keys.

    Threads share the keys of few rows in segments. These depend on shapes alone, and so do the bits of the result.

    >>> tile = Tile("avx2", "float32", lanes=8, vectors=3, keys=4)
    >>> [segment_keys(tile, heads, 1, 64, 10**7, keys) for heads, keys in ((1, 10**7), (1, 10**5), (64, 10**5))]
    [156672, 4608, 100000]
    """
    items = heads * ceil_div(rows, tile.rows)
    state_bytes = heads * rows * (value_dim + 2) * tile.itemsize
    segments = min(key_tokens // PROBLEM_KEYS_PER_SEGMENT, step_keys // MIN_SEGMENT_KEYS)
    segments = min(segments, MAX_ITEMS // items, MAX_SEGMENT_STATE_BYTES // state_bytes)
    if segments <= 1:
        return max(step_keys, 1)
    return round_up(ceil_div(step_keys, segments), 512)


def symmetric_sizes(
    itemsize: int, heads: int, chunks: int, tokens: int, head_dim: int, value_dim: int
) -> tuple[int, tuple[int, ...]]:
    """Return the bytes of a thread's scratch in symmetric mode, and the shape of the float64 totals of ``chunks``."""
    elements = 2 * SQUARE_TOKENS**2 + SYMMETRIC_TILE_TOKENS * (2 * (1 + value_dim) + head_dim)
    # Whole tiles, and room for a vector that begins at the last token.
    padded = tokens + -tokens % SYMMETRIC_TILE_TOKENS + 24
    parts = itemsize // 4  # in float64 arithmetic, a second part holds the rounding errors
    return elements * itemsize, (heads * (1 + value_dim) * parts, chunks, padded)
