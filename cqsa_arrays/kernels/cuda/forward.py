"""The tiles of forward.cu, the general kernel of attention for problems that no specialised kernel takes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import product

import numpy as np

from ...scoring.scores.score import Distance
from .capabilities import has_products, shared_limit_bytes
from .tiled.variants import TiledVariant, with_tiles
from .variant import FORWARD, PADDED

# Registers of a thread for sums and pairs. More would spill.
_TILE_REGISTERS = 192
# The longest vectors that are multiplied at once without tensor cores: a longer running sum loses digits.
_LONGEST_PLAIN = 128


class ForwardVariant(TiledVariant):
    """A variant of forward.cu. Its ``value_dim`` is 0 if there are no values."""

    file = FORWARD

    @property
    def span_keys(self) -> int:
        if self.tensor:
            return 8192
        return 512 if self.element == "float64" else 128

    def struct_bytes(self) -> int:
        values = self.block_keys * (self.value_dim * np.dtype(self.element).itemsize + 16)
        exchange = 16 if self.tensor else self.block_rows * (self.block_keys + 8) * self.real.itemsize
        return self.stages * self.vector_bytes(self.head_dim) + (values + exchange if self.value_dim else 0)

    def candidates(self) -> Iterator[tuple[TiledVariant, int]]:
        """Yield the tiles that fit the registers, best first, each with the warps that a multiprocessor must hold.

        Large register tiles come before unchunked vectors, because loads from shared memory limit small tiles.
        ``tensor`` says whether tensor cores multiply.
        """
        widths = PADDED if self.tensor else (8, 16, *PADDED)
        value_dim = 0
        if self.value_dim:
            # Pad the values to the next width. Longer ones are computed in slices of the largest.
            value_dim = next((width for width in widths if width >= self.value_dim), widths[-1])
        warp_rows: tuple[int, ...]
        if self.tensor:
            warp_rows = (32, 16)
        elif self.element == "float64":
            warp_rows = (16, 8)
        else:
            warp_rows = (32, 16, 8)
        # The rows and keys of one warp.
        tiles = [*product(warp_rows[:2], (64,)), *product(warp_rows[1:], (32, 16))]
        resident_warps = 8, 4
        block_warps = 4, 8
        for resident, (rows, keys), padded, warps in product(resident_warps, tiles, self._padded(widths), block_warps):
            pair_tiles = 2 if padded.chunked else 1  # the second holds the sums of earlier chunks
            # The numbers that each of the warp's 32 threads holds.
            numbers = rows * (value_dim + keys * pair_tiles) // 32
            registers = numbers * self.real.itemsize // 4  # a register has 4 bytes
            if not self.tensor:
                registers += rows  # plain arithmetic also holds 16 bytes of each row
            if registers <= _TILE_REGISTERS:
                tiled = replace(padded, value_dim=value_dim, block_rows=warps * rows, block_keys=keys, warps=warps)
                yield tiled, resident

    def _padded(self, widths: tuple[int, ...]) -> Iterator[ForwardVariant]:
        """Yield this kernel with whole vectors, then with ever shorter chunks."""
        if self.head_dim <= (widths[-1] if self.tensor else _LONGEST_PLAIN):
            yield replace(self, head_dim=next(width for width in widths if width >= self.head_dim), stages=1)
        for chunk_bytes, stages in ((256, 2), (128, 2), (128, 1)):
            chunk = chunk_bytes // np.dtype(self.element).itemsize
            if chunk < self.head_dim:
                yield replace(self, head_dim=chunk, chunked=True, stages=stages)


def has_one_factor(score: Distance) -> bool:
    """Return whether the kernel may scale each sum of squares instead of each difference.

    That needs one bandwidth for all coordinates, in a range where underflow has no effect.
    """
    return score.formula is None and len(set(score.bandwidth)) == 1 and 2.0**-20 < score.bandwidth[0] < 2.0**100


def forward_variant(
    dtype: str, head_dim: int, value_dim: int, capability: tuple[int, int], *, distances: bool = False
) -> TiledVariant:
    """Return the kernel without its hook.

    >>> print(forward_variant("float32", 4096, 0, (9, 0)))
    forward.cu, plain arithmetic, 128 rows x 64 columns at once
    """
    tensor = has_products(dtype, capability) and not distances
    kind = ForwardVariant(FORWARD, dtype, head_dim, value_dim, 0, 0, 0, 0, tensor=tensor)
    return with_tiles(kind, shared_limit_bytes(capability))
