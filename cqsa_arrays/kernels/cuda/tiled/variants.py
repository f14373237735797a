"""Choose the tiles of the kernels of this folder."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import product

import numpy as np

from ....scoring.attention import Attention
from ..score import hook_of, slope_of
from ..variant import Variant
from ..variants import PADDED, shared_limit_bytes

GRADIENTS, COLUMN_SUMS, TOP_K = "tiled/gradients.cu", "tiled/column_sums.cu", "tiled/top_k.cu"
# Columns that gradients.cu sums in registers, with and without tensor cores. Both are powers of two.
TENSOR_SPAN, PLAIN_SPAN = 8192, 256
# Registers of a thread for sums, and for sums and pairs together. More would spill.
_SUM_REGISTERS, _TILE_REGISTERS = 128, 160
_STATIC_BYTES, _MAX_ROWS = 1024, 128


@dataclass(frozen=True)
class TiledVariant(Variant):
    """A variant of block.cuh, which describes the flags."""

    transposed: bool = False
    tensor: bool = False
    chunked: bool = False

    def __str__(self) -> str:
        method = "products on tensor cores" if self.tensor else "plain arithmetic"
        return f"{self.source}, {method}, {self.block_rows} rows x {self.block_keys} columns at once"

    @property
    def span_keys(self) -> int:
        return TENSOR_SPAN if self.tensor else PLAIN_SPAN

    @property
    def real(self) -> np.dtype:
        """The type of the arithmetic."""
        return np.dtype("f8" if self.element == "float64" else "f4")

    @property
    def slice_dims(self) -> list[int]:
        """The coordinates of each gradient that one thread block sums."""
        if self.source != GRADIENTS:
            return []
        if not self.transposed:
            return [self.head_dim]
        dims = [self.head_dim, self.value_dim]
        return [dim // 2 if dim > _SUM_REGISTERS and sum(dims) > 2 * _SUM_REGISTERS else dim for dim in dims]

    def slices(self, *dims: int) -> int:
        """Return how many thread blocks share the rows, for these head and value dimensions."""
        return max((-(-dim // width) for dim, width in zip(dims, self.slice_dims, strict=False)), default=1)

    @property
    def options(self) -> tuple[str, ...]:
        defines: dict[str, int] = {"TRANSPOSED": self.transposed, "TENSOR": self.tensor, "CHUNKED": self.chunked}
        defines |= zip(("HEAD_SLICE", "VALUE_SLICE"), [*self.slice_dims, self.value_dim], strict=False)
        return *super().options, *(f"-D{name}={value:d}" for name, value in defines.items())


def tiled_variant(
    source: str,
    element: str,
    dims: tuple[int, int],
    capability: tuple[int, int],
    attention: Attention,
    pairs: str | None = None,
    *,
    transposed: bool = False,
) -> TiledVariant:
    """Return the first variant that fits registers and shared memory. ``attention`` is that of rows over columns."""
    hook = hook_of(attention, pairs)
    if hook and source == GRADIENTS:
        hook += (f"SLOPE={slope_of(attention.score)}",)
    tensor = np.dtype(element).itemsize == 2 and "SQUARES" not in hook
    kind = TiledVariant(source, element, *dims, 0, 0, 0, 0, hook=hook, transposed=transposed, tensor=tensor)
    return _with_tiles(kind, shared_limit_bytes(capability))


@lru_cache(maxsize=64)
def _with_tiles(kind: TiledVariant, limit_bytes: int) -> TiledVariant:
    """Return ``kind`` with the largest tiles that leave a multiprocessor eight warps, or else four."""
    warp_rows = (32, 16) if kind.tensor else (8,) if kind.element == "float64" else (16,)
    for padded, resident, rows, keys, warps in product(_padded(kind), (8, 4), warp_rows, (64, 32), (4, 8)):
        variant = replace(padded, block_rows=warps * rows, block_keys=keys, warps=warps)
        fits = -(-resident // warps) * (_shared_bytes(variant) + _STATIC_BYTES) <= limit_bytes
        if fits and variant.block_rows <= _MAX_ROWS and _fits_registers(variant):
            return replace(variant, shared_bytes=_shared_bytes(variant))
    raise AssertionError("the shortest chunks fit every GPU")


def _padded(kind: TiledVariant) -> Iterator[TiledVariant]:
    """Yield ``kind`` with whole vectors, then with chunks. Gradients prefer long chunks, which need fewer slices."""
    widths, dims = PADDED if kind.tensor else (8, 16, *PADDED), (kind.head_dim, kind.value_dim)
    for chunk in (None, 128, 64) if kind.source == GRADIENTS else (None, 64):
        if (limit := chunk or max(dims)) <= widths[-1]:
            head_dim, value_dim = (min(width for width in widths if width >= min(dim, limit)) for dim in dims)
            yield replace(kind, head_dim=head_dim, value_dim=value_dim, chunked=chunk is not None)


def _fits_registers(variant: TiledVariant) -> bool:
    tiles = 1 + (variant.source == GRADIENTS)
    if variant.block_keys > 32 or variant.block_rows > 16 * variant.warps:
        tiles += bool(variant.hook) + variant.chunked  # the smallest tiles are taken even if they spill
    numbers = variant.block_rows * (sum(variant.slice_dims) + tiles * variant.block_keys) // variant.threads
    return numbers * variant.real.itemsize // 4 <= _TILE_REGISTERS


def _shared_bytes(variant: TiledVariant) -> int:
    """Return the size of the kernel's ``struct Shared``."""
    rows, keys, real = variant.block_rows, variant.block_keys, variant.real.itemsize
    first, second = (
        (rows + (1 if variant.chunked else 2) * keys) * (dim * np.dtype(variant.element).itemsize + 16)
        for dim in (variant.head_dim, variant.value_dim)
    )
    exchange = 16 if variant.tensor else rows * (keys + 8) * real
    own = {GRADIENTS: second + 6 * keys * real + exchange, COLUMN_SUMS: 4 * keys * real, TOP_K: 32 * rows * (8 + real)}
    return first + own[variant.source]
