"""Computes rows of a product with a mask that is made for its vectors, and estimates when that is the fastest way."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from ...calls.request import Pass
from ...scoring.masking.base import ANY
from ...scoring.masking.patterns import of_intervals, runs_of
from ...skipping.first_pass import MAX_LIVE_SHARE, pair_flops, pass_pairs
from ...skipping.search.key_runs import RUN_BYTES
from ...skipping.verdict import NORMALIZER, Verdict
from ...storage.sources.inputs import Inputs
from ...system.arithmetic import ceil_div
from ...system.caches import clear_plan_caches, lazy_attribute
from ...system.errors import BudgetError
from .accuracy import SMALL_SHARE, relevance_for
from .multiplier import Multiplier
from .points import part_of
from .term_search import CELL, TermSearch

# These numbers choose between ways that are all accurate, so a poor value only costs time.

# A vector is ordinary unless this share of a sample of its elements is small.
MIN_SMALL_SHARE = 1 / 8
SAMPLE_ELEMENTS = 128
# Otherwise, this many leaves look at their near keys. One in several of the keys that a leaf sees can clear its rows.
SAMPLE_LEAVES = 32
KEYS_PER_NEAR_KEY = 8
# The cost of the search for one column, in operations: once, for each coordinate of a leaf, and for each key.
SEARCH_FLOPS = 6e7
LEAF_FLOPS = 8e4
KEY_FLOPS = 1e3
# The cost of sorting and searching anew, for each coordinate of a point.
TOKEN_FLOPS = 1.5e4
# That is done only if it pays, which is likely if all pairs take as long as this many first passes.
SURE_PASSES = 3
# Beside the usual product: the gap that the looser mask of a vector amounts to, and the cost of a pair without a mask.
MASK_COST = 1.2
DENSE_COST = 0.7
# The share of the free memory for the search, and that for its mask.
ROOM_SHARE = 1 / 2


class _Costs(NamedTuple):
    """The operations for some rows: with a search ``by_terms``, and with one ``by_range`` of the vectors, or none."""

    by_terms: float
    by_range: float


class TermProducts:
    """Products of a ``checked`` pass on the CPU, whose points a ``verdict`` has sorted.

    A product may take what is left of ``budget_bytes``. Between products, at most ``kept_bytes`` are kept.
    """

    def __init__(
        self, checked: Pass, verdict: Verdict, budget_bytes: int, kept_bytes: int, scratch: str | None
    ) -> None:
        order = verdict.order
        assert order is not None
        assert verdict.findings is not None
        held_bytes = checked.request.state.earlier_bytes + verdict.held_bytes
        self._checked = replace(
            checked,
            request=checked.request.with_state(earlier_bytes=held_bytes),
            inputs=Inputs(q=order.inputs.q, k=order.inputs.k),
            rows=order.inputs.q,
            attention=replace(checked.attention, score=verdict.applied_to(checked.attention).score),
        )
        self._budget_bytes = budget_bytes
        self._room_bytes = int((budget_bytes - held_bytes) * ROOM_SHARE)
        self._kept_bytes = kept_bytes
        self._scratch = scratch
        self._rows = order.queries[0, 0]
        self._keys = order.keys[0, 0]
        self._leaf = verdict.parameters[0]
        [self._usual_runs] = map(np.asarray, verdict.findings.runs)
        self._usual_pairs = self._leaf * int((self._usual_runs[2] - self._usual_runs[1]).sum())
        self._search: TermSearch | None = None

    @np.errstate(all="ignore")
    def expects_doubts(self, v: np.ndarray) -> bool:
        """Guess whether the usual product would leave so much in doubt that it is not worth computing."""
        sample = _sizes(v[:: ceil_div(len(v), SAMPLE_ELEMENTS)])
        if np.count_nonzero(sample <= sample.max(axis=0) * SMALL_SHARE) <= sample.size * MIN_SMALL_SHARE:
            return False
        is_doubtful = self._sampled_doubts(v)
        if not (is_doubtful.any() and np.isfinite(v).all()):
            return False
        again = self._costs(v[:, is_doubtful.any(axis=0)], is_doubtful.any(axis=1).mean())
        if min(self._costs(v, 1)) >= self._usual_flops(v) + min(again):
            return False
        search = self._term_search()
        return search is not None and search.has_finite_entries

    @np.errstate(all="ignore")
    def may_have_cancelled(self, v: np.ndarray, rows: np.ndarray) -> bool:
        """Guess whether so many of the flagged ``rows`` meet large elements that a product with ``abs(v)`` pays."""
        share = self._leaves_with(rows).mean()
        explained_share = min(share, self._sampled_doubts(v).any(axis=1).mean())
        return min(self._costs(v, share)) - min(self._costs(v, explained_share)) > self._usual_flops(v)

    def _sampled_doubts(self, v: np.ndarray) -> np.ndarray:
        """Flag the columns in which each of some leaves has only small elements around it, (leaves, C)."""
        peaks = _sizes(v.take(self._near_keys, axis=0)).max(axis=0)
        is_small = peaks <= peaks.max(axis=0) * SMALL_SHARE
        for column in np.flatnonzero(is_small.all(axis=0)):  # the sample has met only zeros
            is_small[:, column] = v[:, column].any()
        return np.asarray(is_small)

    @lazy_attribute
    def _near_keys(self) -> np.ndarray:
        """The caller's indices (keys, leaves) of the keys around each of some leaves."""
        first_runs, _ = runs_of(self._usual_runs[0])  # the nearest of each leaf
        chosen = np.linspace(0, len(first_runs) - 1, SAMPLE_LEAVES).astype(np.intp)
        middles = self._usual_runs[1:, first_runs[chosen]].sum(axis=0) // 2
        count = min(max(self._usual_pairs // len(self._rows) // KEYS_PER_NEAR_KEY, CELL), SAMPLE_ELEMENTS)
        return self._keys.take(np.arange(count)[:, None] + middles - count // 2, mode="clip")

    def multiply(self, v: np.ndarray, rows: np.ndarray) -> np.ndarray | None:
        """Return the flagged ``rows`` of the product; None if a search by terms does not pay, or has no room."""
        leaves = self._leaves_with(rows)
        by_terms, _ = self._costs(v, leaves.mean())
        _, by_range = self._costs(v, rows.mean())
        if by_terms >= by_range or not np.isfinite(v).all():
            return None
        search = self._term_search()
        if search is None:
            return None
        v = v.take(self._keys, axis=0)
        runs = search.runs(np.flatnonzero(leaves), v, self._room_bytes // RUN_BYTES)
        if runs is None:
            return None
        keys = np.asarray(v.any(axis=1))
        runs[1:] = np.flatnonzero(keys).searchsorted(runs[1:])  # a zero must not set the scale of a row
        if self._leaf * (runs[2] - runs[1]).sum() > MAX_LIVE_SHARE * rows.sum() * keys.sum():
            return None
        computed = leaves.repeat(self._leaf)[: len(rows)]  # whole leaves fill the kernel's panels
        held_bytes = self._checked.request.state.earlier_bytes + search.size_bytes + RUN_BYTES * runs.shape[1]
        part = part_of(self._checked, computed, keys, self._budget_bytes, held_bytes, self._scratch)
        counts = np.bincount(runs[0], minlength=len(leaves))[leaves]
        mask = of_intervals(np.arange(len(counts)) * self._leaf, counts, runs[1], runs[2], (ANY, ANY))
        part = replace(part, attention=replace(part.attention, mask=mask))
        product = np.empty((len(rows), v.shape[1]), v.dtype)
        try:
            product[self._rows[computed]] = Multiplier(part, relevance=None).multiply(v[keys])
        except BudgetError:
            return None
        finally:
            clear_plan_caches()  # they would keep the mask and the points
        return product[rows]

    def _term_search(self) -> TermSearch | None:
        search = self._search or TermSearch.within(self._checked, self._leaf, self._room_bytes)
        if search is not None and search.size_bytes <= self._kept_bytes:
            self._search = search
        return search

    def _leaves_with(self, rows: np.ndarray) -> np.ndarray:
        """Flag the leaves that have any of the flagged ``rows``."""
        return np.logical_or.reduceat(rows.take(self._rows), np.arange(0, len(rows), self._leaf))

    def _pair_flops(self, v: np.ndarray) -> float:
        """Return the cost of a pair, in operations of float64."""
        points = self._checked.rows
        return pair_flops(self._checked.attention.score, points.shape[3], v.shape[1]) * points.dtype.itemsize / 8

    def _usual_flops(self, v: np.ndarray) -> float:
        return self._usual_pairs * self._pair_flops(v)

    def _costs(self, v: np.ndarray, share: float) -> _Costs:
        """Estimate the costs of a ``share`` of the rows."""
        dim = self._checked.rows.shape[3]
        dtype = self._checked.rows.dtype.name
        volume_power = min(dim / 2, 64)  # the near keys of a Gaussian grow with this power of the gap
        rows = int(share * len(self._rows))
        search_flops = SEARCH_FLOPS + LEAF_FLOPS * dim * rows / self._leaf + KEY_FLOPS * len(v)
        keys = int(np.count_nonzero(v.any(axis=1)))
        mask_cost = MASK_COST**volume_power * (1 + keys / len(v)) / 2  # a row among zeros needs about half as many keys
        by_terms = search_flops * v.shape[1] + share * mask_cost * self._usual_flops(v)

        by_range = DENSE_COST * rows * keys * self._pair_flops(v)
        score = self._checked.attention.score
        first_pass = pass_pairs(score, (1, 1, rows, dim), keys, v.shape[1], dtype, on_gpu=False, passes=None)
        if rows * keys > SURE_PASSES * first_pass:
            widening = relevance_for(v.astype(dtype)).score_gap(dtype, len(v)) / NORMALIZER.score_gap(dtype, len(v))
            wider_flops = share * self._usual_flops(v) * widening**volume_power
            by_range = min(by_range, TOKEN_FLOPS * dim * (rows + keys) + wider_flops)
        return _Costs(by_terms, by_range)


def _sizes(elements: np.ndarray) -> np.ndarray:
    return np.abs(elements.astype(np.float64, copy=False))
