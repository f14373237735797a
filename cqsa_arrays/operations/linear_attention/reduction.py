"""The three passes of linear attention, as the planner and the engine see them."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields, replace
from fractions import Fraction
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np

from ...planner import Problem
from ...planner.groups import COLUMNS, ROWS
from ...planner.kernel import GpuCode, HostKernel, Slots
from ...planner.protocols import Blocked, OnGpu, Scored, Verified
from ...planner.reduction import Input, Reduction
from ...planner.sample import Expected, Sample
from ...planner.sizes import MEMORY, Buffer, Residency, aligned
from ...scoring.attention import Attention
from ...scoring.masking.intervals import Causal, Full
from ...scoring.ranges import Range
from ...scoring.state_layout import Field
from ...storage.sources.inputs import Inputs
from ...system.arithmetic import ceil_div
from ...system.blas import BLAS_THREAD_BYTES
from ...system.devices import Gpu, describe_gpu
from ...system.lazy_loading import LazyModule
from ..blocks import HostTasks
from .entries import Entries, entries_of
from .products import block_tokens, scratch_elements
from .reference import exact_rows
from .tasks import ChunkTasks
from .variants import MAX_RUNS, RUN, ChunksVariant, chunks_variant, slice_dims

if TYPE_CHECKING:
    import cupy

    from . import cuda, cuda_probe
else:
    cupy = LazyModule("cupy")
    cuda = LazyModule(".cuda", __package__)
    cuda_probe = LazyModule(".cuda_probe", __package__)


@dataclass(frozen=True)
class _Pass(Reduction, Scored, OnGpu, Blocked):
    """``shape`` is (queries, keys, D, Dv). ``decay`` has one number, or one for each key head or query head.

    For the decay, query i counts as token ``i + offset``. ``offsets`` has one number, or one for each batch entry.
    """

    feature_map: str
    decay: tuple[float, ...]
    normalize: bool
    chunk: int
    shape: tuple[int, int, int, int]
    offsets: tuple[int, ...] = (0,)

    is_slow_on_cpu = True  # its many small NumPy calls gain little from more cores

    @property
    def _sum_shape(self) -> tuple[int, int]:
        """The shape of one sum. To normalize, it has a further column for the weights."""
        _, _, dim, value_dim = self.shape
        return dim, value_dim + 1 if self.normalize else value_dim

    def _decays(self, key_heads: int) -> np.ndarray:
        """Return the decays as (key heads, 1), or as (key heads, query heads of each) if they differ within a group."""
        return np.resize(self.decay, max(key_heads, len(self.decay))).reshape(key_heads, -1)

    @property
    def tile_rows(self) -> int:
        return 1

    def block_rows(self, problem: Problem, *, gpu: bool) -> int | None:
        return self.tile_rows

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        if gpu:
            return self._device_workspace(problem, sizes)
        threads = min(sizes.threads, sizes.key_heads * ceil_div(sizes.query_chunk, self.tile_rows))
        scratch, temporaries = self._elements()
        size_bytes = aligned(temporaries * problem.compute_itemsize + BLAS_THREAD_BYTES)
        return (
            Buffer("scratch", "scratch of the blocks", MEMORY, (threads, scratch), problem.compute_dtype),
            Buffer("temporaries", "temporaries", MEMORY, (threads, size_bytes), "uint8"),
        )

    def _elements(self) -> tuple[int, int]:
        return scratch_elements(self.chunk, *self._sum_shape)

    def _device_workspace(self, problem: Problem, sizes: Residency) -> tuple[Buffer, ...]:
        """The table holds the decays, and then either the runs or a flag for each chunk.

        It has room for all batch entries of a group, or for only one if memory is short.
        """
        _, keys, dim, value_dim = self.shape
        batches = 1
        if problem.definition.mask.by_batch and not sizes.lean_scratch:
            batches = max(1, sizes.query_heads // problem.query_heads)
        runs = min(MAX_RUNS, batches * sizes.query_chunk)
        entries_bytes = max(RUN.itemsize * runs, batches * ceil_div(keys, self.chunk))
        table_bytes = self._decays(problem.key_heads).nbytes + entries_bytes
        weights = 0
        if self.normalize and self._keeps_partial_rows(problem):
            _, slice_value_dim = slice_dims(problem.rows.dtype, dim, value_dim)
            slices = ceil_div(value_dim, slice_value_dim)
            weights = sizes.query_heads * sizes.query_chunk * slices
        return (
            Buffer("table", "table of runs", MEMORY, (1, table_bytes), "uint8"),
            Buffer("weights", "sums of weights", MEMORY, (1, weights), problem.compute_dtype),
        )

    def table_bytes(self, problem: Problem, sizes: Residency) -> int:
        """Count a run for each chunk of each batch entry that has its own mask."""
        queries, keys, _, _ = self.shape
        entries = max(1, sizes.query_heads // problem.query_heads) if problem.definition.mask.by_batch else 1
        return entries * ceil_div(max(queries, keys), self.chunk) * RUN.itemsize

    def _keeps_partial_rows(self, problem: Problem) -> bool:
        """Whether a GPU adds the rows of this pass up from several slices of the keys' vectors."""
        _, _, dim, value_dim = self.shape
        slice_dim, _ = slice_dims(problem.rows.dtype, dim, value_dim)
        return self.returns == ("out",) and dim > slice_dim

    def _segments(self, problem: Problem) -> Entries:
        return entries_of(problem.definition.mask, *self.shape[:2])

    def host_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> HostKernel:
        chunks = ChunkTasks(
            self.feature_map, self.normalize, self._decays(problem.key_heads), self._segments(problem), self.chunk,
            max(self.shape[:2]), *self._sum_shape, self.offsets,
        )  # fmt: skip
        [name] = self.returns
        tasks = {"sums": chunks.chunk_sums, "prefixes": chunks.prefix_sums, "out": chunks.outputs}[name]
        without_warnings = np.errstate(all="ignore")  # decorates each task
        return HostTasks(lambda part, state: map(without_warnings, tasks(part, state[name])), slots_of("scratch"))

    def _variant(self, problem: Problem, gpu: Gpu | None = None) -> ChunksVariant:
        """Return the kernel of the chunks for ``gpu``, by default the current one."""
        if gpu is None:
            gpu = describe_gpu(cupy.cuda.runtime.getDevice())
        return chunks_variant(
            problem.rows.dtype, *self.shape[2:], self.feature_map, self.normalize, gpu.capability,
            general=problem.general_kernel,
        )  # fmt: skip

    def load(self, problem: Problem, sizes: Residency, *, gpu: bool) -> None:
        if gpu and self.returns != ("prefixes",):  # the other passes test its kernel, too
            cuda_probe.require_self_test(self._variant(problem), *self.shape[2:])

    def finishes_in_one_launch(self, problem: Problem) -> bool:
        # A job that is saved within a chunk needs the state of its rows.
        return problem.result.place != "file" and not self._keeps_partial_rows(problem)

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode:
        variant = self._variant(problem, gpu)
        if variant.element == "float64":
            similar = "double.cu"
        elif variant.tensor:
            similar = "split.cu"
        else:
            similar = "fma.cuh"
        method = "products on tensor cores" if variant.tensor else "plain arithmetic"
        description = "prefixes.cu, a scan in float64" if self.returns == ("prefixes",) else f"chunks.cu, {method}"
        input_bytes = sum(math.prod(operand.shape) * operand.itemsize for operand in problem.operands)
        moved_bytes = problem.output_bytes + input_bytes
        return GpuCode(self.kind, description, similar, self.tile_rows, pair_bytes=moved_bytes / max(1, problem.pairs))

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        table = next(iter(slots_of("table")), None)
        weights = next(iter(slots_of("weights")), None)
        return cuda.DevicePass(
            problem, cuda.PassLauncher(self._variant(problem), self.chunk, table, weights), self._segments(problem),
            self._decays(problem.key_heads), self.offsets, has_state=sizes.state is not None,
        )  # fmt: skip


@lru_cache(maxsize=16)  # a call asks for its inputs many times
def _earlier(kind: type[_Pass], later: _Pass) -> _Pass:
    """Return the pass of this ``kind`` with the parameters of a ``later`` pass."""
    return kind(*[getattr(later, field.name) for field in fields(later)])


@dataclass(frozen=True)
class ChunkSums(_Pass):
    """The sum of each chunk of keys."""

    kind = "linear_attention.sums"
    returns = ("sums",)
    keeps_library = False

    @property
    def inputs(self) -> tuple[Input, ...]:
        return *(Input(name, ROWS, tokens_per_row=self.chunk) for name in "kv"), Input("q", None)

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return (Field("sums", self._decays(inputs.k.shape[1]).shape[1] * math.prod(self._sum_shape), compute),)

    def oriented(self, problem: Problem) -> Attention:
        return replace(problem.definition, mask=Full())

    def flops_per_pair(self, problem: Problem) -> int:
        return 2 * self.chunk * problem.state.row_elements


@dataclass(frozen=True)
class PrefixSums(_Pass):
    """The sum of the keys before each chunk. Its columns are the same sums as its rows."""

    kind = "linear_attention.prefixes"
    returns = ("prefixes",)
    keeps_library = False

    @property
    def inputs(self) -> tuple[Input, ...]:
        return Input("sums", ROWS, made_by=_earlier(ChunkSums, self)), *(Input(x, None, promoted=False) for x in "qk")

    def checked(self, inputs: Inputs) -> Inputs:
        return inputs.updated(earlier_sums=inputs["sums"])

    def axis_of(self, name: str) -> str | None:
        return COLUMNS if name == "earlier_sums" else super().axis_of(name)

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return (Field("prefixes", inputs["sums"].shape[3], compute),)

    def state(self, problem: Problem) -> tuple[Field, ...]:
        return (Field("prefixes", problem.head_dim, "float64"),)

    def oriented(self, problem: Problem) -> Attention:
        return replace(problem.definition, mask=Causal(-1))

    def flops_per_pair(self, problem: Problem) -> int:
        return ceil_div(4 * problem.head_dim, problem.query_tokens)  # a scan does not visit each pair

    def block_rows(self, problem: Problem, *, gpu: bool) -> None:
        """Each tile of rows scans the columns again, so tiles should be long."""

    def finishes_in_one_launch(self, problem: Problem) -> bool:
        return problem.keys_in_place and super().finishes_in_one_launch(problem)  # then they are one block

    def _elements(self) -> tuple[int, int]:
        return 1, 10 * aligned(math.prod(self._sum_shape))  # five sums in float64


@dataclass(frozen=True)
class LinearAttention(_Pass, Verified):
    """The output of each query, whose only column is its last key."""

    kind = "linear_attention"
    accumulates_in_output = True

    @property
    def inputs(self) -> tuple[Input, ...]:
        given = Input("q", ROWS), Input("k", COLUMNS), Input("v", COLUMNS)
        earlier = _earlier(PrefixSums, self)
        prefixes = Input("prefixes", COLUMNS, promoted=False, made_by=earlier, tokens_per_row=Fraction(1, self.chunk))
        return (*given, prefixes) if self.shape[1] > self.chunk else given

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return (Field("out", inputs.v.shape[3], dtype),)

    def labelled_like(self, output: str) -> tuple[str, str]:
        return "q", "v"

    def oriented(self, problem: Problem) -> Attention:
        return replace(problem.definition, mask=self._segments(problem).last_keys)

    def flops_per_pair(self, problem: Problem) -> int:
        return 4 * math.prod(self._sum_shape) + 2 * block_tokens(*self._sum_shape) * sum(self._sum_shape)

    @property
    def tile_rows(self) -> int:
        return self.chunk

    def of_rows(self, rows: Range) -> LinearAttention:
        offsets = tuple(offset + rows.start for offset in self.offsets)
        return replace(self, offsets=offsets, shape=(len(rows), *self.shape[1:]))

    def reference(self, sample: Sample) -> dict[str, Expected]:
        decays = self._decays(sample.inputs.k.shape[1])
        return {"out": exact_rows(sample, self.feature_map, decays, self.offsets, self.normalize)}
