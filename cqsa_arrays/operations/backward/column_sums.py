"""Column sums take two passes: queries own the normalizers of the softmax, then keys own the sums."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from ...kernels.cpu.tiles import BLOCK_KEYS, SPAN_KEYS
from ...planner import Problem
from ...planner.groups import COLUMNS, ROWS
from ...planner.protocols import Verified
from ...planner.reduction import Input
from ...planner.sizes import Residency
from ...scoring.masking.condition import is_computed
from ...scoring.state_layout import Field
from ...storage.sources.converted import RepeatedHeads
from ...storage.sources.inputs import Inputs
from ...system.arithmetic import ceil_div
from ...system.lazy_loading import LazyModule
from ..attention.reduction import MAX_DIM, statistics_fields
from .cuda import ColumnSumsVariant
from .reduction import SavedStatistics, WeightedSums
from .workspace import PADDED_KEYS, item_rows

if TYPE_CHECKING:
    from . import cpu
else:
    cpu = LazyModule(".cpu", __package__)

# A thread may keep this many bytes of scores. They must fit its caches, and stay in the thread pool's memory.
MAX_KEPT_BYTES = 2 << 20


@dataclass(frozen=True)
class Normalizers(SavedStatistics):
    """The statistics m and l, without values."""

    kind = "column_sums.forward"
    returns = "m", "l"
    accumulates_in_output = False

    @property
    def inputs(self) -> tuple[Input, ...]:
        return super().inputs[:2]

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return statistics_fields(0, compute)[1:]


_M = Input("m", COLUMNS, promoted=False, scalars=True, made_by=Normalizers(), copied=True)
_INPUTS = Input("k", ROWS), Input("q", COLUMNS), _M, replace(_M, name="l")


@dataclass(frozen=True)
class ColumnSums(WeightedSums, Verified):
    """The sum of ``exp(score - m) / l`` over the queries that see a key.

    Each query head has its own sums, so the plan's rows repeat the heads of k. Only a GPU copies them for that.
    """

    kind = "column_sums"
    cuda_family = ColumnSumsVariant
    returns = ("sums",)
    may_round_results = True

    @property
    def inputs(self) -> tuple[Input, ...]:
        return _INPUTS

    def checked(self, inputs: Inputs) -> Inputs:
        times = inputs.q.shape[1] // inputs.k.shape[1]
        return inputs if times == 1 else inputs.updated(k=RepeatedHeads(inputs.k, times))

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return (Field("sums", None, compute),)

    def labelled_like(self, output: str) -> tuple[str, str]:
        return "k" if output == "sums" else "q", ""

    def output_heads(self, inputs: Inputs) -> int:
        return inputs.q.shape[1]

    def flops_per_pair(self, problem: Problem) -> int:
        return 2 * problem.head_dim

    def host_step(self, problem: Problem, sizes: Residency, plan_bytes: int) -> Any:
        mask = problem.definition.mask
        keys = problem.query_tokens  # keys own the rows
        if mask.by_batch or mask.by_head or is_computed(mask) or keys > SPAN_KEYS or problem.head_dim > MAX_DIM:
            return None
        blocks = ceil_div(keys, BLOCK_KEYS) * len(mask.layers)
        kept_bytes = blocks * (1 + PADDED_KEYS) * item_rows(problem, sizes) * problem.compute_itemsize
        return cpu.WholeSums(problem, sizes, plan_bytes, kept_bytes) if kept_bytes <= MAX_KEPT_BYTES else None
