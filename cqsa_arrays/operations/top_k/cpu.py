"""The best keys on the CPU."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import numpy as np

from ...kernels.selection import part_of
from ...planner import Problem
from ...planner.reduction import Part
from ...planner.sizes import Residency
from ...scoring.expressions.integers import values
from ...scoring.masking.condition import Condition
from ...scoring.state_layout import State
from .ranking import best_of
from .sizes import Scratch


def load_kernel(problem: Problem, scratch: Scratch) -> None:
    """NumPy needs no compiled code."""


class HostTopK:
    """The HostKernel of ``TopK``."""

    def __init__(self, problem: Problem, sizes: Residency, scratch: Scratch, memory: Sequence[np.ndarray]) -> None:
        self._rows = scratch.rows

    @np.errstate(all="ignore")
    def accumulate(self, part: Part, state: State) -> None:
        blocks = [block.part(tokens) for block in part.columns for tokens in block.tokens.split(256)]
        attention, mask = part.attention, part.attention.mask
        for rows, block in product(map(part.rows.part, part.rows.tokens.split(self._rows)), blocks):
            queries, keys = (np.arange(one.tokens.start, one.tokens.stop) for one in (rows, block))
            at, pairs = np.s_[:, :, rows.tokens.within(part.rows.tokens)], (slice(None), block.tokens.slice)
            base = attention.score.of_vectors(
                rows["q"].astype("f8"), block["k"].repeat(rows["q"].shape[1] // block["k"].shape[1], 1)
            )
            bias = part_of(rows.arrays.get("bias", np.zeros((1, 1))), *pairs)
            bounds = (layer.bounds(rows.tokens)[..., None] for layer in mask.layers)
            seen = np.any([(low <= keys) & (keys < high) for low, high in bounds], axis=0) & (bias != -np.inf)
            if isinstance(mask, Condition):
                seen = seen & (
                    values(mask.node, rows.tokens, block.tokens, [part_of(a, *pairs) for a in rows.masks]) != 0
                )
            new = np.where(seen, attention.of_pairs(base, 0.0, queries, keys)[0] + bias, -np.inf).astype(
                rows["q"].dtype
            )
            scores, indices = state["scores"][at], state["indices"][at]
            both = np.append(scores, new, 3), np.append(indices, np.broadcast_to(keys, new.shape), 3)
            scores[...], indices[...] = best_of(*both, scores.shape[3])
        for _ in np.ndindex(state["scores"].shape[:2]):
            part.done(part.rows.tokens)

    def close(self) -> None:
        """There are no threads."""
