"""The lanes of a plan have equal work, and the plan knows how equal: both by counting the pairs of every step."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.cases.planner_cases import budget, problem

from cqsa_arrays.engine.schedule import Schedule
from cqsa_arrays.planner import Machine, Plan, Rates, choose, longest_lane
from cqsa_arrays.planner.candidates import cqs_candidate, rectangular_candidate
from cqsa_arrays.scoring.masking.intervals import Causal, Full

GPU, TOKENS = Machine(2, 1 << 40, Rates(), gpu=True), 1 << 21
masks = pytest.mark.parametrize("mask", [Full(), Causal()], ids=["full", "causal"])


def counted_longest(plan: Plan, lanes: int) -> float:
    plan = replace(plan, lanes=lanes, chosen=replace(plan.chosen, edge_tiles=1))
    orders = (Schedule.of(plan, lane) for lane in range(lanes))
    pairs = [sum(work.pairs(plan.problem.attention) for work in order.works()) for order in orders]
    return max(pairs) * lanes / sum(pairs)


@masks
@pytest.mark.parametrize("parts", [1, 2, 4, 6, 7, 12])
def test_the_planner_knows_the_longest_lane(mask, parts) -> None:
    one = problem(batch=2, heads=5, queries=TOKENS, mask=mask)
    for chosen in (
        cqs_candidate(one, GPU, (1, 2), "memory", parts),
        rectangular_candidate(one, GPU, (1, 2), TOKENS, parts),
    ):
        for lanes in (2, 3, 4, 8):
            counted = counted_longest(Plan(one, "cuda:0", budget(1), chosen, None, ""), lanes)
            assert longest_lane(one, chosen, lanes) == pytest.approx(counted, rel=2e-3)


@pytest.mark.slow
@masks
@pytest.mark.parametrize("heads", [1, 3, 5, 8, 12, 28])
def test_the_work_of_eight_gpus_allows_7_8_times_the_speed_of_one(mask, heads) -> None:
    one = problem(heads=heads, queries=TOKENS, dtype="float16", mask=mask)
    for gpus, wanted in {2: 1.97, 4: 3.9, 8: 7.8}.items():
        plan = choose(one, budget(16 << 30), GPU, cover="auto", chunks=None, device="cuda:0", lanes=gpus)
        assert gpus / counted_longest(plan, gpus) >= wanted
