"""The GPU side of the reductions whose CUDA kernel is built on ``kernels/cuda/tiled``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from ..kernels.cuda.bounds import bounded_layers, slot_shape
from ..kernels.cuda.capabilities import MAX_MULTIPROCESSORS
from ..kernels.cuda.parts import resident_pairs
from ..kernels.cuda.score import layout_of
from ..kernels.cuda.tiled.call import max_parts
from ..kernels.cuda.tiled.variants import TiledVariant, tiled_variant
from ..kernels.selection import DEVICE_TILE_ROWS, TILE_KEYS
from ..planner import Problem
from ..planner.groups import COLUMNS
from ..planner.kernel import VECTOR, GpuCode, Slots
from ..planner.protocols import Compiled, OnGpu, Scored
from ..planner.reduction import Reduction
from ..planner.sizes import MEMORY, Buffer, Residency, aligned
from ..scoring.attention import Attention
from ..scoring.masking.condition import is_computed
from ..system.devices import Gpu, describe_gpu
from ..system.forks import LazyModule
from ..system.lazy import plan_cache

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


@dataclass(frozen=True)
class TiledReduction(Reduction, Scored, Compiled, OnGpu):
    """A reduction whose CUDA kernel is a ``cuda_family``. Subclasses add the CPU to ``workspace`` and ``load``."""

    cuda_family: ClassVar[type[TiledVariant]]
    cpu_kernels = (VECTOR,)

    def require_vector_kernel(self, problem: Problem) -> None:
        """Test the kernel of attention, from whose parts those of these reductions are built."""
        self_test.require_sound(problem.compute_dtype)

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        attention, rows = _attention(problem), sizes.query_chunk
        mask, streams = attention.mask, 2
        heads = max(sizes.query_heads, sizes.key_heads)
        if not mask.shares_launches or _saves_bounds(sizes):
            heads = 1
        bounds = slot_shape(mask, heads, max(problem.query_heads, problem.key_heads), rows)
        numbers = layout_of(attention, max(sizes.query_heads, sizes.key_heads), problem.head_dim).ends[-1]
        tile = min(rows, DEVICE_TILE_ROWS) * min(sizes.key_chunk, TILE_KEYS)
        kept_bytes = self._kept_bytes(problem, sizes)
        room = aligned(kept_bytes or self._parts(problem, sizes) * sizes.query_heads * rows * problem.state.row_bytes)
        term = "kept weights" if kept_bytes else "states of parts"
        return (
            Buffer("bounds", "bounds of the rows", MEMORY, (streams * bool(bounded_layers(mask)), *bounds), "int64"),
            Buffer(
                "numbers", "numbers of the scores", MEMORY, (streams * bool(numbers), 1, numbers), problem.compute_dtype
            ),
            Buffer("mask tiles", "mask tiles", MEMORY, (int(is_computed(mask)), 1, tile), "bool"),
            Buffer("room", term, MEMORY, (streams * bool(room), room), "uint8"),
        )

    def _kept_bytes(self, problem: Problem, sizes: Residency) -> int:
        """Return the bytes that the first slice of long vectors keeps for the others. They change no bit."""
        keys, is_transposed = min(problem.key_tokens, sizes.key_chunk * sizes.key_slots), problem.axes["q"] == COLUMNS
        pairs = resident_pairs(sizes.query_heads, sizes.query_chunk, keys) * max(
            1, sizes.key_heads // sizes.query_heads
        )
        dims = problem.head_dim, problem.value_dim
        return (
            0
            if sizes.lean_scratch
            else self.cuda_family.kept_bytes(problem.q.dtype, dims, pairs, transposed=is_transposed)
        )

    def _parts(self, problem: Problem, sizes: Residency) -> int:
        """Return for how many parts of the columns a launch has states, or 0. Parts change no bit of the result."""
        if not self.cuda_family.divides_columns or sizes.lean_scratch:
            return 0
        rows = sizes.query_heads * sizes.query_chunk
        keys = min(problem.key_tokens, sizes.key_chunk * sizes.key_slots)
        key_bytes = sizes.key_heads * keys * problem.head_dim * problem.k.itemsize
        room_bytes = key_bytes if problem.keys_in_place else key_bytes // 8  # copied keys compete for the budget
        fitting = room_bytes // (rows * problem.state.row_bytes)
        wanted = 2 * MAX_MULTIPROCESSORS * 128 // max(128, rows)  # two blocks of 128 rows on each
        parts = min(wanted, max_parts(keys, problem.state.fields[0].width or 1), fitting)
        return parts if parts > 1 else 0

    def load(self, problem: Problem, sizes: Residency, *, gpu: bool) -> None:
        tiled_launches.require_sound(problem, self._variant(problem), _attention(problem))

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode:
        variant = self._variant(problem, gpu)
        dims = problem.head_dim, problem.value_dim
        repeats = 0 if self._kept_bytes(problem, sizes) else variant.slices(*dims) - 1  # of all scores
        work = 1 + repeats * 2 * sum(dims) / problem.flops_per_pair
        parts = max(1, self._parts(problem, sizes))
        return GpuCode(variant.source, str(variant), variant.similar, variant.block_rows, work=work, key_parts=parts)

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        return tiled_launches.TiledKernel(
            problem, self._variant(problem), _attention(problem), slots_of, saves_bounds=_saves_bounds(sizes)
        )

    def _variant(self, problem: Problem, gpu: Gpu | None = None) -> TiledVariant:
        """Return the kernel for ``gpu``, by default the current one."""
        if gpu is None:
            gpu = describe_gpu(cupy.cuda.runtime.getDevice())
        return tiled_variant(
            self.cuda_family, problem.q.dtype, (problem.head_dim, problem.value_dim), gpu.capability,
            _attention(problem), problem.bias_dtype, transposed=problem.axes["q"] == COLUMNS,
            general=problem.general_kernel,
        )  # fmt: skip
