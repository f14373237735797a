"""The passes of the backward computation.

With the statistics (acc, m, l) of the forward pass, a pair has the weight ``P = exp(score - m) / l``, and its score the
gradient ``P * (grad_output . v - delta)``, where ``delta = grad_output . acc / l``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache, reduce
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from ...engine.whole_step import HostStep
from ...planner import Problem
from ...planner.groups import COLUMNS, ROWS
from ...planner.kernel import VECTOR, HostKernel, Slots
from ...planner.protocols import Fusing, Verified
from ...planner.reduction import Input, Reduction
from ...planner.sample import Expected, Sample
from ...planner.sizes import Buffer, Residency
from ...planner.whole_plan import FamilyKernel, HasFamilies, WholeKernel
from ...scoring.attention import Attention
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import intervals_of
from ...scoring.masking.head_masks import HeadMasks, head_masks
from ...scoring.state_layout import Field, State
from ...skipping.verdict import WEIGHTS
from ...storage.sources.inputs import Inputs
from ...system.caches import plan_cache
from ...system.errors import ArgumentError
from ...system.lazy_loading import LazyModule
from ..attention.reduction import Statistics
from ..tiled import TiledReduction
from .cuda import GradientsVariant
from .reference import exact_sums, with_delta
from .workspace import ITEM_ROWS, host_workspace, item_rows

if TYPE_CHECKING:
    from . import cpu, family
else:
    cpu = LazyModule(".cpu", __package__)
    family = LazyModule(".family", __package__)

# With more queries for each key, its running sums are kept in float64.
MAX_NARROW_TERMS = 1 << 16
_GRADIENT = Input("grad_output", None, like_result=True)


@dataclass(frozen=True)
class SavedStatistics(Statistics):
    """The forward pass. It keeps m and l apart, because a rounded log-sum-exp loses log(l) beside a huge score."""

    kind = "backward.forward"
    relevance = WEIGHTS  # the later passes keep these weights, so m, l and acc must include them
    returns_state = False
    needs_panels = True
    cpu_kernels = (VECTOR,)

    @property
    def inputs(self) -> tuple[Input, ...]:
        return *super().inputs, _GRADIENT


@dataclass(frozen=True)
class WeightedSums(TiledReduction):
    """Sums over pairs whose weights are known. Either the queries or the keys own the rows."""

    needs_pairs = False
    relevance = WEIGHTS  # kernels treat negligible weights as 0, also in the sums of a key
    item_rows = ITEM_ROWS[0]

    def oriented(self, problem: Problem) -> Attention:
        if problem.axes["q"] == ROWS:
            return problem.definition
        mask = _queries_of_keys(intervals_of(problem.definition.mask), problem.heads_per_row)
        return Attention(mask, problem.definition.score)

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        if gpu:
            return super().workspace(problem, sizes, gpu=gpu)
        return host_workspace(problem, sizes)

    def load(self, problem: Problem, sizes: Residency, *, gpu: bool) -> None:
        if gpu:
            super().load(problem, sizes, gpu=gpu)
        else:
            cpu.load_kernel(problem)

    def host_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> HostKernel:
        return cpu.HostSums(problem, sizes, slots_of)

    @np.errstate(all="ignore")
    def merge(self, state: State, other: State) -> State:
        for name, array in state.items():
            # Each lane that has visited a row has its complete delta, so deltas only fill in the missing ones.
            is_added = array == 0 if name == "delta" else True
            np.add(array, other[name], out=array, where=is_added)
        return state

    def reference(self, sample: Sample) -> dict[str, Expected]:
        return exact_sums(sample)


@plan_cache(maxsize=4)  # a call plans each pass more than once
def _queries_of_keys(mask: Mask, group: int) -> Mask:
    """Return intervals with all queries that see a key, in any of the ``group`` heads that use it."""
    transposed = intervals_of(mask.transposed())
    if not (isinstance(transposed, HeadMasks) and transposed.by_head):
        return transposed

    def union(masks: Sequence[Mask]) -> Mask:
        return reduce(lambda a, b: intervals_of(a | b), dict.fromkeys(masks))

    return head_masks([[union(row[h : h + group]) for h in range(0, len(row), group)] for row in transposed.masks])


@dataclass(frozen=True)
class Gradients(WeightedSums, Fusing, Verified):
    """A pass of the backward computation. With ``normalized`` statistics, as from an output file, l is 1 and absent."""

    returns: ClassVar[tuple[str, ...]] = "dq", "dk", "dv"
    cuda_family = GradientsVariant
    operation = "backward"
    normalized: bool = False

    def statistics(self, along: str, *, copied: bool) -> tuple[Input, ...]:
        """Return the inputs m and l."""
        m = Input("m", along, promoted=False, scalars=True, made_by=SavedStatistics(), copied=copied)
        return (m,) if self.normalized else (m, replace(m, name="l"))

    def checked(self, inputs: Inputs) -> Inputs:
        expected = *inputs.q.shape[:3], inputs.v.shape[3]
        layout = inputs.q.layout.of_result
        for name, argument in (("grad_output", "grad_output"), ("acc", "forward")):
            source = inputs.named.get(name)
            if source is not None and source.shape != expected:
                found = f"the shape {inputs.given_shape(name)}"
                wanted = f"that of the result of attention, {inputs.unmerged(layout.physical_shape(expected))}"
                if not inputs.batch_axes:  # no layout has several
                    found += f" in the layout {source.layout}"
                    wanted += f" in the layout {layout}"
                raise ArgumentError(argument, found, wanted)
        return inputs

    def labelled_like(self, output: str) -> tuple[str, str]:
        if output not in Gradients.returns:
            return "q", ""
        name = output.removeprefix("d")
        return name, name

    def row_owners(self) -> tuple[Reduction, ...]:
        return QueryGradients(), KeyGradients(self.normalized)

    @np.errstate(divide="ignore")  # rows without keys
    def as_stored(self, outputs: State) -> State:
        if self.normalized and "l" in outputs:
            outputs["m"] += np.log(outputs.pop("l"))
        return outputs

    def row_statistics(self, first_outputs: State, inputs: Inputs, arithmetic: str) -> State:
        return with_delta(first_outputs, inputs["grad_output"], arithmetic)


@dataclass(frozen=True)
class QueryGradients(Gradients):
    """Queries own dq. Each part also sets the delta of its rows."""

    kind = "backward.queries"
    returns: ClassVar[tuple[str, ...]] = "dq", "delta"
    accumulates_in_output = True

    @property
    @cache  # noqa: B019 - it has only two values, and calls ask often
    def inputs(self) -> tuple[Input, ...]:
        given = Input("q", ROWS), Input("k", COLUMNS), Input("v", COLUMNS), replace(_GRADIENT, along=ROWS)
        acc = Input("acc", ROWS, promoted=False, made_by=SavedStatistics())
        return *given, acc, *self.statistics(ROWS, copied="dk" in self.returns)

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return Field("dq", inputs.q.shape[3], dtype), Field("delta", None, compute)

    def state(self, problem: Problem) -> tuple[Field, ...]:
        return Field("dq", problem.head_dim, problem.compute_dtype), Field("delta", None, problem.compute_dtype)

    def flops_per_pair(self, problem: Problem) -> int:
        return 4 * problem.head_dim + 2 * problem.value_dim


@dataclass(frozen=True)
class KeyGradients(Gradients):
    """Keys own dk and dv. A file also gets dq, and the numbers of each query with which ``verify`` checks a key."""

    kind = "backward.keys"

    @property
    @cache  # noqa: B019 - it has only two values, and calls ask often
    def inputs(self) -> tuple[Input, ...]:
        given = Input("k", ROWS), Input("v", ROWS), Input("q", COLUMNS), replace(_GRADIENT, along=COLUMNS)
        dq = Input("dq", None, promoted=False, made_by=QueryGradients(self.normalized), copied=True)
        delta = replace(dq, name="delta", along=COLUMNS, scalars=True)
        return *given, dq, delta, *self.statistics(COLUMNS, copied=True)

    @property
    def fused(self) -> Reduction:
        return FusedGradients(self.normalized)

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return _key_fields(inputs, dtype)

    def flops_per_pair(self, problem: Problem) -> int:
        return 4 * (problem.head_dim + problem.value_dim) * problem.heads_per_row


@dataclass(frozen=True)
class FusedGradients(QueryGradients, HasFamilies):
    """Both passes in one, with five products instead of seven: queries own dq, and also add to dk and dv."""

    kind = "backward.fused"
    returns = Gradients.returns
    also_in_file = ("delta",)

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        dq, delta = super().outputs(inputs, dtype, compute, in_file=in_file)
        return (dq, delta) if in_file else (dq,)

    def column_outputs(self, inputs: Inputs, dtype: str) -> tuple[Field, ...]:
        return _key_fields(inputs, dtype)

    def column_dtype(self, problem: Problem) -> str:
        return "float64" if problem.query_tokens * problem.heads_per_key > MAX_NARROW_TERMS else problem.compute_dtype

    def flops_per_pair(self, problem: Problem) -> int:
        return 6 * problem.head_dim + 4 * problem.value_dim

    def max_work(self, inputs: Inputs, attention: Attention) -> tuple[int, int]:
        pairs, forward_flops = SavedStatistics().max_work(inputs, attention)
        return pairs, 4 * forward_flops  # of both passes

    def family_kernel(self, kernels: Sequence[WholeKernel], inputs: Inputs) -> FamilyKernel | None:
        *forward, step = kernels
        if not forward or not isinstance(step, HostStep) or len(step.groups) > 1:
            return None
        # Work items and the type of the sums decide bits, so they must be those of the smallest calls.
        problem = step.problem
        if item_rows(problem, step.plan.chosen.residency) > ITEM_ROWS[0]:
            return None
        if problem.query_tokens * problem.heads_per_key > MAX_NARROW_TERMS:
            return None
        statistics = SavedStatistics().family_kernel(forward, inputs)
        return None if statistics is None else family.GradientFamily(statistics, step.plan)


def _key_fields(inputs: Inputs, dtype: str) -> tuple[Field, ...]:
    return Field("dk", inputs.k.shape[3], dtype), Field("dv", inputs.v.shape[3], dtype)
