"""The product of a kernel matrix and some columns, from the state of attention."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from ...planner import Problem
from ...planner.kernel import Slots
from ...planner.sizes import Residency
from ...scoring.block_statistics import BlockStatistics
from ...scoring.state_layout import State
from ...skipping.verdict import NORMALIZER, Relevance
from ...system.lazy_loading import LazyModule
from ..attention.reduction import SoftmaxAttention

if TYPE_CHECKING:
    from . import cuda
else:
    cuda = LazyModule(".cuda", __package__)


@dataclass(frozen=True)
class KernelProduct(SoftmaxAttention):
    """The sum of the values, weighted by ``exp(score)``: ``acc * exp(m)``."""

    # By default, one search serves all values. ``accuracy`` finds the rows for which that is not enough.
    relevance: Relevance = field(default=NORMALIZER, repr=False)  # type: ignore[misc]

    kind = "kernel_matrix"
    accumulates_in_output = needs_pairs = calibrates = takes_patches = takes_strips = is_mean = False

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        return cuda.DeviceProduct(problem, sizes, slots_of)

    def finishes_in_one_launch(self, problem: Problem) -> bool:
        return False  # such a launch divides by the sum of the weights

    @np.errstate(all="ignore")
    def finalize(self, state: State, name: str, *, in_place: bool = False) -> Any:
        statistics = BlockStatistics(**state)
        product = statistics.acc * np.exp(statistics.m)[..., None]
        product[statistics.saw_no_key] = 0
        return product
