"""Decides whether looking for negligible pairs pays, and does so in one pass over the inputs."""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, cast

import numpy as np

from ..scoring.attention import Attention
from ..scoring.masking.algebra import is_listed
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance, DotProduct
from ..storage import Layout, TokenSource, as_source
from ..storage.inputs import Inputs
from ..storage.source import content_key
from ..system.lazy import lazy_attribute
from ..system.maps import allocate
from . import window
from .order import MAX_TOKENS, Order, sorted_copy, spatial_order
from .points import Search
from .reading import Resources, Side, read_block
from .verdict import SORTED, STORED, WINDOW, Relevance, Verdict

# The first pass must save this many pairs for each token that it reads: of a search for points, and of a window. A GPU
# computes so many times as fast as the host that makes the pass.
MIN_SEARCH_PAIRS, MIN_WINDOW_PAIRS, GPU_SPEED = 3000, 1000, 32
# A sparse mask costs more for each pair, so it must leave no more than this share.
MAX_LIVE_SHARE = 0.75
# A mask with more intervals for each row is sparse already, and slow to intersect.
MAX_LAYERS = 4
# Queries that share a search: a panel of the CPU kernel, or a part of a GPU's launch; more if there are too many.
CPU_LEAF, GPU_LEAF, MAX_LEAVES = 48, 384, 1 << 19
# The share of the budget for temporary arrays, and the least that is left to the plan.
RESERVED_SHARE = 1 / 8


def has_bounds(attention: Attention, inputs: Inputs) -> bool:
    """Whether scores of this kind can be bounded. An array or a formula can hide a near key, or raise a far one."""
    score, mask = attention.score, attention.mask
    if isinstance(score, Distance) != (attention.bias is None) or score.formula is not None or inputs.bias is not None:
        return False
    return not isinstance(mask, Condition) and is_listed(mask) and len(mask.layers) <= MAX_LAYERS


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

    @lazy_attribute
    def _resources(self) -> Resources:
        return Resources.within(int(self.room_bytes * RESERVED_SHARE), self.threads)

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
        cost = tokens * pairs_per_token * (GPU_SPEED if self.on_gpu else 1)
        return live_pairs <= MAX_LIVE_SHARE * self._pairs and self._pairs - live_pairs >= cost

    def may_pay(self) -> bool:
        """Whether the pass may pay and fits the budget, by shapes and parameters alone."""
        if self._resources.size_bytes > self.room_bytes * RESERVED_SHARE:
            return False
        if self.attention.bias is None:
            return self._saves(0, MIN_SEARCH_PAIRS) and bool(np.isfinite(self._search.factors).all())
        if not self._saves(0, MIN_WINDOW_PAIRS):
            return False
        reaches = self._reaches(np.zeros(self.queries.points.shape[1]))
        return self._saves(self._count(self._windowed(reaches)), MIN_WINDOW_PAIRS)

    def sample_pays(self) -> bool:
        """Whether a sample of the points lets the pass seem worth trying. The larger the call, the less is risked."""
        if self.attention.bias is not None or self._saves(0, 100 * MIN_SEARCH_PAIRS):
            return True
        looseness = 2.0 if self._saves(0, 10 * MIN_SEARCH_PAIRS) else 3.0
        return self._search.far_share(looseness) >= 0.5

    def run(self) -> tuple[Mask, Verdict] | None:
        """Return the mask of the pairs that may matter, and how it was made; None if it saves too little."""
        found: tuple[Mask, Verdict] | None
        if isinstance(score := self.attention.score, DotProduct):
            products = window.largest_products(score, self.queries, self.keys, self._resources)
            found = self._window(self._reaches(products))
        else:
            leaf = GPU_LEAF if self.on_gpu else CPU_LEAF
            leaf <<= (self.queries.tokens // (leaf * MAX_LEAVES)).bit_length()
            found = self._near_keys(leaf, sorts=self.obstacle_to_sorting(self._is_square) is None, is_bound=False)
        return found if found is not None and self._saves(self._count(found[0]), 0) else None

    def repeat(self, stored: Mapping[str, Any]) -> tuple[Mask, Verdict] | None:
        """Return the same for the verdict that a job has ``stored``; None if that cannot be one of this problem."""
        method, parameters = stored.get("method"), stored.get("parameters")
        if not (isinstance(parameters, list) and all(type(x) is int and -1 <= x < 2**60 for x in parameters)):
            return None
        if self.attention.bias is not None:
            is_valid = method == WINDOW and len(parameters) in (1, self.queries.points.shape[1])
            return self._window(tuple(parameters)) if is_valid else None
        if method not in (SORTED, STORED) or len(parameters) != 1 or not 0 < parameters[0] // CPU_LEAF <= MAX_TOKENS:
            return None
        return self._near_keys(parameters[0], sorts=method == SORTED, is_bound=True)

    def _reaches(self, products: np.ndarray) -> tuple[int, ...]:
        return window.reaches_of(self.attention, products, self.relevance, self.keys.dtype, self.keys.tokens)

    def _windowed(self, reaches: tuple[int, ...]) -> Mask:
        return window.windowed(self.attention, reaches, self.queries.points.shape[:3], self.keys.tokens)

    def _window(self, reaches: tuple[int, ...]) -> tuple[Mask, Verdict]:
        return self._windowed(reaches), Verdict(WINDOW, reaches, self.attention.mask)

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

    def obstacle_to_sorting(self, is_square: bool) -> str | None:
        """Return why the points stay in stored order, if they do."""
        search, tokens = replace(self._search, is_square=is_square), max(self.queries.tokens, self.keys.tokens)
        if not self.may_sort:
            return "this kernel needs it"
        if not (search.hides_nothing or search.hides_only_own):
            return "the mask depends on it"
        orders, copies = self._sorted_bytes(is_square)
        needed = orders + max(copies, tokens * search.factors.nbytes) + 8 * tokens
        if tokens > MAX_TOKENS or needed > self.room_bytes * (1 - 2 * RESERVED_SHARE):
            return "sorted inputs do not fit the budget"
        return None

    def _copies(self, is_square: bool) -> dict[object, tuple[bool, TokenSource, list[str]]]:
        """Return the distinct sorted copies: whether each is in the order of the keys, its source and its names."""
        copies: dict[object, tuple[bool, TokenSource, list[str]]] = {}
        for of_keys, side in ((is_square, self.queries), (True, self.keys)):
            for name, source in side.sources.items():
                original = self.keys.points if is_square and source is side.points else source
                key = of_keys, content_key(original) or id(original)
                copies.setdefault(key, (of_keys, original, []))[2].append(name)
        return copies

    def _sorted_bytes(self, is_square: bool) -> tuple[int, int]:
        """Return the memory of the orders, and that of the sorted inputs."""
        sides = (self.keys,) if is_square else (self.queries, self.keys)
        sources = (source for _, source, _ in self._copies(is_square).values())
        copies = sum(math.prod(source.shape) * source.dtype.itemsize for source in sources)
        return sum(4 * math.prod(side.points.shape[:3]) for side in sides), copies

    def _near_keys(self, leaf: int, *, sorts: bool, is_bound: bool) -> tuple[Mask, Verdict] | None:
        """Search for the keys near each ``leaf`` queries: for more if memory is short, unless a job ``is_bound``."""
        search, order = replace(self._search, is_square=self._is_square), None
        held_bytes, room_bytes = 0, int(self.room_bytes * (1 - 2 * RESERVED_SHARE))
        if sorts:
            order, held_bytes = self._sorted(), sum(self._sorted_bytes(self._is_square))
            queries, keys = (
                replace(side, sources={name: order.inputs[name] for name in side.sources})
                for side in (self.queries, self.keys)
            )
            search = replace(search, queries=queries, keys=keys)
        while (found := search.live_mask(leaf, 2**62 if is_bound else room_bytes - held_bytes)) is None:
            if (leaf := 2 * leaf) > min(self.queries.tokens, self.keys.tokens):
                return None
        mask, held_bytes, checksum = found[0], held_bytes + found[1], found[2]
        if order is not None:
            order = replace(order, spare_bytes=room_bytes - held_bytes)
            checksum = zlib.crc32(order.keys.data, zlib.crc32(order.queries.data, checksum))
        return mask, Verdict(SORTED if sorts else STORED, (leaf,), self.attention.mask, checksum, held_bytes, order)

    def _sorted(self) -> Order:
        def order_of(side: Side) -> np.ndarray:
            order = allocate(side.points.shape[:3], np.int32)
            for head in np.ndindex(order.shape[:2]):
                spatial_order(side, head, self._search.factors, self._resources, order[head])
            return order

        of_keys, sources = order_of(self.keys), dict[str, TokenSource]()
        of_queries = of_keys if self._is_square else order_of(self.queries)
        for along_keys, source, names in self._copies(self._is_square).values():
            copy = sorted_copy(source, of_keys if along_keys else of_queries, self._resources)
            sources |= {name: as_source(copy, f"{name}, sorted in space", Layout("bhnd")) for name in names}
        return Order(Inputs(**sources), of_queries, of_keys, self.outputs, self._resources)
