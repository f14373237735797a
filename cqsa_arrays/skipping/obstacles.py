"""Finds what the user could change, so that a long call would skip most of its pairs."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from ..scoring.ranges import Range
from .accounting import fitted
from .errors import NoRoomToSkip, NoSkipping
from .first_pass import SAMPLE_POINTS, FirstPass
from .inputs.reading import Side, read_block
from .inputs.value_ranges import Values
from .point_pass import PointPass
from .search.key_runs import run_count
from .verdict import Verdict
from .window_pass import WindowPass

# The values are a cause if they widen the gap by this factor.
MIN_GAP_RATIO = 1.25
# NaN and infinities are a cause if more than this share of the tokens have some.
MAX_NAN_SHARE = 0.1
BUDGET_STEP = 1.25
MAX_ROOM_BYTES = 1 << 50
# Halving the leaves doubles their number, and each may have this many times the runs, as the tree's cells shrink too.
RUNS_GROWTH = 1.6
MAX_RUNS_GROWTH = 6


def obstacles_of(first: FirstPass, reason: NoSkipping, values: Values | None) -> list[NoSkipping]:
    """Return the causes that have a remedy, for a pass that has ended with ``reason``. Its kernel is narrow."""
    if not first.fits:  # not even a sample of its mask or bias
        return [NoRoomToSkip(str(reason))] if isinstance(reason, NoRoomToSkip) else []
    if not first.could_gain():  # it could without the conditions and the bias array
        if isinstance(first, WindowPass) and first.visibility.bias is not None:
            return [NoSkipping("the numbers of the bias array differ widely", "Hide keys by -inf or by a mask")]
        return []

    found = [reason]
    try:
        first.with_equal_values.check_order_and_bounds()
    except NoSkipping as obstacle:
        found.append(obstacle)
    found = [obstacle for obstacle in found if obstacle.remedy or isinstance(obstacle, NoRoomToSkip)]
    if isinstance(reason, NoRoomToSkip):
        values = None

    # Wide values always cost pairs. Beside another cause, they count only if they would rule out skipping alone.
    values_allow_skipping = values is None or first.with_values(values).seems_sparse()
    if not found and values_allow_skipping:
        found = _in_pass(first, values)
    if values is not None and not (found and values_allow_skipping):
        obstacle_in_values = _in_values(first, values)
        if obstacle_in_values is not None:
            found.append(obstacle_in_values)
    return list({obstacle.remedy: obstacle for obstacle in reversed(found)}.values())[::-1]


def _in_pass(first: FirstPass, values: Values | None) -> list[NoSkipping]:
    """Return why a pass has left most pairs, although a sample has promised few."""
    if not first.has_ample_room():
        return [NoRoomToSkip("the budget is too small for a precise search")]
    names = [*_with_many_nan(first, first.queries), *_with_many_nan(first, first.keys)]
    if not names and values is not None and not values.scan.are_ordinary:
        names = ["v"]
    if not names:
        return []
    reason = f"tokens with NaN or infinities in {' and '.join(names)} need all their pairs"
    return [NoSkipping(reason, "Hide those tokens by a mask")]


def _with_many_nan(first: FirstPass, side: Side) -> list[str]:
    """Return the inputs of a ``side`` that are not finite at many of the visible tokens in a sample of one head."""
    head = 0, 0
    shown = first.visibility.shown_keys(head) if side is first.keys else first.visibility.shown_queries(head)
    places = np.unique(np.arange(SAMPLE_POINTS) * side.tokens // SAMPLE_POINTS).tolist()
    tokens = [Range(place, place + 1) for place in places]
    tokens = [token for token in tokens if shown.within(token).all()]
    names = []
    for name, source in side.sources.items():
        count = sum(not np.isfinite(read_block(source, head, token, side.dtype)).all() for token in tokens)
        if count > MAX_NAN_SHARE * len(tokens):
            names.append(name)
    return names


def _in_values(first: FirstPass, values: Values) -> NoSkipping | None:
    spread_bits = float(np.median(values.scan.spread_bits))
    gaps = [first.relevance.score_gap(first.keys.dtype, first.keys.tokens, bits) for bits in (0, spread_bits)]
    if gaps[1] < MIN_GAP_RATIO * gaps[0]:
        return None
    remedy = "If a small absolute error is acceptable, add a constant to v, and subtract it from the result"
    if spread_bits == np.inf:
        return NoSkipping("a column of v mixes zeros with other numbers, so far smaller weights still matter", remedy)
    return NoSkipping(f"the magnitudes in a column of v differ by a factor of 2^{spread_bits:.0f}", remedy)


def lacking_bytes(first: FirstPass, coarse: Verdict | None = None) -> int:
    """Return by how much the budget should grow for a pass that has lacked room, or has found a ``coarse`` verdict."""
    unknown_bytes = first.bytes_for_unknown_segments
    if unknown_bytes:  # finding them would exceed the present budget
        first = replace(first, by_segments=False)
    room_bytes = max(first.room_bytes, 1 << 20)
    while room_bytes < MAX_ROOM_BYTES:
        room_bytes = int(room_bytes * BUDGET_STEP)
        larger = replace(first, room_bytes=room_bytes)
        if first.keys.tables is not None:
            larger = larger.with_tables(fitted(first.keys.tables, room_bytes))
        if larger.has_ample_room() and (coarse is None or _keeps_leaves(larger, coarse)):
            break
    return room_bytes - first.room_bytes + unknown_bytes


def _keeps_leaves(first: FirstPass, coarse: Verdict) -> bool:
    """Whether the pass has room for its runs without doubling its leaves, judging by those of a ``coarse`` verdict."""
    assert isinstance(first, PointPass)
    assert coarse.findings is not None
    growth = 2**coarse.leaf_doublings * min(RUNS_GROWTH**coarse.leaf_doublings, MAX_RUNS_GROWTH)
    return first.has_room_for(growth * run_count(coarse.findings.runs))
