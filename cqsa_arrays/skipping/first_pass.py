"""Decides whether looking for negligible pairs pays, and does so in one pass over the inputs."""

from __future__ import annotations

import math
import sys
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, cast

import numpy as np

from ..scoring.attention import Attention
from ..scoring.masking.algebra import is_listed
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance, DotProduct, Score
from ..storage.inputs import Inputs
from ..storage.source import content_key
from ..system.lazy import lazy_attribute
from . import window
from .boxes import MAX_NODES
from .points import RUN_BYTES, SAMPLE_POINTS, Search
from .reading import MIN_SLICE_BYTES, Resources, Side, read_block
from .sorting import MAX_TOKENS, Sorting
from .verdict import SORTED, STORED, WINDOW, Relevance, Verdict

# The first pass must save this many pairs for each token that it reads: of a search for points, and of a window.
MIN_SEARCH_PAIRS, MIN_WINDOW_PAIRS = 6000, 250
# A GPU computes distances and products so many times as fast as the host that makes the pass.
GPU_SPEEDS: Mapping[type[Score], int] = {Distance: 128, DotProduct: 512}
# It must also save the time of planning twice, in operations of the CPU. An exponential counts as many as the second.
MIN_SAVED_FLOPS, EXP_FLOPS = 4e9, 32
# A sparse mask costs more for each pair, so it must leave no more than this share.
MAX_LIVE_SHARE = 0.75
# So many pairs of a sample must be negligible.
MIN_FAR_SHARE = 0.5
# A mask with more intervals for each row is sparse already, and slow to intersect.
MAX_LAYERS = 4
# Queries that share a search: a panel of the CPU kernel, or a part of a GPU's launch; more if there are too many.
CPU_LEAF, GPU_LEAF, MAX_LEAVES = 48, 384, 1 << 19
# The distances that a sorted query computes for each key that it needs. The host of a GPU has no time for them.
PROBES = 3
# The share of the budget for temporary arrays, and the least that is left to the plan.
RESERVED_SHARE = 1 / 8


def has_bounds(attention: Attention, inputs: Inputs, *, on_gpu: bool, at_any_size: bool) -> bool:
    """Whether the scores can be bounded, and are enough to try. An array or a formula can hide or raise any key."""
    score, mask = attention.score, attention.mask
    if (type(score) is Distance) != (attention.bias is None) or score.formula is not None or inputs.bias is not None:
        return False
    (batch, heads, rows, dim), keys = inputs.q.shape, inputs.k.shape[2]
    least = 0 if at_any_size else _min_saved_pairs(batch * heads * (rows + keys) * MIN_WINDOW_PAIRS, dim, score, on_gpu)
    if batch * heads * rows * keys <= least:
        return False
    return not isinstance(mask, Condition) and is_listed(mask) and len(mask.layers) <= MAX_LAYERS


def _min_saved_pairs(reading_pairs: int, dim: int, score: Score, on_gpu: bool) -> float:
    return max(reading_pairs, MIN_SAVED_FLOPS / (4 * dim + EXP_FLOPS)) * (GPU_SPEEDS[type(score)] if on_gpu else 1)


@dataclass(frozen=True)
class FirstPass:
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

    def _saves(self, live_pairs: float, pairs_per_token: int) -> bool:
        tokens = math.prod(self.queries.points.shape[:2]) * (self.queries.tokens + self.keys.tokens)
        dim = self.keys.points.shape[3]
        cost = pairs_per_token and _min_saved_pairs(tokens * pairs_per_token, dim, self.attention.score, self.on_gpu)
        return live_pairs <= MAX_LIVE_SHARE * self._pairs and self._pairs - live_pairs >= cost

    def may_pay(self) -> bool:
        """Whether the pass may pay and fits the budget, by shapes and parameters alone."""
        if self._resources.size_bytes > self.room_bytes * RESERVED_SHARE:
            return False
        if self.attention.bias is None:
            return self._saves(0, MIN_SEARCH_PAIRS) and bool(np.isfinite(self._search.factors).all())
        return self._saves(0, MIN_WINDOW_PAIRS) and self._window_pays(np.zeros((self.queries.points.shape[1], 1)))

    def _window_pays(self, norms: np.ndarray) -> bool:
        return self._saves(self._count(self._window_of_heads(norms)[0]), MIN_WINDOW_PAIRS)

    def sample_pays(self) -> bool:
        """Whether a sample of the tokens lets the pass seem worth trying. The larger the call, the less is risked."""
        if self.attention.bias is not None:
            return self._window_pays(np.multiply(*self._norms(SAMPLE_POINTS)))
        if self._saves(0, 100 * MIN_SEARCH_PAIRS):
            return True
        looseness = 3 - sum(self._saves(0, times * MIN_SEARCH_PAIRS) for times in (2, 5)) / 2
        if self._search.far_share(looseness, in_stored_order=False) < MIN_FAR_SHARE:
            return False
        return self._sorts or self._search.far_share(looseness, in_stored_order=True) >= MIN_FAR_SHARE

    def run(self) -> tuple[Mask, Verdict] | None:
        """Return the mask of the pairs that may matter, and how it was made; None if it saves too little."""
        found: tuple[Mask, Verdict] | None = None
        if self.attention.bias is not None:
            found = self._narrowest_window(*self._norms())
        elif not self._has_infinite_values():
            leaf = GPU_LEAF if self.on_gpu else CPU_LEAF
            leaf <<= (self.queries.tokens // (leaf * MAX_LEAVES)).bit_length()
            min_slice_tokens = max(MAX_NODES, MIN_SLICE_BYTES // self.keys.token_bytes)  # must hold a query's probes
            probes = self._sorts and not self.on_gpu and 2 * PROBES * (self.relevance.rank + 1) <= min_slice_tokens
            found = self._near_keys(leaf, PROBES * probes, sorts=self._sorts, is_bound=False)
        return found if found is not None and self._saves(self._count(found[0]), 0) else None

    def _has_infinite_values(self) -> bool:
        """With a negligible weight, such a value gives infinity or NaN, depending on all keys and on their order."""
        if (values := self.keys.sources.get("v")) is None:
            return False
        blocks = product(np.ndindex(values.shape[:2]), self._resources.slices(self.keys.tokens, self.keys.token_bytes))
        return any(self._resources.map(lambda at: np.isinf(read_block(values, *at, self.keys.dtype)).any(), blocks))

    def repeat(self, stored: Mapping[str, Any]) -> tuple[Mask, Verdict] | None:
        """Return the same for the verdict that a job has ``stored``; None if that cannot be one of this problem."""
        method, parameters = stored.get("method"), stored.get("parameters")
        if not (isinstance(parameters, list) and all(type(x) is int and -1 <= x < 2**60 for x in parameters)):
            return None
        if self.attention.bias is not None:
            heads, blocks = self.queries.points.shape[1], len(window.blocks_of(self.queries.tokens))
            is_valid = method == WINDOW and len(parameters) in (1, heads, heads * blocks)
            return self._window(parameters) if is_valid else None
        leaf, *probes = parameters or [0]
        if (method, *probes) not in ((SORTED, PROBES), (SORTED,), (STORED,)) or not 0 < leaf // CPU_LEAF <= MAX_TOKENS:
            return None
        return self._near_keys(leaf, sum(probes), sorts=method == SORTED, is_bound=True)

    def _norms(self, tokens: int = sys.maxsize) -> tuple[np.ndarray, np.ndarray]:
        """Return bounds (query heads, blocks) on the norms of the first queries and keys."""
        of_keys = of_queries = window.largest_norms(self.queries, self._resources, tokens)
        if list(self.keys.distinct) != list(self.queries.distinct):
            of_keys = window.largest_norms(self.keys, self._resources, tokens)
        return of_queries, of_keys.repeat(len(of_queries) // len(of_keys), axis=0)

    def _reaches(self, norms: np.ndarray) -> list[int]:
        return window.reaches_of(self.attention, norms, self.relevance, self.keys.dtype, self.keys.tokens)

    def _window(self, reaches: Sequence[int]) -> tuple[Mask, Verdict]:
        mask = window.windowed(self.attention, reaches, self.queries.points.shape[:3], self.keys.tokens)
        return mask, Verdict(WINDOW, tuple(reaches), self.attention.mask)

    def _window_of_heads(self, norms: np.ndarray) -> tuple[Mask, Verdict]:
        return self._window(window.shared(self._reaches(norms)))

    def _narrowest_window(self, of_queries: np.ndarray, of_keys: np.ndarray) -> tuple[Mask, Verdict]:
        """Bound each head, and then each block by the keys that are left to it, if a few large norms make that pay."""
        of_heads = self._window_of_heads(of_queries.max(axis=1, keepdims=True) * of_keys.max(axis=1, keepdims=True))
        if all((norms.max(axis=1) <= 2 * norms.min(axis=1)).all() for norms in (of_queries, of_keys)):
            return of_heads
        seen = window.norms_seen(of_heads[0], of_keys, self.queries.points.shape[:3], self.keys.tokens)
        of_blocks = self._window(self._reaches(of_queries * seen))
        pays = self._count(of_blocks[0]) < MAX_LIVE_SHARE * self._count(of_heads[0])
        return of_blocks if pays and self._is_usable(of_blocks[0]) else of_heads

    def _is_usable(self, mask: Mask) -> bool:
        """The transpose of too many ranges would be evaluated pair by pair."""
        return not (self.keys_are_rows and isinstance(mask.transposed(), Condition))

    @lazy_attribute
    def _search(self) -> Search:
        score = cast(Distance, self.attention.score)
        return Search(self.queries, self.keys, score, self.relevance, self.attention.mask, self._resources)

    @property
    def is_one_array(self) -> bool:
        """Whether q and k are known to be the same without reading them."""
        key = content_key(self.queries.points)
        return key is not None and key == content_key(self.keys.points)

    @lazy_attribute
    def _is_square(self) -> bool:
        sources = self.queries.points, self.keys.points
        if self.is_one_array or sources[0].shape != sources[1].shape:
            return self.is_one_array
        slices = self._resources.slices(self.keys.tokens, self.keys.token_bytes)
        for block in product(np.ndindex(sources[0].shape[:2]), slices):
            queries, keys = (read_block(source, *block, self.keys.dtype) for source in sources)
            if not np.array_equal(queries, keys, equal_nan=True):
                return False
        return True

    @lazy_attribute
    def _sorts(self) -> bool:
        return self.obstacle_to_sorting(self._is_square) is None

    def obstacle_to_sorting(self, is_square: bool) -> str | None:
        """Return why the points stay in stored order, if they do."""
        search = replace(self._search, is_square=is_square)
        if not self.may_sort:
            return "this kernel needs it"
        if not (search.hides_nothing or search.hides_only_own):
            return "the mask depends on it"
        return None if self._sorting(is_square).fits else "the coordinates do not fit the budget"

    def _sorting(self, is_square: bool) -> Sorting:
        return Sorting(self.queries, self.keys, is_square, self._kept_bytes, self._resources)

    @property
    def _kept_bytes(self) -> int:
        return int(self.room_bytes * (1 - 2 * RESERVED_SHARE))

    def _near_keys(self, leaf: int, probes: int, *, sorts: bool, is_bound: bool) -> tuple[Mask, Verdict] | None:
        """Search for the keys near each ``leaf`` queries: for more if memory is short, unless a job ``is_bound``."""
        search, order = replace(self._search, is_square=self._is_square, probes=probes), None
        held_bytes, room_bytes = 0, self._kept_bytes
        if sorts:
            sorting = self._sorting(self._is_square)
            order, held_bytes = sorting.run(search.factors, self.outputs, self.scratch), sorting.held_bytes
            queries, keys = (
                replace(side, sources={name: order.inputs[name] for name in side.sources})
                for side in (self.queries, self.keys)
            )
            search = replace(search, queries=queries, keys=keys)
        run_bytes = RUN_BYTES * (3 if self.keys_are_rows else 1)
        while True:
            found = search.live_mask(leaf, 2**62 if is_bound else room_bytes - held_bytes, run_bytes)
            if found is not None and self._is_usable(found[0]):
                break
            if (leaf := 2 * leaf) > min(self.queries.tokens, self.keys.tokens):
                return None
        mask, held_bytes, checksum = found[0], held_bytes + found[1], found[2]
        if order is not None:
            order = replace(order, spare_bytes=room_bytes - held_bytes)
            checksum = zlib.crc32(order.keys.data, zlib.crc32(order.queries.data, checksum))
        method, parameters = SORTED if sorts else STORED, (leaf, probes) if probes else (leaf,)
        return mask, Verdict(method, parameters, self.attention.mask, checksum, held_bytes, order)
