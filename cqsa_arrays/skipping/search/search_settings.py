"""The choices that determine a search for near keys, and how a job's record stores them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from ..bounds.token_tables import FEWEST_BINS, MAX_BINS
from ..sort.sort_inputs import MAX_TOKENS
from ..sort.spatial_order import CELL
from .head_search import PROBES

# The methods of a search: with the points in stored order, sorted in space, or in the tree of ``top_k``.
STORED, SORTED, TREE = "stored", "sorted", "tree"
# The queries in a leaf, which share one search: a panel of the CPU kernel, or a part of a GPU's launch.
CPU_LEAF = 48
GPU_LEAF = 384
# No mask is made of a head with more leaves than this. They grow, unless their runs may spill.
MAX_LEAVES = 1 << 19
# The last parameter of a search whose points are sorted by their segments.
BY_SEGMENTS = -1


def first_leaf(query_tokens: int, *, on_gpu: bool, is_halved: bool, may_spill: bool) -> int:
    """Return the number of queries in a leaf with which a search begins."""
    leaf = GPU_LEAF if on_gpu else CPU_LEAF
    if is_halved:
        leaf //= 2
    if may_spill:
        return leaf
    return leaf << (query_tokens // (leaf * MAX_LEAVES)).bit_length()


def max_leaf(query_tokens: int, key_tokens: int) -> int:
    """Return the largest number of queries in a leaf that is worth trying."""
    return max(CPU_LEAF, GPU_LEAF, min(query_tokens, key_tokens))


def was_sorted_by_segments(stored: Mapping[str, Any]) -> bool:
    """Whether a job's ``stored`` verdict says so. It may be any record."""
    parameters = stored.get("parameters")
    return stored.get("method") in (SORTED, TREE) and isinstance(parameters, list) and parameters[-1:] == [BY_SEGMENTS]


class Settings(NamedTuple):
    """The choices that determine a search. A job's record stores them.

    ``sorts``: the points are sorted in space. ``leaf``: the number of queries that share a search. ``probes``: a query
    finds its floor by measuring single keys, not boxes. ``by_segments``: the points are sorted by their segments,
    which a small budget may rule out. ``fewer_bins``: what such a budget leaves to ``TokenTables``.
    """

    sorts: bool
    leaf: int
    probes: bool
    by_segments: bool = False
    fewer_bins: int = 0

    @classmethod
    def from_record(cls, stored: Mapping[str, Any]) -> Settings | None:
        leaf, *others = stored["parameters"]
        by_segments = was_sorted_by_segments(stored)
        probes = others[:-1] if by_segments else others
        is_known = (stored.get("method"), *probes) in ((SORTED, PROBES), (SORTED,), (STORED,))
        if not (is_known and CPU_LEAF // 2 <= leaf <= CPU_LEAF * MAX_TOKENS):
            return None
        fewer_bins = stored.get("bins", 0)
        if type(fewer_bins) is not int or fewer_bins not in (0, *range(FEWEST_BINS, MAX_BINS)):
            return None
        return cls(stored["method"] == SORTED, leaf, bool(probes), by_segments, fewer_bins)

    @property
    def method(self) -> str:
        return SORTED if self.sorts else STORED

    @property
    def parameters(self) -> tuple[int, ...]:
        parameters = (self.leaf, PROBES) if self.probes else (self.leaf,)
        return (*parameters, BY_SEGMENTS) if self.by_segments else parameters

    @property
    def cell(self) -> int:
        """The keys in a leaf of the tree."""
        return max(CELL, self.leaf // 8)
