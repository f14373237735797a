"""The picture of a plan: its bars can be seen, and its cells show the tasks that the engine runs."""

import json
from collections import Counter

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.cover import CqsCover, RectangularCover
from cqsa_arrays.plotting.cover import owners
from cqsa_arrays.plotting.plan import draw_plan
from cqsa_arrays.plotting.tasks import MAX_CELLS, task_map
from cqsa_arrays.scoring.masking.intervals import Causal, Full
from cqsa_arrays.scoring.ranges import Cut

pytest.importorskip("matplotlib")
MASKS = (Full(), Causal(), Causal(-40), cqsa.window(9, 3), cqsa.window(4, 4) | cqsa.global_tokens(2))
X = np.zeros((2000, 16), "f4")


def panels(plan):
    """The axes of the picture, by the first word of their titles."""
    figure = draw_plan(json.loads(plan.to_json()))
    return {axes.get_title("left").partition(" ")[0]: axes for axes in figure.axes}


def numbers_in(axes):
    return [int(text.get_text()) for text in axes.texts]


def test_cells_show_the_tasks_of_random_covers():
    rng = np.random.default_rng(0)
    reached = Counter()
    for number in range(40):
        kind = (CqsCover, RectangularCover)[number % 2]
        queries, keys = rng.integers(1, 300, 2).tolist()
        query_parts, key_parts = rng.integers(1, 30, 2).tolist()
        if kind is CqsCover:
            key_parts = query_parts
        cover = kind(Cut(queries, query_parts, 8), Cut(keys, key_parts, 8), MASKS[number % 5])
        expected = owners(cover)
        np.testing.assert_array_equal(task_map(cover, cover.mask, 0, rows_are_keys=False).tasks, expected)
        reached.update({"hidden pairs": -1 in expected, "empty chunks": 8 * query_parts > queries + 8})
    assert min(reached.values()) >= 5


def test_the_marked_task_is_shown_among_many_chunks():
    cut = Cut(10**9, 757, 128)
    cover = CqsCover(cut, cut, Full())
    tasks, rows, columns = task_map(cover, Full(), 5, rows_are_keys=False)
    assert tasks.shape == (MAX_CELLS, MAX_CELLS)
    assert (rows.edges[0], rows.edges[-1]) == (0, 10**9)
    drawn = {(cut[rows.chunks[row]], cut[columns.chunks[column]]) for row, column in np.argwhere(tasks == 5)}
    pairs = {(step.queries, keys) for step in cover.task(5).steps() for keys in step.keys}
    assert drawn <= pairs
    assert len(drawn) > len(pairs) / 2  # neighbouring chunks share a cell


def test_a_narrow_window_does_not_vanish_among_many_chunks():
    cover = RectangularCover(Cut(10**9, 30_011, 128), Cut(10**9, 7001, 128), Full())
    tasks = task_map(cover, cqsa.window(127, 0), 15_000, rows_are_keys=False).tasks
    assert set((tasks >= 0).sum(axis=1).tolist()) <= {1, 2, 3}
    assert (tasks == 15_000).any()


def test_bars_fill_their_axes_under_a_huge_budget():
    memory = panels(cqsa.plan(X, X, X, memory="1GiB", device="cpu"))["Memory:"]
    assert max(bar.get_width() for bar in memory.patches) > 0.7 * memory.get_xlim()[1]
    assert memory.get_title("left").endswith(" of 1 GiB")


def test_a_gpu_has_bars_for_its_host_too():
    plan = cqsa.plan(X, X, X, device="cuda:t4", options=cqsa.Options(chunks=7))
    axes = panels(plan)
    assert sum(bar.get_width() for bar in axes["GPU"].patches) == plan.memory_bytes
    assert sum(bar.get_width() for bar in axes["Host"].patches) == plan.chosen.host_bytes


@pytest.mark.parametrize(
    ("operation", "arrays", "rows"),
    [(cqsa.attention, (X, X[:900], X[:900]), "queries"), (cqsa.column_sums, (X, X[:900]), "keys")],
    ids=["attention", "column_sums"],
)
def test_the_numbers_are_the_tasks_of_the_plan(operation, arrays, rows):
    plan = operation.plan(*arrays, causal=True, device="cpu", options=cqsa.Options(chunks=7))[-1]
    axes = panels(plan)["CQS"]
    expected = owners(plan.build_cover())
    assert numbers_in(axes) == expected[expected >= 0].tolist()
    assert axes.get_ylabel() == rows


def test_linear_attention_has_no_pairs_to_draw():
    axes = panels(cqsa.linear_attention.plan(X, X, X, causal=True, device="cpu")[-1])
    assert axes.keys() == {"Memory:", "", "What"}
