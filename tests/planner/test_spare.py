"""Optional buffers take only memory that the chosen plan leaves unused."""

from dataclasses import replace

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.planner import Machine, Rates, spare

MIB = 1 << 20
GPU = Machine(threads=1, cache_bytes=0, rates=Rates(), gpu=True)


def denoising_plan(grid, memory, size=3, device="cuda:h200"):
    cells = np.broadcast_to(np.uint16(0), grid)
    rows, values = (cqsa.patches(cells, width, dtype="float32") for width in (size, 1))
    mask = cqsa.grid_window(grid, 3)
    options = cqsa.Options(host_memory="64GiB")
    return cqsa.plan(
        rows, rows, values, score=cqsa.gaussian(1), mask=mask, device=device, memory=memory, options=options
    )


def without_boxes(monkeypatch, *arguments):
    with monkeypatch.context() as patched:
        patched.setattr(spare, "MAX_BOX_BYTES", 0)
        return denoising_plan(*arguments)


def test_a_large_volume_gets_a_box():
    plan = denoising_plan((1024, 1024, 1024), "4GiB")
    assert plan.chosen.buffer("box").size_bytes == 3 * 340 * 1026 * 4
    assert "box of cells" in str(plan)


@pytest.mark.parametrize(
    "arguments", [{"grid": (20, 20, 20)}, {"size": 1}, {"size": (3, 1, 1)}, {"device": "cpu"}], ids=str
)
def test_no_box_is_planned_where_it_would_not_pay(arguments):
    plan = denoising_plan(**{"grid": (64, 1024, 1024), "memory": "4GiB"} | arguments)
    assert not plan.chosen.residency.box_bytes


def test_a_box_changes_nothing_else_and_fits_the_budget(monkeypatch):
    rng = np.random.default_rng(0)
    granted = []
    for _ in range(12):
        rank = rng.integers(1, 4)
        grid = tuple(int(2 ** (rng.uniform(18, 26) / rank)) for _ in range(rank))
        memory = int(2 ** rng.uniform(23, 31))
        plan = denoising_plan(grid, memory)
        plain = without_boxes(monkeypatch, grid, memory)
        assert plan.identity == plain.identity
        assert replace(plan.chosen.residency, box_bytes=0) == plain.chosen.residency
        assert plain.memory_bytes + plan.chosen.residency.box_bytes <= plan.memory_bytes <= memory
        granted.append(plan.chosen.residency.box_bytes > 0)
    assert 0 < sum(granted) < len(granted)


@pytest.mark.parametrize("limit", ["memory_bytes", "shared_bytes"])
@pytest.mark.parametrize(("spare_bytes", "lines"), [(-1, 0), (0, 0), (50_000, 0), (MIB, 83), (100 * MIB, 338)])
def test_a_box_takes_the_room_that_there_is(monkeypatch, limit, spare_bytes, lines):
    plan = without_boxes(monkeypatch, (64, 1024, 1024), "4GiB")
    used_bytes = plan.memory_bytes + (plan.chosen.host_bytes if limit == "shared_bytes" else 0)
    budget = replace(plan.budget, **{limit: used_bytes + spare_bytes})
    chosen = spare.with_spare_memory(plan.problem, plan.chosen, GPU, budget)
    assert chosen.residency.box_bytes == (3 * (lines + 2) * 1026 * 4 if lines else 0)
