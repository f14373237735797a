"""Choose the tiles of chunks.cu. They fit 64 KiB of shared memory, so every GPU has the same."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache, lru_cache

import numpy as np

from ...kernels.cuda.capabilities import has_products
from ...kernels.cuda.variant import Variant
from ...system.arithmetic import ceil_div

TILE_TOKENS = 32
# A launch has at most this many runs.
MAX_RUNS = 1024
# ``struct Run`` of chunks.cu.
RUN = np.dtype(
    [*((name, "i8") for name in ("row", "rows", "key", "keys", "sums", "gap")), ("is_causal", "i4"), ("batch", "i4")]
)
# With fewer warps, each thread would copy too much of a tile.
_MIN_WARPS = 4


@dataclass(frozen=True)
class ChunksVariant(Variant):
    """A variant of chunks.cu or prefixes.cu. The head and value dimensions are those of a slice."""

    feature_map: str = "identity"
    normalize: bool = False
    tensor: bool = False

    @property
    def options(self) -> tuple[str, ...]:
        flags = f"-DNORMALIZE={self.normalize:d}", f"-DTENSOR={self.tensor:d}"
        return *super().options, f"-DFEATURE={self.feature_map.upper()}", *flags


def slice_dims(element: str, dim: int, value_dim: int) -> tuple[int, int]:
    """Return the dimensions of keys and values in a slice, whose sums a thread block keeps in registers."""
    max_dim, max_value_dim = {"float64": (32, 32), "float32": (128, 64)}.get(element, (128, 128))
    slice_dim = min(max_dim, max(16, 1 << (dim - 1).bit_length()))
    value_slices = ceil_div(value_dim, max_value_dim)
    return slice_dim, 16 * ceil_div(value_dim, 16 * value_slices)


@lru_cache(maxsize=64)
def chunks_variant(
    element: str,
    dim: int,
    value_dim: int,
    feature_map: str,
    normalize: bool,
    capability: tuple[int, int],
    *,
    general: bool = False,
) -> ChunksVariant:
    """Return the kernel of the first and the last pass. The ``general`` one uses no tensor cores."""
    dim, value_dim = slice_dims(element, dim, value_dim)
    tensor = has_products(element, capability) and not general
    real_bytes = max(4, np.dtype(element).itemsize)
    operand_bytes = 2 if tensor else real_bytes
    # Each warp owns 16 columns of the sum, and one more warp owns the sum of the weights.
    owner_warps = value_dim // 16 + (1 if normalize else 0)
    # ``struct Shared``: each token has a row of q, k, v and pairs, each with 16 bytes of padding.
    tile_bytes = TILE_TOKENS * ((2 * dim + 16 * owner_warps + TILE_TOKENS) * operand_bytes + 4 * 16)
    shared_bytes = tile_bytes + 4 * (TILE_TOKENS + 1) * real_bytes  # its four vectors of factors
    variant = ChunksVariant(
        "chunks.cu", element, dim, value_dim, TILE_TOKENS, TILE_TOKENS, max(_MIN_WARPS, owner_warps), shared_bytes,
        feature_map=feature_map, normalize=normalize, tensor=tensor,
    )  # fmt: skip
    # Small variants put two blocks on a multiprocessor: one computes while the other waits at a barrier.
    return replace(variant, blocks=2 if variant.warps <= 5 and dim <= 64 else 1)


@cache
def prefixes_variant(dtype: str) -> ChunksVariant:
    """Return the kernel of the second pass, for sums of ``dtype``."""
    return ChunksVariant("prefixes.cu", dtype, 0, 0, 0, 0, 8, 0)
