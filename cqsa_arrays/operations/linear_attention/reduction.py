"""The three passes of linear attention, as the planner and the engine see them."""

from __future__ import annotations

import math
from dataclasses import astuple, dataclass, replace
from fractions import Fraction
from typing import Any

import numpy as np

from ...planner import Problem
from ...planner.candidates import DEVICE_PART_TILES
from ...planner.groups import COLUMNS, ROWS
from ...planner.reduction import Blocked, Expected, GpuCode, HostKernel, Input, OnGpu, Reduction, Sample, Scored, Slots
from ...planner.sizes import MEMORY, Buffer, Residency, aligned
from ...scoring.attention import Attention
from ...scoring.masking.intervals import Causal, Full
from ...scoring.state_layout import Field
from ...storage.inputs import Inputs
from ...system.blas import BLAS_THREAD_BYTES
from ...system.devices import Gpu
from ...system.forks import preload
from ..blocks import HostTasks, Tasks, cupy_code
from .products import block_tokens, scratch_elements
from .reference import exact_rows
from .segments import last_keys, segments_of
from .tasks import ChunkTasks


@dataclass(frozen=True)
class _Pass(Reduction, Scored, OnGpu, Blocked):
    """``shape`` is (queries, keys, D, Dv). ``decay`` has one number, or one for each key head or query head.

    It counts query i as token ``i + offset``, with one of the ``offsets`` for all batch entries or for each.
    """

    feature_map: str
    decay: tuple[float, ...]
    normalize: bool
    chunk: int
    shape: tuple[int, int, int, int]
    offsets: tuple[int, ...] = (0,)

    def __post_init__(self) -> None:
        for name in ("decay", "shape", "offsets"):  # records have lists
            object.__setattr__(self, name, tuple(getattr(self, name)))

    @property
    def _sum_shape(self) -> tuple[int, int]:
        return self.shape[2], self.shape[3] + self.normalize

    def _decays(self, key_heads: int) -> np.ndarray:
        return np.resize(self.decay, max(key_heads, len(self.decay))).reshape(key_heads, -1)

    @property
    def tile_rows(self) -> int:
        return 1

    def block_rows(self, problem: Problem, *, gpu: bool) -> int | None:
        return self.tile_rows

    def _division(self, sizes: Residency, gpu: bool) -> tuple[int, int]:
        """Return the threads, and the tokens of a task. A GPU takes several chunks at once."""
        chunks = sizes.key_heads * -(-sizes.query_chunk // self.tile_rows)
        if gpu:
            return 1, self.chunk << min(DEVICE_PART_TILES, chunks).bit_length() - 1
        return min(sizes.threads, chunks), self.chunk

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        threads, tokens = self._division(sizes, gpu)
        scratch, temporaries = self._elements(tokens, gpu)
        size_bytes = aligned(temporaries * problem.compute_itemsize + (0 if gpu else BLAS_THREAD_BYTES))
        return (
            Buffer("scratch", "scratch of the blocks", MEMORY, (threads, scratch), problem.compute_dtype),
            Buffer("temporaries", "temporaries", MEMORY, (threads, size_bytes), "uint8"),
        )

    def _elements(self, tokens: int, gpu: bool) -> tuple[int, int]:
        return scratch_elements(tokens, *self._sum_shape, gpu=gpu)

    def _tasks(self, xp: Any, problem: Problem, sizes: Residency) -> Tasks:
        entries = segments_of(problem.definition.mask, problem.batch, *self.shape[:2])
        chunks = ChunkTasks(
            xp, self.feature_map, self.normalize, self._decays(problem.key_heads), entries, self.chunk,
            self._division(sizes, xp is not np)[1], max(self.shape[:2]), *self._sum_shape, self.offsets,
        )  # fmt: skip
        [name] = self.returns
        tasks = {"sums": chunks.chunk_sums, "prefixes": chunks.prefix_sums, "out": chunks.outputs}[name]
        return lambda part, state: map(np.errstate(all="ignore"), tasks(part, state[name]))

    def host_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> HostKernel:
        return HostTasks(self._tasks(np, problem, sizes), slots_of("scratch"))

    @property
    def uses_cublas(self) -> bool:
        return True

    def load(self, problem: Problem, sizes: Residency, *, gpu: bool) -> None:
        if gpu:
            preload(f"{__package__}.cuda").require_sound(self.feature_map, problem.compute_dtype)

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode:
        return cupy_code(problem)

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        return preload(f"{__package__}.cuda").DeviceTasks(
            problem, self._tasks(preload("cupy"), problem, sizes), slots_of
        )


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
        return Input("sums", ROWS, made_by=ChunkSums(*astuple(self))), *(Input(x, None, promoted=False) for x in "qk")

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
        return -(-4 * problem.head_dim // problem.query_tokens)  # a scan does not visit each pair

    def block_rows(self, problem: Problem, *, gpu: bool) -> None:
        """Each tile of rows scans the columns again, so tiles should be long."""

    def _elements(self, tokens: int, gpu: bool) -> tuple[int, int]:
        return 1, 10 * aligned(math.prod(self._sum_shape))  # five sums in float64


@dataclass(frozen=True)
class LinearAttention(_Pass):
    """The output of each query, whose only column is its last key."""

    kind = "linear_attention"
    accumulates_in_output = True

    @property
    def inputs(self) -> tuple[Input, ...]:
        given, earlier = (Input("q", ROWS), Input("k", COLUMNS), Input("v", COLUMNS)), PrefixSums(*astuple(self))
        prefixes = Input("prefixes", COLUMNS, promoted=False, made_by=earlier, tokens_per_row=Fraction(1, self.chunk))
        return (*given, prefixes) if self.shape[1] > self.chunk else given

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return (Field("out", inputs.v.shape[3], dtype),)

    def labelled_like(self, output: str) -> tuple[str, str]:
        return "q", "v"

    def oriented(self, problem: Problem) -> Attention:
        entries = segments_of(problem.definition.mask, problem.batch, *self.shape[:2])
        return replace(problem.definition, mask=last_keys(entries, self.shape[0]))

    def flops_per_pair(self, problem: Problem) -> int:
        return 4 * math.prod(self._sum_shape) + 2 * block_tokens(*self._sum_shape) * sum(self._sum_shape)

    @property
    def tile_rows(self) -> int:
        return self.chunk

    def reference(self, sample: Sample) -> dict[str, Expected]:
        decays = self._decays(sample.inputs.k.shape[1])
        return {"out": exact_rows(sample, self.feature_map, decays, self.offsets, self.normalize)}
