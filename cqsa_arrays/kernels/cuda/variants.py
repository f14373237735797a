"""Choose the kernel and tile sizes for a problem; compile options and launch parameters come from the same numbers.

To add a kernel, add an entry to ``FAMILIES``: its source, the shared memory that it needs, and its tiles.
forward.cu takes every problem that no family fits.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache

from ...scoring.attention import Attention
from ...scoring.scores.score import Distance, DotProduct
from ...system.arithmetic import round_up
from ...system.errors import ArgumentError
from ...system.gpu_health import MIN_CAPABILITY
from .capabilities import AMPERE, HOPPER, has_products, shared_limit_bytes
from .few import few_variant
from .forward import forward_variant, has_one_factor
from .parts import VALUE_SLICE
from .score import hook_of, is_scored
from .variant import ONE_FACTOR, PADDED, ROWS, Variant

# Queries and keys may also be padded to these lengths. Longer values are sliced, with a launch for each slice.
LONG = (384, 512, 768, 1024)
# The longest vectors of the kernel ``ROWS``, which holds them in registers.
LONGEST_ROW = {"float16": 32, "bfloat16": 32, "float32": 32, "float64": 16}
# Up to this many rows, blocks of ``ROWS`` fill a GPU so much better that the fewer instructions of forward.cu gain
# nothing: its blocks have four times as many rows.
FEW_DISTANCE_ROWS = 8192
# The fast kernels hide a key by setting its product to -inf. A scale that is negative or flushed to 0 would break that.
MIN_SCALE = 2.0**-120
# The most static shared memory that a kernel uses: for the block, including its map of a mask, and for each warp.
# The alignment in hopper.cu rounds it up to whole KiB; all its tiles leave room for that.
_STATIC_BYTES = 608
_WARP_BYTES = 40
_ROWS_WARPS = 8


@dataclass(frozen=True, slots=True)
class BlockShape:
    """The tile of a thread block of ``warps`` warps: ``rows`` query rows by ``keys`` keys.

    ``stages`` key tiles are in flight through shared memory; 0 leaves that to the kernel. ``not_on`` lists the major
    compute capabilities for which the compiler runs out of registers.
    """

    rows: int
    keys: int
    warps: int
    stages: int = 0
    not_on: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Family:
    """A kernel and its tiles: for dimensions up to ``d``, the first of ``tiles[d]`` that fits shared memory is used."""

    source: str
    shared_bytes: Callable[[BlockShape, int, int], int]
    tiles: Mapping[int, tuple[BlockShape, ...]]


def _half_bytes(tile: BlockShape, head_dim: int, value_dim: int) -> int:
    """Shared memory for queries, two key tiles and three value tiles; rows are 16 bytes longer than the vectors."""
    key, value = 2 * head_dim + 16, 2 * value_dim + 16
    return (tile.rows + 2 * tile.keys) * key + 3 * tile.keys * value


def _hopper_bytes(tile: BlockShape, head_dim: int, value_dim: int) -> int:
    """Shared memory for queries, a ring of key and value tiles, and the barriers of the ring."""
    head, value = (round_up(dim, 64) for dim in (head_dim, value_dim))
    return 2 * (tile.rows * head + tile.stages * tile.keys * (head + value)) + 48 * tile.stages + 32


def _split_bytes(tile: BlockShape, head_dim: int, value_dim: int) -> int:
    """Shared memory for queries, keys and values as float16 pairs, in rows with 8 pairs of padding, and raw tiles."""
    stored = (tile.rows + tile.keys) * (head_dim + 8) + tile.keys * (value_dim + 8)
    return 4 * (stored + tile.keys * (head_dim + value_dim))


def _split_wide_bytes(tile: BlockShape, head_dim: int, value_dim: int) -> int:
    """Shared memory for queries, two key tiles and two value tiles."""
    return 4 * ((tile.rows + 2 * tile.keys) * (head_dim + 16) + 2 * tile.keys * (value_dim + 4))


def _double_bytes(tile: BlockShape, head_dim: int, value_dim: int) -> int:
    """Shared memory for two key and two value tiles, a table of powers, and the queries that registers do not hold."""
    parts = max(1, 16 * tile.warps // tile.rows)
    in_registers = min(head_dim, (144 - value_dim // parts) // 16 * 16)
    return 8 * (20 + tile.rows * (head_dim - in_registers + 1) + 2 * tile.keys * (head_dim + value_dim + 10))


_HOPPER_TILES = {
    32: (BlockShape(256, 128, 20, stages=4),),
    64: (BlockShape(256, 96, 20, stages=4),),
    128: (BlockShape(192, 128, 16, stages=2),),
    192: (BlockShape(128, 96, 12, stages=2),),
    256: (BlockShape(128, 64, 12, stages=2),),
    384: (BlockShape(128, 48, 12, stages=2),),
    512: (BlockShape(128, 32, 12, stages=2),),
}
# A hook needs registers: fewer warps, and shorter tiles.
_SCORED_HOPPER_TILES = {
    64: (BlockShape(128, 128, 12, stages=4),),
    128: (BlockShape(128, 128, 12, stages=3),),
    192: _HOPPER_TILES[192],
    256: _HOPPER_TILES[256],
    384: _HOPPER_TILES[384],
    512: _HOPPER_TILES[512],
}
FAMILIES = {
    "half": Family(
        "half.cu",
        _half_bytes,
        {
            64: (BlockShape(256, 64, 8),),
            96: (BlockShape(128, 64, 8), BlockShape(64, 64, 4)),
            128: (BlockShape(256, 64, 8, not_on=(10,)), BlockShape(128, 64, 8), BlockShape(64, 32, 4)),
            192: (BlockShape(128, 64, 8), BlockShape(64, 32, 4)),
            256: (BlockShape(64, 48, 4), BlockShape(64, 32, 4)),
            512: (BlockShape(64, 32, 4),),
            1024: (BlockShape(64, 16, 4),),
        },
    ),
    "hopper": Family("hopper.cu", _hopper_bytes, _HOPPER_TILES),
    "scored hopper": Family("hopper.cu", _hopper_bytes, _SCORED_HOPPER_TILES),
    "split": Family(
        "split.cu",
        _split_bytes,
        {
            64: (BlockShape(256, 32, 8), BlockShape(128, 32, 8)),
            128: (BlockShape(128, 32, 8), BlockShape(64, 16, 4)),
        },
    ),
    "split_wide": Family(
        "split_wide.cu",
        _split_wide_bytes,
        {256: (BlockShape(128, 16, 8), BlockShape(32, 16, 2))},
    ),
    "double": Family(
        "double.cu",
        _double_bytes,
        {
            64: (BlockShape(128, 64, 8), BlockShape(128, 32, 8)),
            128: (BlockShape(128, 16, 8), BlockShape(64, 16, 4), BlockShape(64, 8, 4)),
            256: (BlockShape(64, 8, 8), BlockShape(32, 8, 4), BlockShape(16, 8, 2)),
        },
    ),
}


def variant_for(
    dtype: str,
    head_dim: int,
    value_dim: int,
    capability: tuple[int, int],
    attention: Attention,
    *,
    pairs: str | None = None,
    aligned: bool = True,
    rows: int | None = None,
    general: bool = False,
) -> Variant:
    """Return the kernel for a problem.

    ``rows``: how many rows there are for each key head; None stands for many.
    ``pairs``: the type of an array that is added to the scores, beside what ``attention`` adds.
    ``aligned``: every vector starts at a multiple of 16 bytes and is a multiple of 16 bytes long. That is certain only
    at the launch.
    ``general``: use forward.cu, because the specialised kernel does not work on this GPU.
    """
    score = attention.score
    hook = hook_of(attention, pairs)  # the macros of score.cuh; none for plain scaled products
    # The kernel for few rows multiplies 16-bit elements on tensor cores, which not every GPU can.
    can_multiply = dtype in ("float32", "float64") or has_products(dtype, capability)
    if isinstance(score, Distance) and not general and _prefers_rows(score, dtype, head_dim, value_dim, rows):
        variant = rows_variant(dtype, head_dim, value_dim, capability)
    elif isinstance(score, Distance):  # tensor cores cannot compute distances
        variant = forward_variant(dtype, head_dim, value_dim, capability, distances=True)
        if has_one_factor(score):  # one bandwidth for all coordinates
            hook += (ONE_FACTOR,)
    elif general or (not is_scored(hook) and isinstance(score, DotProduct) and score.scale < MIN_SCALE):
        variant = forward_variant(dtype, head_dim, value_dim, capability)
    else:
        few = few_variant(dtype, head_dim, value_dim, rows) if aligned and can_multiply else None
        variant = few or choose_variant(dtype, head_dim, value_dim, capability, aligned=aligned, scored=bool(hook))
    return replace(variant, hook=hook) if hook else variant


def _prefers_rows(score: Distance, dtype: str, head_dim: int, value_dim: int, rows: int | None) -> bool:
    """Return whether the kernel ``ROWS`` can compute these distances, and is faster than forward.cu."""
    if max(head_dim, value_dim) > LONGEST_ROW[dtype]:
        return False
    if rows is not None and rows <= FEW_DISTANCE_ROWS:
        return True
    # With one bandwidth, forward.cu takes two instructions for each coordinate instead of three. That does not pay for
    # its tiles if there are few coordinates, or in float64, where shared memory limits them.
    return head_dim <= 8 or dtype == "float64" or not has_one_factor(score)


def rows_variant(dtype: str, head_dim: int, value_dim: int, capability: tuple[int, int] = HOPPER) -> Variant:
    """Return the kernel for vectors of up to ``LONGEST_ROW`` numbers. It is compiled for these exact dimensions."""
    itemsize = 8 if dtype == "float64" else 4
    numbers = head_dim + value_dim
    # Shared memory holds two tiles, in which each vector is padded to 16 bytes.
    key_bytes = 2 * sum(round_up(dim * itemsize, 16) for dim in (head_dim, value_dim))
    # A thread copies up to 16 numbers of a tile.
    key_counts = (keys for keys in (256, 128, 64) if keys * numbers <= 16 * 32 * _ROWS_WARPS)
    keys = next(keys for keys in key_counts if _fits(keys * key_bytes, _ROWS_WARPS, capability))
    # Where registers allow it: two blocks on a multiprocessor, and in float32 two rows for a thread.
    is_short = numbers <= (8 if itemsize == 4 else 3)
    blocks = 2 if is_short else 1
    rows = 64 if is_short and itemsize == 4 else 32
    return Variant(ROWS, dtype, head_dim, value_dim, rows, keys, _ROWS_WARPS, keys * key_bytes, blocks)


def _fits(dynamic_bytes: int, warps: int, capability: tuple[int, int]) -> bool:
    """Whether a thread block may have this much dynamic shared memory in addition to its static memory."""
    return dynamic_bytes + _STATIC_BYTES + _WARP_BYTES * warps <= shared_limit_bytes(capability)


@lru_cache
def choose_variant(
    dtype: str,
    head_dim: int,
    value_dim: int,
    capability: tuple[int, int],
    *,
    aligned: bool = False,
    scored: bool = False,
) -> Variant:
    """Return the kernel for products of many rows of type ``dtype``, on a device of compute capability ``capability``.

    ``aligned``: see ``variant_for``. ``scored``: the kernel gets a hook, the macros of score.cuh.

    >>> choose_variant("float16", 80, 128, (9, 0))  # doctest: +NORMALIZE_WHITESPACE
    Variant(source='half.cu', element='float16', head_dim=96, value_dim=128, block_rows=256, block_keys=64, warps=8,
            shared_bytes=132096, blocks=0, stages=0, hook=())
    """
    if capability < MIN_CAPABILITY:
        asked = ".".join(map(str, capability))
        found = f"compute capability {asked}"
        sentence = f"the GPU has compute capability {asked}, but the kernels need 7.5 or newer"
        raise ArgumentError("device", found, "7.5 or newer", "Compute on the CPU instead.", sentence=sentence)
    sliced_dim = min(value_dim, VALUE_SLICE)
    dim = max(head_dim, sliced_dim)
    # Whether hopper.cu can read the vectors: it copies whole words of 16 bytes, or 8 elements.
    suits_hopper = aligned and capability == HOPPER and head_dim % 8 == 0 and sliced_dim % 8 == 0
    name = _family(dtype, dim, suits_hopper)
    family = FAMILIES["scored hopper" if scored and name == "hopper" else name]
    if dim <= max(family.tiles) and capability >= AMPERE:
        if name == "hopper" and dim <= 16:
            padded_head = padded_value = 16
        else:
            padded_head, padded_value = _padded(head_dim), _padded(sliced_dim)
        candidates = next(tiles for limit, tiles in family.tiles.items() if dim <= limit)
        for tile in candidates:
            shared_bytes = family.shared_bytes(tile, padded_head, padded_value)
            if _fits(shared_bytes, tile.warps, capability) and capability[0] not in tile.not_on:
                shape = tile.rows, tile.keys, tile.warps
                return Variant(
                    family.source, dtype, padded_head, padded_value, *shape, shared_bytes, stages=tile.stages
                )
    # The vectors are too long, the GPU is too old, or no tile fits.
    return forward_variant(dtype, head_dim, value_dim, capability)


def _padded(dim: int) -> int:
    return next(width for width in (*PADDED, *LONG) if dim <= width)


def _family(dtype: str, dim: int, warp_groups: bool) -> str:
    if dtype == "float64":
        return "double"
    if dtype == "float32":
        return "split" if dim <= max(FAMILIES["split"].tiles) else "split_wide"
    return "hopper" if warp_groups and dim <= max(FAMILIES["hopper"].tiles) else "half"
