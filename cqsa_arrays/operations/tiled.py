"""The GPU side of the reductions whose CUDA kernel is built on ``kernels/cuda/tiled``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from ..kernels.cuda.bounds import bounded_layers, slot_shape
from ..kernels.cuda.capabilities import MAX_MULTIPROCESSORS
from ..kernels.cuda.mask_tiling import MaskTiling, PairExtent, kernel_attention, tile_table_bytes
from ..kernels.cuda.parts import resident_pairs
from ..kernels.cuda.score import layout_of
from ..kernels.cuda.tiled.call import TILED_STREAMS, max_parts
from ..kernels.cuda.tiled.variants import TiledVariant, tiled_variant
from ..planner import Problem
from ..planner.buffers import device_tiling, keys_at_once, mask_buffers
from ..planner.groups import COLUMNS
from ..planner.kernel import VECTOR, GpuCode, Slots
from ..planner.protocols import Compiled, OnGpu, Scored
from ..planner.reduction import Reduction
from ..planner.sizes import MEMORY, Buffer, Residency, aligned
from ..scoring.attention import Attention
from ..system.caches import plan_cache
from ..system.devices import Gpu, describe_gpu
from ..system.lazy_loading import LazyModule

if TYPE_CHECKING:
    import cupy

    from ..engine.cuda import tiled as tiled_launches
    from ..kernels.cpu import self_test
else:
    cupy = LazyModule("cupy")
    tiled_launches = LazyModule("..engine.cuda.tiled", __package__)
    self_test = LazyModule("..kernels.cpu.self_test", __package__)

_transposed = plan_cache(maxsize=4)(Attention.transposed)  # the planner asks for each candidate


def _attention(problem: Problem) -> Attention:
    """Return the exact attention of rows over columns, by query head."""
    return _transposed(problem.definition) if problem.axes["q"] == COLUMNS else problem.definition


def _saves_bounds(sizes: Residency) -> bool:
    """Whether the query heads of a single key head get a launch for each of their masks, to save memory."""
    return sizes.lean_scratch and sizes.query_heads == 1


def _bounds(problem: Problem, sizes: Residency) -> Buffer:
    """Return the slots for each row's interval of columns, for all heads whose masks share a launch."""
    mask = _attention(problem).mask
    heads = max(sizes.query_heads, sizes.key_heads)  # if keys own the rows, the plan swaps these names
    launch_heads = heads if mask.shares_launches and not _saves_bounds(sizes) else 1
    shape = slot_shape(mask, launch_heads, max(problem.query_heads, problem.key_heads), sizes.query_chunk)
    return Buffer(
        "bounds", "bounds of the rows", MEMORY, (TILED_STREAMS if bounded_layers(mask) else 0, *shape), "int64"
    )


def _tiling(problem: Problem, sizes: Residency) -> MaskTiling | None:
    return device_tiling(problem, sizes, _attention(problem).mask, _bounds(problem, sizes).size_bytes)


@dataclass(frozen=True)
class TiledReduction(Reduction, Scored, Compiled, OnGpu):
    """A reduction whose CUDA kernel is a ``cuda_family``. Subclasses add the CPU to ``workspace`` and ``load``."""

    cuda_family: ClassVar[type[TiledVariant]]
    cpu_kernels = (VECTOR,)

    def require_vector_kernel(self, problem: Problem) -> None:
        """Test the CPU kernel of attention, because the CPU kernels of these reductions are built from its parts."""
        self_test.require_self_test(problem.compute_dtype)

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        """Return the buffers on a GPU, whatever ``gpu`` is. A buffer that the problem does not need has no slots."""
        attention = _attention(problem)
        rows = sizes.query_chunk
        heads = max(sizes.query_heads, sizes.key_heads)  # if keys own the rows, the plan swaps these names
        numbers = layout_of(attention, heads, problem.head_dim).size(TILED_STREAMS)  # see ``ScoreMemory``

        # One buffer holds either the weights that slices of long gradients share, or top-k's states of divided keys.
        kept_bytes = self._kept_bytes(problem, sizes)
        if kept_bytes:
            room_term = "kept weights"
            room_bytes = aligned(kept_bytes)
        else:
            room_term = "states of parts"
            room_bytes = aligned(self._parts(problem, sizes) * sizes.query_heads * rows * problem.state.row_bytes)
        return (
            *mask_buffers(_bounds(problem, sizes), _tiling(problem, sizes)),
            Buffer("numbers", "numbers of the scores", MEMORY, (1 if numbers else 0, numbers), problem.compute_dtype),
            Buffer("room", room_term, MEMORY, (TILED_STREAMS if room_bytes else 0, room_bytes), "uint8"),
        )

    def table_bytes(self, problem: Problem, sizes: Residency) -> int:
        attention = _attention(problem)
        mask = attention.mask
        heads = max(sizes.query_heads, sizes.key_heads)  # if keys own the rows, the plan swaps these names
        entry_heads = max(problem.query_heads, problem.key_heads)
        number_bytes = layout_of(attention, heads, problem.head_dim).slot_size * problem.compute_itemsize
        if _tiling(problem, sizes) is None:
            masks, bounds = slot_shape(mask, heads, entry_heads, problem.query_tokens)
            return number_bytes + bounded_layers(mask) * masks * bounds * 8  # int64
        whole = PairExtent(problem.batch, entry_heads, problem.query_tokens, problem.key_tokens)
        group = whole._replace(batch=max(1, heads // entry_heads), heads=min(heads, entry_heads))
        return number_bytes + tile_table_bytes(mask, whole, group)

    def _kept_bytes(self, problem: Problem, sizes: Residency) -> int:
        """Return the size of the weights that the first slice of long vectors stores for the other slices.

        Results are the same with and without them.
        """
        if sizes.lean_scratch:
            return 0
        keys = keys_at_once(problem, sizes)
        heads_per_row = max(1, sizes.key_heads // sizes.query_heads)
        pairs = resident_pairs(sizes.query_heads, sizes.query_chunk, keys) * heads_per_row
        dims = problem.head_dim, problem.value_dim
        return self.cuda_family.kept_bytes(problem.q.dtype, dims, pairs, transposed=problem.axes["q"] == COLUMNS)

    def _parts(self, problem: Problem, sizes: Residency) -> int:
        """Return into how many parts a launch may divide its columns, or 0. Results do not depend on this number."""
        if not self.cuda_family.divides_columns or sizes.lean_scratch:
            return 0
        rows = sizes.query_heads * sizes.query_chunk
        keys = keys_at_once(problem, sizes)
        key_bytes = sizes.key_heads * keys * problem.head_dim * problem.k.itemsize
        room_bytes = key_bytes if problem.unpaged_keys_in_place else key_bytes // 8  # copies compete for the budget
        fitting = room_bytes // (rows * problem.state.row_bytes)
        wanted = 2 * MAX_MULTIPROCESSORS * 128 // max(128, rows)  # two blocks of 128 rows on each multiprocessor
        parts = min(wanted, max_parts(keys, problem.state.fields[0].width or 1), fitting)
        return parts if parts > 1 else 0

    def load(self, problem: Problem, sizes: Residency, *, gpu: bool) -> None:
        tiled_launches.require_self_test(problem, self._variant(problem, sizes), _attention(problem))

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode:
        variant = self._variant(problem, sizes, gpu)
        dims = problem.head_dim, problem.value_dim
        # Without kept weights, each further slice computes all scores again.
        repeats = 0 if self._kept_bytes(problem, sizes) else variant.slices(*dims) - 1
        work = 1 + repeats * 2 * sum(dims) / problem.flops_per_pair
        parts = max(1, self._parts(problem, sizes))
        return GpuCode(
            variant.source, str(variant), variant.similar, variant.block_rows, work=work, key_parts=parts,
            resident_blocks=variant.resident_blocks(gpu.capability),
        )  # fmt: skip

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        return tiled_launches.TiledKernel(
            problem, self._variant(problem, sizes), _attention(problem), slots_of, saves_bounds=_saves_bounds(sizes),
            tiling=_tiling(problem, sizes),
        )  # fmt: skip

    def _variant(self, problem: Problem, sizes: Residency, gpu: Gpu | None = None) -> TiledVariant:
        """Return the kernel for ``gpu``, by default the current one."""
        if gpu is None:
            gpu = describe_gpu(cupy.cuda.runtime.getDevice())
        attention = kernel_attention(_attention(problem), lean=sizes.lean_scratch)
        return tiled_variant(
            self.cuda_family, problem.q.dtype, (problem.head_dim, problem.value_dim), gpu.capability,
            attention, problem.bias_dtype, transposed=problem.axes["q"] == COLUMNS,
            general=problem.general_kernel,
        )  # fmt: skip
