"""Choose the tiles of a kernel that is built on block.cuh."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import product
from pathlib import Path
from typing import ClassVar

import numpy as np

from ....scoring.attention import Attention
from ..probe import Probe
from ..score import hook_of
from ..variant import Variant
from ..variants import PADDED, shared_limit_bytes
from .probe import TiledProbe

# Registers of a thread for sums and pairs together. More would spill.
_TILE_REGISTERS = 160
_STATIC_BYTES, _MAX_ROWS = 1024, 128


@dataclass(frozen=True)
class TiledVariant(Variant):
    """A variant of block.cuh, which describes the flags. Each kernel has a subclass in the folder of its operation."""

    # The file of the kernel, its tiles of pairs in registers, and the lengths of chunks of long vectors, best first.
    file: ClassVar[Path]
    pair_tiles: ClassVar[int] = 1
    chunk_dims: ClassVar[tuple[int, ...]] = (64,)

    transposed: bool = False
    tensor: bool = False
    chunked: bool = False

    def __str__(self) -> str:
        method = "products on tensor cores" if self.tensor else "plain arithmetic"
        return f"{self.source}, {method}, {self.block_rows} rows x {self.block_keys} columns at once"

    @property
    def path(self) -> str | Path:
        return self.file

    @property
    def real(self) -> np.dtype:
        """The type of the arithmetic."""
        return np.dtype("f8" if self.element == "float64" else "f4")

    @property
    def slice_dims(self) -> list[int]:
        """The coordinates of each vector of the state that one thread block sums."""
        return []

    def slices(self, *dims: int) -> int:
        """Return how many thread blocks share the rows, for these head and value dimensions."""
        return max((-(-dim // width) for dim, width in zip(dims, self.slice_dims, strict=False)), default=1)

    @property
    def options(self) -> tuple[str, ...]:
        defines: dict[str, int] = {"TRANSPOSED": self.transposed, "TENSOR": self.tensor, "CHUNKED": self.chunked}
        defines |= zip(("HEAD_SLICE", "VALUE_SLICE"), [*self.slice_dims, self.value_dim], strict=False)
        return *super().options, *(f"-D{name}={value:d}" for name, value in defines.items())

    @staticmethod
    def hook_for(attention: Attention, pairs: str | None) -> tuple[str, ...]:
        """Return the macros of score.cuh."""
        return hook_of(attention, pairs)

    def vector_bytes(self, dim: int) -> int:
        """Return the size of block.cuh's ``Vectors<dim>``."""
        vectors = self.block_rows + (1 if self.chunked else 2) * self.block_keys
        return vectors * (dim * np.dtype(self.element).itemsize + 16)

    def struct_bytes(self) -> int:
        """Return the size of the kernel's ``struct Shared``."""
        raise NotImplementedError

    def probe(self, probe: Probe) -> TiledProbe:
        """Return the inputs of the self-test, and what the kernel must compute from them."""
        raise NotImplementedError


def tiled_variant(
    family: type[TiledVariant],
    element: str,
    dims: tuple[int, int],
    capability: tuple[int, int],
    attention: Attention,
    pairs: str | None = None,
    *,
    transposed: bool = False,
) -> TiledVariant:
    """Return the first variant that fits registers and shared memory. ``attention`` is that of rows over columns."""
    hook = family.hook_for(attention, pairs)
    tensor = np.dtype(element).itemsize == 2 and "SQUARES" not in hook
    kind = family(family.file.name, element, *dims, 0, 0, 0, 0, hook=hook, transposed=transposed, tensor=tensor)
    return _with_tiles(kind, shared_limit_bytes(capability))


@lru_cache(maxsize=64)
def _with_tiles(kind: TiledVariant, limit_bytes: int) -> TiledVariant:
    """Return ``kind`` with the largest tiles that leave a multiprocessor eight warps, or else four."""
    warp_rows = (32, 16) if kind.tensor else (8,) if kind.element == "float64" else (16,)
    for padded, resident, rows, keys, warps in product(_padded(kind), (8, 4), warp_rows, (64, 32), (4, 8)):
        variant = replace(padded, block_rows=warps * rows, block_keys=keys, warps=warps)
        fits = -(-resident // warps) * (variant.struct_bytes() + _STATIC_BYTES) <= limit_bytes
        if fits and variant.block_rows <= _MAX_ROWS and _fits_registers(variant):
            return replace(variant, shared_bytes=variant.struct_bytes())
    raise AssertionError("the shortest chunks fit every GPU")


def _padded(kind: TiledVariant) -> Iterator[TiledVariant]:
    """Yield ``kind`` with whole vectors, then with chunks."""
    widths, dims = PADDED if kind.tensor else (8, 16, *PADDED), (kind.head_dim, kind.value_dim)
    for chunk in (None, *kind.chunk_dims):
        if (limit := chunk or max(dims)) <= widths[-1]:
            head_dim, value_dim = (min(width for width in widths if width >= min(dim, limit)) for dim in dims)
            yield replace(kind, head_dim=head_dim, value_dim=value_dim, chunked=chunk is not None)


def _fits_registers(variant: TiledVariant) -> bool:
    tiles = variant.pair_tiles
    if variant.block_keys > 32 or variant.block_rows > 16 * variant.warps:
        tiles += bool(variant.hook) + variant.chunked  # the smallest tiles are taken even if they spill
    numbers = variant.block_rows * (sum(variant.slice_dims) + tiles * variant.block_keys) // variant.threads
    return numbers * variant.real.itemsize // 4 <= _TILE_REGISTERS
