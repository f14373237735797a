"""Sizes of register tiles and cache blocks of the CPU kernel, for each vector instruction set and dtype."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

# Keys in a cache block, a multiple of every ``keys`` below. With head dimension 64, 96 keys or values stay in a 48 KiB
# first-level cache beside one panel of queries.
BLOCK_KEYS = 96
# Two levels of sums: PART_KEYS weighted values are summed in registers, and SPAN_KEYS keys are accumulated from zero
# before they are merged into float64 totals. Equal terms are all rounded in the same direction, so the error of a sum
# grows with their number.
PART_KEYS = 32
SPAN_KEYS = 1536
# Added to the largest score of a row whose sums are not finite, in case they overflowed: the weights of a span then add
# up to less than 1.
MARGIN = 8.0
# Longest dot product that is summed in one go: the error grows with the square root of the length.
SEGMENT_DIM = 256
# Gradients and top-k sum this many coordinates in one go, and only the further ones in segments.
FIRST_SEGMENT_DIM = 1024
# Upper bounds of a group: the query panels that stay in the second-level cache while all keys stream past them.
GROUP_BYTES = 768 << 10
GROUP_PANELS = 32
# Panels that share a pass over the keys if there are few rows. Panels take 20 % longer if each has a pass of its own,
# 8 % longer in pairs and 2 % longer in fours.
SHARING_PANELS = 4
# Symmetric mode transposes squares of weights, and sums tiles of several squares from zero. A square is whole panels.
SQUARE_TOKENS, SYMMETRIC_TILE_TOKENS = 48, 192
ALIGNMENT = 64
# What scores are: products, products with a softcap, minus squared distances, or minus distances.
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

    def columns(self, value_dim: int) -> int:
        """Value columns of the transposed accumulator, padded to whole register tiles."""
        return -(-value_dim // self.keys) * self.keys

    def scratch_bytes(self, rows: int, head_dim: int, value_dim: int, lean: bool = False) -> int:
        """Scratch of one thread in bytes: the panels of a work item, one block of scores, one block of values.

        A ``lean`` scratch has no room for further panels that share a pass over the keys.
        """
        panels = (group_panels if lean else room_panels)(self, rows, head_dim, value_dim)
        return self.panel_bytes(panels, head_dim, value_dim)

    def panel_bytes(self, panels: int, head_dim: int, value_dim: int) -> int:
        """The same for a work item of so many panels."""
        columns = self.columns(value_dim)
        elements = self.rows * (panels * (head_dim + columns + 3) + 4 + BLOCK_KEYS) + BLOCK_KEYS * columns
        totals = 8 * self.rows * (panels * total_rows(self.itemsize, columns) + 2)
        return elements * self.itemsize + totals + (BLOCK_KEYS + 2) * ALIGNMENT


def total_rows(itemsize: int, columns: int) -> int:
    """Number of float64 rows in the totals of a panel: acc, l, m and the unit of the sums.

    If the arithmetic is float64 too, there are also the low-order parts of acc and l.
    """
    return columns + 3 if itemsize < 8 else 2 * columns + 4


# Accumulators + query vectors + one broadcast fill the register file: 32 zmm, 16 ymm, 32 Neon registers.
_TILES = {
    ("avx512", "float32"): Tile("avx512", "float32", lanes=16, vectors=3, keys=8),
    ("avx512", "float64"): Tile("avx512", "float64", lanes=8, vectors=3, keys=8),
    ("avx2", "float32"): Tile("avx2", "float32", lanes=8, vectors=3, keys=4),
    ("avx2", "float64"): Tile("avx2", "float64", lanes=4, vectors=3, keys=4),
    ("neon", "float32"): Tile("neon", "float32", lanes=4, vectors=3, keys=8),
    ("neon", "float64"): Tile("neon", "float64", lanes=2, vectors=3, keys=8),
    ("sse2", "float32"): Tile("sse2", "float32", lanes=4, vectors=2, keys=4),
    ("sse2", "float64"): Tile("sse2", "float64", lanes=2, vectors=2, keys=4),
}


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
    return _TILES[instruction_set, dtype]


def group_panels(tile: Tile, rows: int, head_dim: int, value_dim: int) -> int:
    """Number of panels per work item. It depends on the shapes alone, not on the number of threads."""
    return max(1, min(most_panels(tile, head_dim, value_dim), -(-rows // (12 * tile.rows))))


def room_panels(tile: Tile, rows: int, head_dim: int, value_dim: int) -> int:
    """Number of panels that the scratch has room for: those of a work item, or some that share a pass over the keys."""
    sharing = min(SHARING_PANELS, most_panels(tile, head_dim, value_dim), -(-rows // tile.rows))
    return max(sharing, group_panels(tile, rows, head_dim, value_dim))


def most_panels(tile: Tile, head_dim: int, value_dim: int) -> int:
    """Number of panels that stay in the cache beside a block of keys."""
    panel_bytes = tile.rows * (head_dim + tile.columns(value_dim)) * tile.itemsize
    return max(1, min(GROUP_PANELS, GROUP_BYTES // panel_bytes))


@lru_cache(maxsize=256)  # the planner needs it for every memory table
def largest_scratch_bytes(dtype: str, rows: int, head_dim: int, value_dim: int, lean: bool = False) -> int:
    """Upper bound on the scratch of one thread over all instruction sets: a plan does not depend on the processor."""
    return max(t.scratch_bytes(rows, head_dim, value_dim, lean) for (_, name), t in _TILES.items() if name == dtype)


def symmetric_sizes(
    itemsize: int, heads: int, chunks: int, tokens: int, head_dim: int, value_dim: int
) -> tuple[int, tuple[int, ...]]:
    """Return the bytes of a thread's scratch in symmetric mode, and the shape of the float64 totals of ``chunks``."""
    elements = 2 * SQUARE_TOKENS**2 + SYMMETRIC_TILE_TOKENS * (2 * (1 + value_dim) + head_dim)
    # Whole tiles, and room for a vector that begins at the last token.
    padded = tokens + -tokens % SYMMETRIC_TILE_TOKENS + 24
    return elements * itemsize, (heads * (1 + value_dim) * (itemsize // 4), chunks, padded)
