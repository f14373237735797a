"""The ``FamilyKernel`` of ``top_k``: one launch of ``search`` in the thread pool's scratch, into the results."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from ...kernels.cpu.descriptor import Form, Owners
from ...kernels.cpu.tiles import folded_heads
from ...planner import Plan
from ...planner.whole_plan import MAX_PREPARED_LAUNCHES
from ...scoring.attention import Attention
from ...scoring.masking.base import Mask
from ..panels import SINGLE_TABLE_MASKS
from .cpu import NO_ORDER, SearchLaunch, by_products, factors_of, load_kernel
from .magnitudes import ModerateRange
from .sizes import SearchScratch


class TopKFamily:
    """Computes the members of a family with the code and the scratch of the ``plan`` of the largest.

    All members have that code, because ``MAX_SINGLE_ROWS`` is the last number of its magnitude.
    """

    def __init__(self, plan: Plan, count: int) -> None:
        problem = plan.problem
        self._threads = plan.chosen.residency.threads
        self._scratch = SearchScratch(problem, plan.chosen.residency, count)
        self._code = load_kernel(problem, self._scratch)
        self._factors = factors_of(problem)
        self._moderate = ModerateRange.of(
            problem.attention.score, problem.compute_dtype, problem.key_tokens, problem.head_dim
        )
        self._launches: dict[int, SearchLaunch] = {}

    def takes_mask(self, mask: Mask, lengths: tuple[int, ...]) -> bool:
        return type(mask) in SINGLE_TABLE_MASKS

    def has_moderate_points(self, inputs: Mapping[str, np.ndarray]) -> bool:
        return self._moderate.holds(inputs["q"]) and self._moderate.holds(inputs["k"])

    def run(self, attention: Attention, inputs: Mapping[str, np.ndarray], outputs: Mapping[str, np.ndarray]) -> bool:
        q = inputs["q"]
        k = inputs["k"]
        no_values = k[..., :0]
        bias = inputs.get("bias")
        booleans = inputs.get("mask1")
        _, heads, rows, _ = q.shape
        launch = self._launches.get(rows)
        if launch is None:
            scored = by_products(attention) if self._code.screens else attention
            folds_heads = folded_heads(rows, heads // k.shape[1], mask_by_head=False) > 1
            by_rows = bool(self._code.score_rows)
            form = Form(q, 0, no_values, scored, bias is not None, booleans is not None, by_rows, folds_heads)
            launch = SearchLaunch(form, self._scratch, self._code, self._factors, self._threads)
            if len(self._launches) >= MAX_PREPARED_LAUNCHES:
                self._launches.clear()
            self._launches[rows] = launch

        scores = outputs["scores"]
        scores.fill(-np.inf)
        outputs["indices"].fill(-1)
        owners: Owners = []
        fields, layer_count = launch.form.filled(owners, q, ((0, k, no_values),), attention, bias, booleans)
        launch.run(fields, layer_count, k.shape[2], outputs, NO_ORDER, self._scratch.size_bytes)
        # The cause of a NaN may be an error. ``argmax`` finds NaN, and takes a fifth of the time of ``max``.
        return not math.isnan(scores.item(scores.argmax()))
