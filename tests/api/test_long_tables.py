"""Long tables are held once, count in the budget, and end with their last user."""

import gc
import pickle
import tracemalloc
import weakref

import numpy as np
import pytest
from support.cases.radii import BEHIND, OPERATIONS, Points, score_of

import cqsa_arrays as cqsa
from cqsa_arrays.calls import masks
from cqsa_arrays.scoring.expressions.tree import PADDING

KEYS = 70_000
TERM = "tables of the score"
BY_EXECUTOR = cqsa.Options(cover="rectangular")


def peak_of(function):
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("options", [cqsa.Options(), BY_EXECUTOR], ids=["whole", "executor"])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_an_operation_agrees_with_numpy_and_then_keeps_no_table(operation, dtype, options):
    points = Points.drawn(40, KEYS, dtype)
    points.of_keys[-9] = np.inf
    tables = points.tables()
    numbers = weakref.ref(tables[1].padded(dtype))
    points.assert_close(operation, points.computed(operation, tables, device="cpu", options=options))
    del tables
    gc.collect()
    assert numbers() is None


@pytest.mark.parametrize("operation", ["attention", "attention_backward", "column_sums"])
def test_a_long_table_of_queries_with_a_nan(operation):
    points = Points.drawn(KEYS, KEYS + BEHIND, "float32")
    points.of_queries[-100] = np.nan
    points.assert_close(operation, points.computed(operation, points.tables(), device="cpu"))


@pytest.mark.parametrize("route", ["plan", "verify", "refusal", "mask", "mask beside a formula"])
def test_other_routes_keep_no_table(route):
    x = np.ones((KEYS, 1), "float32")
    t = cqsa.table(np.arange(KEYS))
    numbers = weakref.ref(t.padded("float64"))

    def run(t):
        scored = {"score": score_of(t, t), "mask": cqsa.window(1, 0)}
        near = cqsa.visible(lambda query, key: abs(t[query] - t[key]) <= 1)
        if route == "plan":
            cqsa.plan(x, x, x, device="cpu", **scored)
        elif route == "verify":
            cqsa.verify(x, q=x, k=x, v=x, rows=2, **scored)
        elif route == "refusal":
            with pytest.raises(cqsa.BudgetError):
                cqsa.attention(x, x, x, device="cpu", memory=1000, **scored)
        else:
            score = None if route == "mask" else lambda product: 2 * product
            cqsa.attention(x, x, x, mask=near, score=score, device="cpu", options=BY_EXECUTOR)

    run(t)
    del t
    gc.collect()
    assert numbers() is None


def table_term(tokens, dtype):
    """Return what a plan counts for a score that reads one table at the query and at the key."""
    x = np.ones((tokens, 1), dtype)
    t = cqsa.table(np.ones(tokens))
    plan = cqsa.plan(x, x, x, score=score_of(t, t), mask=cqsa.window(1, 0), device="cpu")
    return sum(term.size_bytes for term in plan.chosen.terms if term.name == TERM)


def test_only_tables_beyond_65536_numbers_count():
    assert table_term(65_536, "float32") == 0
    assert table_term(65_537, "float32") == 12 * (65_537 + 2 * PADDING)
    assert table_term(65_537, "float64") == 8 * (65_537 + 2 * PADDING)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_the_budget_that_a_refusal_names_holds_the_call_with_its_tables(operation, dtype):
    points = Points.drawn(2, 500_000, dtype)
    keywords = {"device": "cpu", "options": cqsa.Options(threads=1)}
    points.computed(operation, points.tables(), **keywords)  # loads the code
    table_bytes = len(points.y) * (12 if dtype == "float32" else 8)
    with pytest.raises(cqsa.BudgetError) as refusal:
        points.computed(operation, points.tables(), memory=table_bytes, **keywords)
    needed_bytes = refusal.value.needed_bytes
    del refusal  # its traceback holds equal tables, whose copies would serve the next call
    gc.collect()

    results = []
    peak = peak_of(lambda: results.extend(points.computed(operation, points.tables(), memory=needed_bytes, **keywords)))
    assert table_bytes < peak <= needed_bytes
    points.assert_close(operation, results)


def test_a_table_is_made_and_permuted_without_large_temporaries():
    numbers = np.arange(1_000_000, dtype=np.float32)
    numbers[7] = np.nan
    assert peak_of(lambda: cqsa.table(numbers)) < 8.3 * len(numbers)
    t = cqsa.table(numbers)
    order = np.arange(len(t), dtype=np.int32)[::-1]
    assert peak_of(lambda: t.permuted(order)) < 8.3 * len(numbers)
    times = cqsa.table(order)
    assert peak_of(lambda: cqsa.visible(lambda query, key: times[key] <= times[query])) < 0.3 * len(numbers)


def test_a_pickle_has_the_numbers_once():
    t = cqsa.table(np.arange(KEYS) % 3 == 0)
    t.units = ("m",)
    t.padded("float32")
    pickled = pickle.dumps(t)
    assert len(pickled) < 8 * KEYS + 500
    loaded = pickle.loads(pickled)
    assert (loaded, loaded.units, loaded.is_boolean, loaded.extremes) == (t, ("m",), True, (0, 1))
    assert np.shares_memory(loaded.numbers, loaded.padded("float64"))


@pytest.mark.parametrize("form", ["kept", "joined anew", "function"])
def test_a_window_over_many_times_is_searched_once_for_a_loop_of_plans(form, monkeypatch):
    times = cqsa.table(np.arange(70_000) * 3)

    def is_near(query, key):
        return abs(times[query] - times[key]) < 10

    near = cqsa.visible(is_near)
    mask = {"kept": lambda: near, "joined anew": lambda: near & cqsa.causal(), "function": lambda: is_near}[form]
    x = np.zeros((70_000, 1), "float32")
    cqsa.plan(x, x, x, mask=mask())
    searches = []
    resolved = masks.resolved
    monkeypatch.setattr(masks, "resolved", lambda *a, **options: searches.append(options) or resolved(*a, **options))
    cqsa.plan(x, x, x, mask=mask())
    assert searches
    assert {"with_differences": True} not in searches
