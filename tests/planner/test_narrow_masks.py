"""Reads and seconds of masks of which little is live."""

from __future__ import annotations

import numpy as np
import pytest
from support.cases.planner_cases import MACHINE, calls_to_plan, problem

from cqsa_arrays.planner.candidates import cqs_candidate, rectangular_candidate
from cqsa_arrays.planner.cost import _compute_and_launch_s, _disk_wait_s, evenness
from cqsa_arrays.planner.streaming import read_parts
from cqsa_arrays.scoring.masking.intervals import Causal, Full, Window

TOKENS = 1 << 20
WINDOW = Window(4096, 0)


@pytest.mark.parametrize(
    "build",
    [
        lambda one: cqs_candidate(one, MACHINE, (1, 1), "memory", 133),
        lambda one: rectangular_candidate(one, MACHINE, (1, 1), 1 << 13, 64),
    ],
    ids=["cqs", "rectangular"],
)
def test_a_window_is_priced_by_the_blocks_that_it_sees(build) -> None:
    one = problem(queries=TOKENS, mask=WINDOW)
    window, causal = build(one), build(problem(queries=TOKENS, mask=Causal()))
    row_bytes, read_bytes = 4 * 64, 0
    for task in window.build_cover(one).tasks():
        keys = task.key_ranges()
        if window.cover == "rectangular":
            keys = read_parts(WINDOW, task.queries, keys)
        read_bytes += row_bytes * sum(map(len, task.query_ranges())) + 2 * row_bytes * sum(map(len, keys))
    assert read_bytes <= window.traffic.input_read_bytes <= 1.6 * read_bytes
    assert window.traffic.input_read_bytes < causal.traffic.input_read_bytes / 3
    assert window.estimated_s < causal.estimated_s / 3


@pytest.mark.parametrize(("mask", "even"), [(Full(), 1), (WINDOW, 1), (Causal(), 0), (Causal(TOKENS // 2), 0.7)])
def test_launches_grow_only_where_later_rows_see_more_keys(mask, even) -> None:
    assert evenness(problem(queries=TOKENS, mask=mask)) == pytest.approx(even, abs=0.02)


def test_a_window_over_a_billion_tokens_is_planned_with_little_work() -> None:
    for_million = calls_to_plan(problem(queries=1 << 20, mask=WINDOW), 1 << 22)
    for_billion = calls_to_plan(problem(queries=1 << 30, mask=WINDOW), 1 << 32)
    assert for_billion < 5 * for_million


@pytest.mark.parametrize("even", [0.0, 0.3, 1.0])
@pytest.mark.parametrize("other_s", [0.1, 0.9, 1.4, 3.0])
def test_formulas_of_growing_launches_are_those_of_many_small_ones(even, other_s) -> None:
    """``other_s`` is the host's time for all launches, or the disk's; the device takes 1 s."""
    count = 4000
    work = (even + 2 * (1 - even) * (np.arange(count) + 0.5) / count) / count
    assert _compute_and_launch_s(1.0, other_s, even) == pytest.approx(np.maximum(work, other_s / count).sum(), rel=1e-3)
    end = 0.0
    for number, each in enumerate(work, 1):
        end = max(end, other_s * number / count) + each
    assert _disk_wait_s(other_s, 1.0, even) == pytest.approx(end - 1, abs=2e-3)
