"""Renumber the ids of keys, so that they equal those of queries exactly where both mean the same."""

from __future__ import annotations

from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np

from ...scoring.masking.patterns import Integers
from ...scoring.masking.segment_ids import RunsOfIds
from ...scoring.meanings import Codes, Dates, Meaning
from ...storage.arguments.meanings import is_stored, meaning_of
from ...system.errors import ArgumentError

_INT64 = np.iinfo(np.int64)


class DescribedIds(NamedTuple):
    """Ids, what they stand for, and whether a file says so."""

    runs: RunsOfIds
    meaning: Meaning = None
    is_stored: bool = False

    @classmethod
    def of(cls, given: Any, runs: RunsOfIds, argument: str) -> DescribedIds:
        """Describe the ``runs`` that were read from the argument ``given``."""
        if isinstance(given, DescribedIds):
            return given
        if isinstance(given, (RunsOfIds, np.ndarray)):
            return cls(runs)
        return cls(runs, meaning_of(given, argument), is_stored(given))


def comparable_keys(queries: DescribedIds, keys: DescribedIds) -> RunsOfIds:
    """Return the ids of the ``keys`` as the ``queries`` would have them. Raises ArgumentError."""
    runs = keys.runs
    if isinstance(queries.meaning, Codes) and isinstance(keys.meaning, Codes):
        return runs._replace(ids=_recoded(runs.ids, keys.meaning, queries.meaning))
    if isinstance(queries.meaning, Dates) and isinstance(keys.meaning, Dates):
        may_shift = queries.is_stored and keys.is_stored
        return runs._replace(ids=_shifted(runs.ids, keys.meaning, queries.meaning, may_shift=may_shift))
    return runs


def _recoded(codes: Integers, own: Codes, wanted: Codes) -> Integers:
    if own.agrees_with(wanted):
        return codes
    known = {category: code for code, category in enumerate(wanted.categories)}
    first_free = len(wanted.categories)
    new_codes = np.array([known.get(category, first_free + code) for code, category in enumerate(own.categories)])
    has_category = (codes >= 0) & (codes < len(new_codes))
    return np.where(has_category, new_codes.take(codes, mode="clip"), codes)


def _shifted(times: Integers, own: Dates, wanted: Dates, *, may_shift: bool) -> Integers:
    shift = Fraction(own.origin_ns - wanted.origin_ns, own.step_ns)
    if (own.step_ns, own.timeline) == (wanted.step_ns, wanted.timeline) and shift.denominator == 1:
        steps = int(shift)
        extremes = (steps, int(times.min()) + steps, int(times.max()) + steps)
        if not steps or (may_shift and all(_INT64.min <= extreme <= _INT64.max for extreme in extremes)):
            return times + steps
    sentence = f"it has the unit {own.unit!r}, but the ids of the queries have {wanted.unit!r}"
    remedy = (
        "Open both with xarray, and pass, or save with np.save and name, times.values.astype('datetime64[ns]')"
        ".astype(int). If the numbers are in one unit already, correct the attribute units."
    )
    raise ArgumentError("key_ids", f"the unit {own.unit!r}", repr(wanted.unit), remedy, sentence=sentence)
