"""Split the first and the last group of heads on a GPU into several launches, where other groups are one launch.

Compute then starts when the tokens of the first tile have arrived, and at the end only few rows remain to be copied.
"""

from __future__ import annotations

from ..cover import Cover, RectangularCover
from ..scoring.ranges import Cut
from .machine import Rates
from .problem import Problem
from .sizes import Residency

# Three tiles take longer: their launches are issued too late and do not fill the device.
EDGE_TILES = 2


def edge_tiles(problem: Problem, residency: Residency, parts: tuple[int, int], rates: Rates) -> int:
    """Return the number of query tiles of these groups: several if a group takes the GPU longer than it takes Python.

    ``parts`` are the numbers of query and key chunks of the other groups. Groups are split only if each launch finishes
    its rows and the result is copied off the device.
    """
    groups = problem.batch * problem.key_heads / residency.key_heads
    per_pair = problem.flops_per_pair
    group_s = problem.pairs / groups * rates.device_s(problem.rows.dtype, per_pair)
    rows_are_copied = residency.state is None and not problem.result.on_device
    several = rows_are_copied and parts == (1, 1) and groups > 2 and group_s > rates.tile_s
    return EDGE_TILES if several else 1


def edge_covers(problem: Problem, tiles: int, tile_tokens: int) -> tuple[Cover, Cover] | None:
    """Return the covers of the first and the last group, or None if they are like those of the other groups.

    The last group begins with its last tile, which under a causal mask takes longest; the shorter one runs beside it.
    """
    if tiles == 1:
        return None
    queries, keys = (Cut(tokens, tiles, tile_tokens) for tokens in (problem.query_tokens, problem.key_tokens))
    whole = Cut(problem.key_tokens, 1, tile_tokens)
    first = RectangularCover(queries, keys, problem.attention.mask, at_once=True)
    return first, RectangularCover(queries, whole, problem.attention.mask, at_once=True, descending=True)
