"""Finds what the user could change, so that a long call would skip most of its pairs."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from .errors import NoRoomToSkip, NoSkipping
from .first_pass import FirstPass
from .values import Values

# The values are a cause if they widen the gap by this factor.
MIN_GAP_RATIO = 1.25
BUDGET_STEP = 1.25
MAX_ROOM_BYTES = 1 << 50


def obstacles_of(first: FirstPass, reason: NoSkipping, values: Values | None) -> list[NoSkipping]:
    """Return the causes that have a remedy, for a pass that has ended with ``reason``. Its kernel is narrow."""
    found = [reason]
    try:
        first.with_equal_values.check_order_and_bounds()
    except NoSkipping as obstacle:
        found.append(obstacle)
    found = [obstacle for obstacle in found if obstacle.remedy or isinstance(obstacle, NoRoomToSkip)]

    # Wide values always cost pairs. Beside another cause, they count only if they would rule out skipping alone.
    if values is not None and not isinstance(reason, NoRoomToSkip):
        obstacle_in_values = _in_values(first, values)
        if obstacle_in_values is not None and not (found and first.with_values(values).seems_sparse()):
            found.append(obstacle_in_values)
    if not found and not first.has_ample_room():
        found.append(NoRoomToSkip("the list of the near keys is too coarse"))
    if not found and values is not None and not values.scan.are_ordinary:
        found.append(NoSkipping("v has NaN or infinities, whose keys all queries need", "Hide those keys by a mask"))
    return list({obstacle.remedy: obstacle for obstacle in reversed(found)}.values())[::-1]


def _in_values(first: FirstPass, values: Values) -> NoSkipping | None:
    spread_bits = float(np.median(values.scan.spread_bits))
    gaps = [first.relevance.score_gap(first.keys.dtype, first.keys.tokens, bits) for bits in (0, spread_bits)]
    if gaps[1] < MIN_GAP_RATIO * gaps[0]:
        return None
    remedy = "If a small absolute error is acceptable, add a constant to v, and subtract it from the result"
    if spread_bits == np.inf:
        return NoSkipping("a column of v mixes zeros with other numbers, so far smaller weights still matter", remedy)
    return NoSkipping(f"the magnitudes in a column of v differ by a factor of 2^{spread_bits:.0f}", remedy)


def lacking_bytes(first: FirstPass) -> int:
    """Return by how much the budget should grow for a pass that has lacked room."""
    room_bytes = max(first.room_bytes, 1 << 20)
    while room_bytes < MAX_ROOM_BYTES:
        room_bytes = int(room_bytes * BUDGET_STEP)
        if replace(first, room_bytes=room_bytes).has_ample_room():
            break
    return room_bytes - first.room_bytes
