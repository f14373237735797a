"""Look for rows that hold numbers, if a check has met nothing but NaN in an output. Most of a map may be sea."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ...engine import Inputs
from ...engine.missing_rows import filled_queries
from ...scoring.ranges import Range
from ..reading.gaps import Gaps
from ..reports.coverage import is_only_nan
from ..reports.error_report import ErrorReport
from ..reports.outputs_report import OutputsReport
from .checks import Computation, RowChoice, StoredArrays, one_head, read_output_rows

# A search looks at no more places than this. Outputs of one shape get the same places.
MAX_PLACES = 16_384
# It reads this many at a time, and ends when it has found enough.
_PLACES_PER_READ = 1024


def all_nan_outputs(report: ErrorReport | OutputsReport) -> list[str]:
    """Return the outputs in which a check has found only NaN. If it has failed, nothing is left to look for."""
    if report.verdict == "failed":
        return []
    if isinstance(report, ErrorReport):
        return ["out"] if is_only_nan(report.coverage) else []
    return [errors.name for errors in report.outputs if is_only_nan(errors.coverage)]


def random_places(total: int, max_places: int, rng: np.random.Generator) -> np.ndarray:
    """Return ``max_places`` random numbers below ``total``. If these are all, they ascend, which is faster to read."""
    if total <= max_places:
        return np.arange(total)
    return rng.choice(total, max_places, replace=False)


def has_numbers(rows: np.ndarray) -> np.ndarray:
    """Return which of the ``rows``, (batch, heads, R, dim), have an element that is not NaN in any head."""
    return ~np.isnan(rows).all(axis=(0, 1, 3))


@dataclass(frozen=True, slots=True)
class RowSearch:
    """A search in the ``outputs`` of ``computation``, whose sample ``rows`` was all NaN.

    ``arrays`` are the same outputs as arrays of a file, if they are in one.
    """

    computation: Computation
    outputs: Inputs
    arrays: StoredArrays | None
    rows: RowChoice
    seed: int
    max_places: int = MAX_PLACES

    def find(self, names: list[str]) -> np.ndarray:
        """Return ascending tokens with numbers: for each of the outputs ``names``, up to as many as the sample has."""
        tokens = np.zeros(0, np.int64)
        for name in names:
            tokens = np.union1d(tokens, self._find_in(name))
        return tokens

    def _find_in(self, name: str) -> np.ndarray:
        source = self.outputs[name]
        token_count = source.shape[2]
        sample = self.rows(token_count)
        gaps = self._gaps_that_explain(sample)
        heads = np.asarray(self.computation.head_numbers(source))
        rng = np.random.default_rng(self.seed)
        places = random_places(len(heads) * token_count, self.max_places, rng)
        matches: list[int] = []
        for part in Range(0, len(places)).split(_PLACES_PER_READ):
            head_indices, tokens = np.divmod(places[part.slice], token_count)
            is_match = self._read_rows(name, heads[head_indices], tokens) if gaps is None else ~gaps.at(tokens)
            matches += tokens[is_match].tolist()
            if len(matches) >= len(sample):
                break
        return rng.permutation(np.array(matches, np.int64))[: len(sample)]

    def _gaps_that_explain(self, sample: np.ndarray) -> Gaps | None:
        """Return the missing cells of q if the whole ``sample`` lies in them. The output might be NaN by mistake."""
        queries = filled_queries(self.computation.inputs)
        if queries is None:
            return None
        gaps = Gaps(queries)
        return gaps if gaps.at(sample).all() else None

    def _read_rows(self, name: str, heads: np.ndarray, tokens: np.ndarray) -> np.ndarray:
        """Return which of the rows at these ``heads`` and ``tokens`` hold numbers."""
        is_match = np.empty(len(tokens), bool)
        for number in np.unique(heads).tolist():
            indices = np.flatnonzero(heads == number)
            indices = indices[np.argsort(tokens[indices])]  # rows are read in ascending order
            head = one_head(self.outputs[name], number)
            rows = read_output_rows(self.outputs, self.arrays, name, tokens[indices], head)
            is_match[indices] = has_numbers(rows)
        return is_match
