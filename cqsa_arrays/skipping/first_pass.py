"""Decides whether looking for negligible pairs pays. ``window`` and ``points`` do that in one pass over the inputs."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from ..scoring.attention import Attention
from ..scoring.masking.algebra import is_listed
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance, DotProduct, Score
from ..storage.inputs import Inputs
from ..system.lazy import lazy_attribute
from .boxes import MAX_NODES
from .reading import Resources, Side
from .verdict import Relevance, Verdict

# The first pass must save this many pairs for each token that it reads: of a search for points, and of a window.
MIN_TOKEN_PAIRS: Mapping[type[Score], int] = {Distance: 6000, DotProduct: 250}
# A GPU computes distances and products so many times as fast as the host that makes the pass.
GPU_SPEEDS: Mapping[type[Score], int] = {Distance: 128, DotProduct: 512}
# It must also save the time of planning twice, in operations of the CPU. An exponential counts as many as the second.
MIN_SAVED_FLOPS, EXP_FLOPS = 4e9, 32
# A sparse mask costs more for each pair, so it must leave no more than this share.
MAX_LIVE_SHARE = 0.75
# A mask with more intervals for each row is sparse already, and slow to intersect.
MAX_LAYERS = 4
# The share of the budget for temporary arrays, and the least that is left to the plan.
RESERVED_SHARE = 1 / 8
SAMPLE_POINTS = 64


def has_bounds(attention: Attention, inputs: Inputs, *, on_gpu: bool, at_any_size: bool) -> bool:
    """Whether the scores can be bounded, and are enough to try. An array or a formula can hide or raise any key."""
    score, mask = attention.score, attention.mask
    if (type(score) is Distance) != (attention.bias is None) or score.formula is not None or inputs.bias is not None:
        return False
    (batch, heads, rows, _), keys = inputs.q.shape, inputs.k.shape[2]
    if batch * heads * rows * keys <= (0 if at_any_size else _cost(inputs.q.shape, keys, score, on_gpu)):
        return False
    return not isinstance(mask, Condition) and is_listed(mask) and len(mask.layers) <= MAX_LAYERS


def _cost(shape: Sequence[int], keys: int, score: Score, on_gpu: bool, passes: int = 1) -> float:
    """Return the pairs that take as long as planning twice, or as so many ``passes`` for queries of ``shape``."""
    batch, heads, rows, dim = shape
    reading = passes * batch * heads * (rows + keys) * MIN_TOKEN_PAIRS[type(score)]
    return max(reading, MIN_SAVED_FLOPS / (4 * dim + EXP_FLOPS)) * (GPU_SPEEDS[type(score)] if on_gpu else 1)


@dataclass(frozen=True)
class FirstPass(ABC):
    """The first pass of a problem that ``has_bounds``.

    It may keep ``room_bytes`` of the host's memory, less a reserve. ``outputs`` says of each output whether it lies
    along the keys. Only if it ``may_sort`` can the kernel take tokens in another order.
    """

    attention: Attention
    relevance: Relevance
    queries: Side
    keys: Side
    outputs: Mapping[str, bool]
    room_bytes: int
    threads: int
    on_gpu: bool
    may_sort: bool
    scratch: str | None = None
    keys_are_rows: bool = False  # the plan then transposes the mask

    def may_pay(self) -> bool:
        """Whether the pass may pay and fits the budget, by shapes and parameters alone."""
        return self._resources.size_bytes <= self.room_bytes * RESERVED_SHARE and self._saves(0)

    @abstractmethod
    def sample_pays(self) -> bool:
        """Whether a sample of the tokens lets the pass seem worth trying."""

    @abstractmethod
    def describe(self) -> str:
        """Say what may be skipped. Nothing is read."""

    @abstractmethod
    def _decide(self) -> Verdict | None:
        """Read the inputs, and return the pairs that may matter; None if they cannot be listed."""

    @abstractmethod
    def _repeat(self, method: object, parameters: list[int]) -> Verdict | None:
        """Return the verdict with these ``parameters``, if they are valid."""

    def run(self) -> Verdict | None:
        """Return the pairs that may matter; None if that saves too little."""
        verdict = self._decide()
        return verdict if verdict and self._count(verdict.live) <= MAX_LIVE_SHARE * self._pairs else None

    def repeat(self, stored: object) -> Verdict | None:
        """Return the verdict that a job has ``stored``; None if that cannot be one of this problem."""
        match stored:
            case {"method": method, "parameters": [_, *_] as parameters}:
                if all(type(x) is int and -1 <= x < 2**60 for x in parameters):
                    return self._repeat(method, list(parameters))
        return None

    @lazy_attribute
    def _resources(self) -> Resources:
        token_bytes = max(self.queries.token_bytes, self.keys.token_bytes)
        return Resources.within(int(self.room_bytes * RESERVED_SHARE), self.threads, MAX_NODES * token_bytes)

    @lazy_attribute
    def _pairs(self) -> int:
        return self._count(self.attention.mask)

    def _count(self, mask: Mask) -> int:
        batch, heads, rows, _ = self.queries.points.shape
        tokens = Range(0, rows), Range(0, self.keys.tokens)
        counts = batch if mask.by_batch else 1, heads if mask.by_head else 1
        return batch * heads // math.prod(counts) * sum(mask.of(*head).pairs(*tokens) for head in np.ndindex(counts))

    def _saves(self, live_pairs: float, passes: int = 1) -> bool:
        """Whether leaving ``live_pairs`` would pay for so many ``passes``."""
        cost = _cost(self.queries.points.shape, self.keys.tokens, self.attention.score, self.on_gpu, passes)
        return live_pairs <= min(MAX_LIVE_SHARE * self._pairs, self._pairs - cost)

    def _is_usable(self, mask: Mask) -> bool:
        """The transpose of too many ranges would be evaluated pair by pair."""
        return not (self.keys_are_rows and isinstance(mask.transposed(), Condition))
