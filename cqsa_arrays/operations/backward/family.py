"""The ``FamilyKernel`` of gradients: one launch for the statistics, and one for the fused pass."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ...kernels.cpu.descriptor import Descriptor
from ...kernels.cpu.tiles import folded_heads
from ...planner import Plan
from ...planner.kernel import InputBlock
from ...planner.whole_plan import FamilyKernel
from ...scoring.attention import Attention
from ...scoring.masking.base import Mask
from ...scoring.ranges import Range
from ..panels import SINGLE_TABLE_MASKS
from .cpu import Launcher
from .workspace import host_workspace


class GradientFamily:
    """Computes the members of a family with the work items and the scratch of the ``plan`` of the largest."""

    def __init__(self, statistics: FamilyKernel, plan: Plan) -> None:
        sizes = plan.chosen.residency
        self._statistics = statistics
        self._launcher = Launcher(plan.problem, sizes, host_workspace(plan.problem, sizes)[0].slot_bytes)

    def takes_mask(self, mask: Mask, lengths: tuple[int, ...]) -> bool:
        return type(mask) in SINGLE_TABLE_MASKS

    def has_moderate_points(self, inputs: Mapping[str, np.ndarray]) -> bool:
        return True

    def run(self, attention: Attention, inputs: Mapping[str, np.ndarray], outputs: Mapping[str, np.ndarray]) -> bool:
        q = inputs["q"]
        k = inputs["k"]
        v = inputs["v"]
        batch, heads, rows, _ = q.shape
        m, normalizer, delta = np.zeros((3, batch, heads, rows, 1), q.dtype)
        statistics = {"acc": np.empty(inputs["grad_output"].shape, q.dtype), "m": m, "l": normalizer}
        self._statistics.run(attention, inputs, statistics)

        for gradient in outputs.values():
            gradient.fill(0)
        queries = InputBlock(Range(0, rows), {**inputs, **statistics, "delta": delta, "dq": outputs["dq"]})
        keys = InputBlock(Range(0, k.shape[2]), {"k": k, "dk": outputs["dk"], "dv": outputs["dv"]})
        folds_heads = folded_heads(rows, heads // k.shape[1], mask_by_head=False) > 1
        pairs = inputs.get("bias"), inputs.get("mask1")
        launch = Descriptor(q, 0, ((0, k, v),), attention, *pairs, folds_heads=folds_heads)
        self._launcher.run(launch, queries, [keys], None)
        return True
