"""Conditions on a difference of positions become intervals if the keys are sorted, and keep their pairs in any case."""

from collections import Counter
from dataclasses import replace
from functools import partial

import h5py
import numpy as np
import pytest
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.calls import masks
from cqsa_arrays.scoring.expressions.integers import values
from cqsa_arrays.scoring.masking import sorted_keys, tables
from cqsa_arrays.scoring.masking.condition import Condition, tree_of
from cqsa_arrays.scoring.ranges import Range

# a and b are the positions of the queries and the keys, r is a number, and s has one for each query.
FORMS = (
    "abs(a[query] - b[key]) <= r",
    "r > abs(b[key] - a[query])",
    "abs(a[query] - b[key]) > r",
    "~(abs(a[query] - b[key] + 3) >= r)",
    "abs(a[query] - b[key]) <= s[query]",
    "abs(a[query] - b[key]) <= r * (head + 1)",
    "2 * abs(-3 * (a[query] - b[key])) - 1 < r",
    "(a[query] - b[key] >= 0) & (a[query] - b[key] < r)",
    "(abs(a[query] - b[key]) < r) | (key < 2)",
    "a[query] + b[key] < r",
    "a[query] - b[key] == r",
    "abs(a[query] - b[key]) == r",
    "abs(a[query] // 9 - b[key] // 9) <= 1",
    "abs(query // 7 - key // 5) <= r // 9",
    "abs(2 * query - key) < r",
    "(b[key] <= a[query]) & (a[query] - b[key] < r)",
    "(a[query] - r <= b[key]) & (b[key] - a[query] < 5) & (b[key] < a[query] + s[query])",
)


def planned_mask(mask, queries, keys, **keywords):
    q, k = np.zeros((2, queries, 1)), np.zeros((2, keys, 1))
    return cqsa.plan(q, k, k, mask=mask, device="cpu", **keywords).problem.attention.mask


def booleans(mask, queries, keys):
    heads = [values(tree_of(mask.of(0, head)), Range(0, queries), Range(0, keys)) for head in range(2)]
    return np.stack([np.broadcast_to(shown, (queries, keys)) for shown in heads]).astype(bool)


@pytest.mark.parametrize("form", FORMS)
def test_random_positions(form, monkeypatch):
    monkeypatch.setattr(sorted_keys, "_SLICE_TOKENS", 7)
    monkeypatch.setattr(tables, "SLICE_PIECES", 11)
    rng = np.random.default_rng(FORMS.index(form))
    reached = Counter()
    for order in ("rising", "falling", "unsorted") * 3:
        queries, keys = rng.integers(20, 60, 2).tolist()
        a, b = np.sort(rng.integers(-40, 40, queries)), np.sort(rng.integers(-40, 40, keys))
        b = {"rising": b, "falling": b[::-1], "unsorted": rng.permutation(b)}[order]
        arrays = {"a": rng.permutation(a) if rng.random() < 0.3 else a, "b": b, "s": rng.integers(0, 20, queries)}
        source = f"lambda head, query, key: {form}"
        reach = {"r": int(rng.integers(1, 30))}
        causal = bool(rng.integers(2))

        expected = eval(source, arrays | reach)(*np.ogrid[:2, :queries, :keys]) & np.ones((2, 1, 1), bool)
        expected &= np.tri(queries, keys, dtype=bool) | (not causal)
        if not expected.any():
            continue
        function = eval(source, {name: cqsa.table(array) for name, array in arrays.items()} | reach)
        mask = planned_mask(cqsa.visible(function), queries, keys, causal=causal)
        np.testing.assert_array_equal(booleans(mask, queries, keys), expected)
        if order != "unsorted":
            assert not isinstance(mask, Condition)
        reached[order] += 1
    assert len(reached) == 3


def window(queries, keys, reach):
    a, b = cqsa.table(queries), cqsa.table(keys)
    return cqsa.visible(lambda query, key: abs(a[query] - b[key]) <= reach)


def test_the_work_is_that_of_the_visible_pairs():
    x = np.zeros((20_000, 1))
    positions = 10 * np.arange(20_000)
    assert cqsa.plan(x, x, x, mask=window(positions, positions, 25)).problem.pairs == 5 * 20_000 - 6


def test_results_and_gradients():
    rng = np.random.default_rng(0)
    x = rng.standard_normal((500, 4))
    positions = np.cumsum(rng.integers(0, 9, 500))
    shown = abs(positions[:, None] - positions) <= 40
    mask = window(positions, positions, 40)
    assert_close(cqsa.attention(x, x, x, mask=mask), dense(x, x, x, shown))
    assert_close(*(np.array(cqsa.attention_backward(x, x, x, x, mask=given)) for given in (mask, shown)))


def test_a_window_that_hides_all_keys_gives_zeros():
    x = np.ones((50, 2))
    assert not cqsa.attention(x, x, x, mask=window(10 * np.arange(50), 10 * np.arange(50) + 5, 2)).any()


def test_sums_that_could_overflow_are_not_formed():
    position = cqsa.table(2**52 + np.arange(30))
    mask = planned_mask(cqsa.visible(lambda query, key: 2048 * abs(position[query] - position[key]) < 5000), 30, 30)
    assert isinstance(mask, Condition)
    np.testing.assert_array_equal(booleans(mask, 30, 30)[0], abs(np.subtract.outer(range(30), range(30))) < 3)


def test_no_table_of_all_rows_is_made_for_a_condition_without_one():
    tokens = 2 * sorted_keys._FEW_STEPS
    assert isinstance(
        planned_mask(cqsa.visible(lambda query, key: abs(2 * query - key) < 9), tokens, tokens), Condition
    )


def mask_of_batch(mask, batch, tokens):
    x = np.broadcast_to(np.float32(0), (batch, 1, tokens, 1))
    return cqsa.plan(x, x, x, mask=mask, device="cpu").problem.attention.mask


def test_many_short_sequences_are_not_searched_one_by_one():
    position = cqsa.table(3 * np.arange(20))
    mask = cqsa.visible(lambda batch, query, key: abs(position[query] - position[key]) <= batch)
    assert isinstance(mask_of_batch(mask, 70, 20), Condition)
    assert not isinstance(mask_of_batch(mask, 4, 20), Condition)


def test_many_rows_that_see_few_keys_anyway_get_no_table(monkeypatch):
    monkeypatch.setattr(masks, "_FEW_ROWS", 1500)
    positions = 3 * np.arange(1000)
    near = window(positions, positions, 25)
    padding = cqsa.lengths([1000, 900])
    assert isinstance(mask_of_batch(near & padding & cqsa.window(20, 20), 2, 1000), Condition)
    assert not isinstance(mask_of_batch(near & padding, 2, 1000), Condition)
    assert not isinstance(mask_of_batch(near & cqsa.window(20, 20), 2, 1000), Condition)


@pytest.mark.parametrize(("layout", "key_heads"), [("bhnd", 1), ("bnhd", 16)])
def test_intervals_do_not_raise_the_least_budget_beside_an_array_for_each_head(layout, key_heads):
    q, k = (np.zeros((1, heads, 200, 64), "f2") for heads in (16, key_heads))
    if layout == "bnhd":
        q, k = (array.swapaxes(1, 2).copy() for array in (q, k))

    def least_budget(positions):
        mask = window(positions, positions, 25) & np.ones((16, 1, 200), bool)
        with pytest.raises(cqsa.BudgetError) as refusal:
            cqsa.plan(q, k, k, mask=mask, layout=layout, memory=1, device="cpu")
        return refusal.value.needed_bytes

    positions = 3 * np.arange(200)
    assert least_budget(positions) <= least_budget(np.roll(positions, 1))


GRADIENTS = "gradients", "gradients of a forward file"
KINDS = "attention", *(pytest.param(kind, marks=pytest.mark.slow) for kind in GRADIENTS)
DURABLE = cqsa.Options(durable=True, sync=False)


def call_whose_condition_needs_less(kind):
    """Return a call on files in the working directory, and its least budget, which has no room for intervals."""
    rng = np.random.default_rng(0)
    with h5py.File("in.h5", "w") as file:
        file.update({"q": rng.standard_normal((1, 8, 100, 64), "f4"), "k": rng.standard_normal((1, 1, 100, 64), "f4")})
        file["keep"] = rng.random((8, 1, 100)) < 0.9
    inputs = "in.h5:/q", "in.h5:/k", "in.h5:/k"
    positions = 3 * np.arange(100)
    call = {"mask": window(positions, positions, 25) & "in.h5:/keep", "device": "cpu"}
    run = partial(cqsa.attention, *inputs, **call)
    if kind == "gradients of a forward file":
        run(out="forward.h5")  # with intervals
        call["forward"] = "forward.h5"
    if kind in GRADIENTS:
        run = partial(cqsa.attention_backward, *inputs, "in.h5:/q", **call)
    with pytest.raises(cqsa.BudgetError) as refusal:
        run(out="out.h5", memory=1, options=DURABLE)
    return run, refusal.value.needed_bytes


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_whose_budget_has_no_room_for_intervals_goes_on_with_a_larger_one(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run, least = call_whose_condition_needs_less(kind)
    for restart in (False, True):
        with pytest.raises(cqsa.JobStopped):
            run(out="out.h5", memory=least, options=replace(DURABLE, max_time=1e-9, restart=restart))
    with pytest.raises(cqsa.JobStopped):
        cqsa.resume("out.h5", max_time=1e-9)
    results = run(out="out.h5", memory="64MiB", options=DURABLE)

    pairs = zip(results, run(), strict=True) if kind in GRADIENTS else [(results, run())]
    for result, expected in pairs:
        np.testing.assert_allclose(result, expected, atol=1e-4)
    with h5py.File("out.h5") as file:
        assert any("absolute" in str(value) for value in file.attrs.values())  # the job has kept the condition
    assert cqsa.verify("out.h5", rows=4).passed


@pytest.mark.parametrize("kind", KINDS[:2])
@pytest.mark.parametrize("begins_with_intervals", [False, True])
def test_a_repeated_call_finds_its_result_in_either_form(kind, begins_with_intervals, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run, least = call_whose_condition_needs_less(kind)
    first, second = ("64MiB", least) if begins_with_intervals else (least, "64MiB")
    run(out="out.h5", memory=first, options=DURABLE)
    written = (tmp_path / "out.h5").read_bytes()
    run(out="out.h5", memory=second, options=DURABLE)
    assert (tmp_path / "out.h5").read_bytes() == written

    positions = 3 * np.arange(100)
    narrower = window(positions, positions, 22) & "in.h5:/keep"
    with pytest.raises(cqsa.ArgumentError, match=r"out\.h5 already exists"):
        run(out="out.h5", memory=second, options=DURABLE, mask=narrower)


def test_passes_that_began_with_intervals_name_the_budget_that_these_need(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run, least = call_whose_condition_needs_less("gradients")
    with pytest.raises(cqsa.JobStopped):
        run(out="out.h5", memory="64MiB", options=replace(DURABLE, max_time=1e-9))
    with pytest.raises(cqsa.BudgetError):
        run(out="out.h5", memory=least, options=DURABLE)
