"""Divides the entries of a table into *bins*: ranges of numbers so narrow that one bound serves each."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from ...scoring.expressions.enclosure import Enclosure
from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.maps import allocate

# The edges of the bins are taken from this many entries.
SAMPLE_ENTRIES = 1 << 13
GOLDEN_RATIO = 1.618033988749895
# Bins are at most this fine: 2**MANTISSA_BITS for each power of 2.
MANTISSA_BITS = 4
# One in this many edges is a quantile. Quantiles suit entries that are not sizes, such as logarithms.
QUANTILE_STEP = 4
# These edges give -inf, 0, inf and NaN a bin each. NumPy sorts NaN last.
SPECIAL_EDGES = (-np.finfo(np.float64).max, 0.0, np.finfo(np.float64).smallest_subnormal, np.inf, np.nan)


@dataclass(frozen=True, eq=False)
class TokenBins:
    """The bin (uint8) of each token, which is the entry of ``bins`` at the place of its number among the ``edges``.

    If the ``places`` of all tokens are not kept, each look-up searches the edges again.
    """

    numbers: np.ndarray
    edges: np.ndarray
    bins: np.ndarray
    places: np.ndarray | None

    def __getitem__(self, tokens: slice | np.ndarray, /) -> np.ndarray:
        if self.places is None:
            return self.bins.take(self.edges.searchsorted(self.numbers[tokens], "right"))
        return self.bins.take(self.places[tokens])

    def renumbered(self, new_bins: np.ndarray) -> TokenBins:
        """Return the same bins, with bin i called ``new_bins[i]``."""
        return replace(self, bins=new_bins.take(self.bins))


class Bins(NamedTuple):
    """``of_tokens`` has the bin of each token. ``entries`` bounds the numbers of each bin.

    ``counts`` has the number of tokens in each bin.
    """

    of_tokens: TokenBins
    entries: Enclosure
    counts: np.ndarray


# The only bin of tokens that have no table.
NO_BINS = Bins(
    TokenBins(np.zeros(0), np.zeros(0), np.zeros(1, np.uint8), None),
    Enclosure(np.zeros(1), np.zeros(1), np.zeros(1, bool)),
    np.ones(1, np.int64),
)


@np.errstate(invalid="ignore")
def bins_of(numbers: np.ndarray, count: int, *, keeps_places: bool = True) -> Bins:
    """Return up to ``count`` bins of the ``numbers``, and one for each special value among them. None is empty.

    If it ``keeps_places``, that takes a byte for each number.

    >>> bins = bins_of(np.array([5.0, np.nan, 0.0, 1.0, 1.01, 1.02, 1.03, 1.04]), 16)
    >>> bins.of_tokens[:].tolist(), bins.entries.high.tolist()
    ([4, 5, 0, 1, 1, 2, 2, 3], [0.0, 1.01, 1.03, 1.04, 5.0, inf])
    """
    edges = edges_of(numbers, count)
    all_places = allocate(len(numbers), np.uint8) if keeps_places else None
    counts = np.zeros(len(edges) + 1, np.int64)
    low = np.full(len(counts), np.inf)
    high = np.full(len(counts), -np.inf)
    for some in Range(0, len(numbers)).split(SAMPLE_ENTRIES):
        places = edges.searchsorted(numbers[some.slice], "right")
        if all_places is not None:
            all_places[some.slice] = places
        counts += np.bincount(places, minlength=len(counts))
        np.minimum.at(low, places, numbers[some.slice])
        np.maximum.at(high, places, numbers[some.slice])

    is_used = counts > 0
    of_tokens = TokenBins(numbers, edges, (is_used.cumsum() - 1).clip(0).astype(np.uint8), all_places)
    is_nan = np.isnan(low[is_used])
    entries = Enclosure(np.where(is_nan, -np.inf, low[is_used]), np.where(is_nan, np.inf, high[is_used]), is_nan)
    return Bins(of_tokens, entries, counts[is_used])


def edges_of(numbers: np.ndarray, count: int) -> np.ndarray:
    """Return the ascending numbers at which bins begin.

    Most bins have the same ratio of their two ends, however few entries they hold.
    """
    places = np.arange(SAMPLE_ENTRIES) * GOLDEN_RATIO % 1 * len(numbers)  # a stride may miss a periodic pattern
    sample = np.sort(numbers[places.astype(np.intp)])
    sample = sample[np.isfinite(sample)]
    if not len(sample):
        return np.array(SPECIAL_EDGES)
    quantile_count = count // QUANTILE_STEP
    quantiles = sample[:: ceil_div(len(sample), quantile_count)]

    # Numbers share a bin if their first bits agree. Drop bits until the bins are few enough.
    shift = np.finfo(np.float64).nmant - MANTISSA_BITS
    while True:
        starts = np.flatnonzero(np.diff(sample.view(np.int64) >> shift)) + 1
        if len(starts) <= count - quantile_count - 3:  # two more bins are for the numbers that the sample has missed
            break
        shift += 1
    beyond_sample = np.nextafter(sample[-1], np.inf)
    return np.unique(np.concatenate([sample[starts], quantiles, [beyond_sample], SPECIAL_EDGES]))
