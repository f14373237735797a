"""Choose the tiles of a kernel that is built on block.cuh."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import product
from typing import ClassVar

import numpy as np

from ....scoring.attention import Attention
from ....system.arithmetic import ceil_div, round_up
from ..capabilities import HOPPER, has_products, shared_limit_bytes
from ..probe import Expected, Probe
from ..score import hook_of
from ..variant import PADDED, Variant

# Registers of a thread for sums and pairs together. More would spill.
_TILE_REGISTERS = 160
_STATIC_BYTES = 1024
_MAX_ROWS = 128


@dataclass(frozen=True, slots=True, eq=False)
class TiledProbe:
    """The inputs and the empty ``state`` of a self-test. ``expected`` says what a computed state should be."""

    queries: dict[str, np.ndarray]
    keys: dict[str, np.ndarray]
    state: list[np.ndarray]
    expected: Callable[[Sequence[np.ndarray]], Expected]


@dataclass(frozen=True)
class TiledVariant(Variant):
    """A variant of block.cuh, which describes the flags. Each kernel has a subclass in its operation."""

    file: ClassVar[str]  # the kernel's source file
    pair_tiles: ClassVar[int] = 1  # how many tiles of pairs it holds in registers
    # The length and the stages of chunks, best first.
    chunk_shapes: ClassVar[tuple[tuple[int, int], ...]] = (64, 2), (64, 1)
    # Whether thread blocks can share the columns of a row, each with its own state; a second launch merges these.
    divides_columns: ClassVar[bool] = False
    # The longest vectors that the kernel multiplies by groups of warps (groups.cuh), where the GPU can.
    max_group_dim: ClassVar[int] = 0

    transposed: bool = False
    tensor: bool = False
    chunked: bool = False
    warp_groups: bool = False

    def __str__(self) -> str:
        return f"{self.source}, {self.method}, {self.block_rows} rows x {self.block_keys} columns at once"

    @property
    def method(self) -> str:
        """How the kernel computes its products, as plans show it."""
        return "products on tensor cores" if self.tensor else "plain arithmetic"

    @property
    def architecture(self) -> str | None:
        return "sm_90a" if self.warp_groups else None

    @property
    def real(self) -> np.dtype:
        """The type of the arithmetic."""
        return np.dtype("f8" if self.element == "float64" else "f4")

    @property
    def slice_dims(self) -> list[int]:
        """The coordinates of each vector of the state that one thread block sums."""
        return []

    @property
    def kept_tile_bytes(self) -> int:
        """The bytes of each tile that the first slice stores for the other slices; only ``GradientsVariant`` has it."""
        raise NotImplementedError

    @staticmethod
    def kept_bytes(element: str, dims: tuple[int, int], pairs: int, *, transposed: bool) -> int:
        """Return the most bytes that the first slice stores for ``pairs``, with any tiles; 0 if that gains little."""
        return 0

    def slices(self, *dims: int) -> int:
        """Return how many thread blocks share the rows, for these head and value dimensions."""
        return max((ceil_div(dim, width) for dim, width in zip(dims, self.slice_dims, strict=False)), default=1)

    @property
    def options(self) -> tuple[str, ...]:
        defines: dict[str, int] = {"TRANSPOSED": self.transposed, "TENSOR": self.tensor, "CHUNKED": self.chunked}
        defines["WARP_GROUPS"] = self.warp_groups
        defines |= zip(("HEAD_SLICE", "VALUE_SLICE"), [*self.slice_dims, self.value_dim], strict=False)
        return *super().options, *(f"-D{name}={value:d}" for name, value in defines.items())

    @property
    def similar(self) -> str:
        """The attention kernel whose measured speed the planner uses to estimate this kernel's time."""
        return "half.cu" if self.tensor else "fma.cuh"

    def refined(self, attention: Attention, pairs: str | None) -> TiledVariant:
        """Return this kernel, whose tiles are not chosen yet, or a faster one that computes the same."""
        return self

    @staticmethod
    def hook_for(attention: Attention, pairs: str | None) -> tuple[str, ...]:
        """Return the macros of score.cuh."""
        return hook_of(attention, pairs)

    def vector_bytes(self, dim: int) -> int:
        """Return the size of block.cuh's ``Vectors<dim>``."""
        vectors = self.block_rows + (1 if self.chunked else 2) * self.block_keys
        if self.warp_groups:
            return vectors * ceil_div(dim, 64) * 128
        return vectors * (dim * np.dtype(self.element).itemsize + 16)

    def struct_bytes(self) -> int:
        """Return the size of the kernel's ``struct Shared``."""
        raise NotImplementedError

    def candidates(self) -> Iterator[tuple[TiledVariant, int]]:
        """Yield the tiles that fit the registers, best first, each with the warps that a multiprocessor must hold."""
        warp_rows: tuple[int, ...]
        if self.tensor:
            warp_rows = (32, 16)
        elif self.element == "float64":
            warp_rows = (8,)
        else:
            warp_rows = (16,)
        for padded, resident, rows, keys, warps in product(_padded(self), (8, 4), warp_rows, (64, 32), (4, 8)):
            variant = replace(padded, block_rows=warps * rows, block_keys=keys, warps=warps)
            if variant.block_rows <= _MAX_ROWS and _fits_registers(variant):
                yield variant, resident

    def probe_inputs(self, probe: Probe) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
        """Return the inputs along the queries and the keys. The queries of ``probe`` become the rows."""
        row_shape = (*probe.q.shape[:3], probe.v.shape[3])
        row_values = np.random.default_rng(3).standard_normal(row_shape).astype(probe.q.dtype)
        if self.transposed:
            q, gradient = probe.k, probe.v
            k, v = probe.q, row_values
        else:
            q, gradient = probe.q, row_values
            k, v = probe.k, probe.v
        pairs = {name: array for name, array in (("bias", probe.bias), ("mask1", probe.shown)) if array is not None}
        pairs = {name: array.swapaxes(2, 3) if self.transposed else array for name, array in pairs.items()}
        return {"q": q, "grad_output": gradient, **pairs}, {"k": k, "v": v}

    def probe(self, probe: Probe) -> TiledProbe:
        """Return the inputs of the self-test, and what the kernel must compute from them.

        Every subclass implements this, except that of attention, which uses ``probe`` as it is.
        """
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
    general: bool = False,
) -> TiledVariant:
    """Return the first variant that fits registers and shared memory. ``attention`` is that of rows over columns.

    ``general``: take neither groups of warps nor a ``refined`` kernel, because these do not work on this GPU.
    """
    hook = family.hook_for(attention, pairs)
    tensor = has_products(element, capability) and "SQUARES" not in hook
    kind = family(family.file, element, *dims, 0, 0, 0, 0, hook=hook, transposed=transposed, tensor=tensor)
    if general:
        return with_tiles(kind, shared_limit_bytes(capability))
    if tensor and capability == HOPPER and max(dims) <= family.max_group_dim:
        return _for_warp_groups(kind)
    return with_tiles(kind.refined(attention, pairs), shared_limit_bytes(capability))


def _for_warp_groups(kind: TiledVariant) -> TiledVariant:
    """Return ``kind`` for groups.cuh. Wider tiles read the rows from shared memory less often."""
    variant = replace(next(_padded(kind)), block_rows=128, warps=8, warp_groups=True)
    variant = replace(variant, block_keys=128 if sum(variant.slice_dims) <= 128 and not kind.hook else 64)
    return replace(variant, shared_bytes=round_up(variant.struct_bytes(), 1024))  # the alignment of atoms


@lru_cache(maxsize=64)
def with_tiles(kind: TiledVariant, limit_bytes: int) -> TiledVariant:
    """Return the first of the ``candidates`` of ``kind`` that fits shared memory."""
    for variant, resident in kind.candidates():
        resident_blocks = ceil_div(resident, variant.warps)
        if resident_blocks * (variant.struct_bytes() + _STATIC_BYTES) <= limit_bytes:
            return replace(variant, shared_bytes=variant.struct_bytes())
    raise AssertionError("the shortest chunks fit every GPU")


def _padded(kind: TiledVariant) -> Iterator[TiledVariant]:
    """Yield ``kind`` with whole vectors, then with chunks."""
    widths = PADDED if kind.tensor else (8, 16, *PADDED)
    dims = (kind.head_dim, kind.value_dim)
    for chunk, stages in ((None, 1), *kind.chunk_shapes):
        limit = chunk or max(dims)
        if limit <= widths[-1]:
            head_dim, value_dim = (min(width for width in widths if width >= min(dim, limit)) for dim in dims)
            yield replace(kind, head_dim=head_dim, value_dim=value_dim, chunked=chunk is not None, stages=stages)


def _fits_registers(variant: TiledVariant) -> bool:
    """Return whether a thread's sums and tiles of pairs fit its registers."""
    tiles = variant.pair_tiles
    # The smallest tiles are accepted even if a hook or chunks make them spill.
    if variant.block_keys > 32 or variant.block_rows > 16 * variant.warps:
        if variant.hook:
            tiles += 1
        if variant.chunked:
            tiles += 1
    numbers = variant.block_rows * (sum(variant.slice_dims) + tiles * variant.block_keys) // variant.threads
    return numbers * variant.real.itemsize // 4 <= _TILE_REGISTERS
