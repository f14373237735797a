"""Masks of the queries, lengths and segments beside a window in a grid: results, kernels, plans and jobs."""

import json
from collections import Counter
from dataclasses import replace
from functools import reduce
from itertools import permutations
from operator import and_

import numpy as np
import pytest
from support.cases.dense import assert_close, assert_job, dense
from support.cases.grid_windows import Grid, random_grid

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.diagonals import DiagonalKernel
from cqsa_arrays.planner import enumeration, whole_plan, window_cost
from cqsa_arrays.scoring.expressions.records import from_json, to_json
from cqsa_arrays.scoring.expressions.tree import PackedTable
from cqsa_arrays.scoring.masking.condition import as_mask
from cqsa_arrays.system.caches import clear_plan_caches

BATCH = 3
HEADS = 2
IMAGE = Grid((30, 37), [(2, 2), (1, 3)], ["clip", "wrap"])


@pytest.fixture
def launches(monkeypatch):
    """Collect the batch entries and heads of each launch of the diagonal kernel."""
    sizes = []
    compute = DiagonalKernel.compute

    def counted(self, queries, *arguments, **more):
        if queries.shape[2] != 2 * 3 * 19:  # the probe of the self-test
            sizes.append(queries.shape[:2])
        compute(self, queries, *arguments, **more)

    monkeypatch.setattr(DiagonalKernel, "compute", counted)
    return sizes


def random_ids(rng, kind, shape):
    """Return ids that are sorted, or recur in runs, as the regions of an image do, or are scattered."""
    if kind == "sorted":
        return np.sort(rng.integers(-2, 3, shape))
    if kind == "runs":
        return (rng.random(shape) < 0.04).cumsum(-1) % 3 * 10**12
    return rng.integers(0, 2, shape)


def random_part(rng, kind, cells):
    """Return a mask of this kind, and its booleans, which broadcast to (batch, heads, queries, keys)."""
    query, key = np.ogrid[:cells, :cells]
    batch = (BATCH,) if rng.random() < 0.5 else ()
    if kind in ("queries", "keys"):
        heads = [(), (HEADS,), (BATCH, 1), (BATCH, HEADS)][rng.integers(4)]
        shown = rng.random((*heads, cells, 1) if kind == "queries" else (*heads, 1, cells)) < 0.8
        return (as_mask(shown) if rng.random() < 0.7 else ~as_mask(~shown)), shown
    if kind == "lengths":
        keys, queries = rng.integers(cells // 2, cells + 1, (2, *batch))
        mask = cqsa.lengths(keys, queries)
        return mask, (key < np.reshape(keys, (-1, 1, 1, 1))) & (query < np.reshape(queries, (-1, 1, 1, 1)))
    if kind == "offsets":
        offsets = rng.integers(-1, 4, BATCH)
        return cqsa.causal(offsets), key <= query + offsets.reshape(-1, 1, 1, 1)
    if kind == "no centre":
        return ~cqsa.window(0, 0), query != key
    query_ids = random_ids(rng, kind, (*batch, cells))
    key_ids = query_ids if rng.random() < 0.7 else random_ids(rng, kind, cells)
    shown = query_ids.reshape(-1, 1, cells, 1) == key_ids.reshape(-1, 1, 1, cells)
    return cqsa.segments(query_ids, key_ids), shown


def random_mask(rng, grid):
    """Return the kinds of some masks, their intersection with the window in any order, and its booleans."""
    kinds = rng.choice(["queries", "keys", "lengths", "sorted", "runs", "scattered"], rng.integers(1, 4)).tolist()
    parts = [random_part(rng, kind, grid.cells) for kind in kinds]
    parts.append((grid.mask, grid.shown))
    for kind in ("offsets", "no centre"):
        if rng.random() < 0.2:
            kinds.append(kind)
            parts.append(random_part(rng, kind, grid.cells))
    masks, booleans = zip(*(parts[number] for number in rng.permutation(len(parts))), strict=True)
    return kinds, reduce(and_, masks), np.broadcast_to(reduce(and_, booleans), (BATCH, HEADS, *grid.shown.shape))


@np.errstate(all="ignore")
def exact_attention(q, k, v, shown):
    """Return the output and the log-sum-exp in float64. Hidden keys and values have no effect, whatever they are."""
    scores = np.where(shown, q.astype("f8") @ k.swapaxes(-1, -2) / q.shape[-1] ** 0.5, -np.inf)
    weights = np.exp(scores)
    total = weights.sum(-1, keepdims=True)
    sums = np.where(shown[..., None], weights[..., None] * v[..., None, :, :], 0).sum(-2)
    return np.where(total == 0, 0, sums / total), np.log(total[..., 0])


@pytest.mark.parametrize(
    ("dtype", "kernel", "cases"), [("f4", "vector", 60), ("f8", "vector", 25), ("f8", "numba", 25)]
)
def test_random_masks_beside_random_grids(dtype, kernel, cases, launches):
    rng = np.random.default_rng(cases)
    reached = Counter()
    for _ in range(cases):
        grid = random_grid(rng, max_cells=250)
        kinds, mask, shown = random_mask(rng, grid)
        q = rng.standard_normal((BATCH, HEADS, grid.cells, 3)).astype(dtype)
        k, v = rng.standard_normal((2, BATCH, 1, grid.cells, 3)).astype(dtype)
        for array in (q, k, v):  # each must reach only the rows that see it
            array[rng.integers(BATCH), 0, rng.integers(grid.cells)] = np.nan
        out, lse = exact_attention(q, k, v, shown)
        options = cqsa.Options(kernel=kernel, chunks=int(rng.choice([1, 3])))
        tolerance = 2e-5 if dtype == "f4" else 1e-13
        launches.clear()
        assert_close(cqsa.attention(q, k, v, mask=mask, options=options), out, tolerance)
        assert_close(cqsa.log_sum_exp(q, k, mask=mask, options=options), lse, tolerance)
        assert bool(launches) == (kernel == "vector") or grid.cells == 1, kinds
        reached.update(kinds)
    assert len(reached) == 8


def image_masks():
    """Return masks for ``IMAGE`` by name, each with its booleans."""
    rng = np.random.default_rng(0)
    y, x = np.indices(IMAGE.shape)
    regions = (x // 13 + y // 20).ravel()
    scattered = rng.integers(0, 3, IMAGE.cells)
    inside = rng.random((IMAGE.cells, 1)) < 0.7
    is_early = np.arange(IMAGE.cells) < 900
    return {
        "queries": (inside, inside),
        "lengths": (cqsa.lengths(900), is_early),
        "regions": (cqsa.segments(regions), regions[:, None] == regions),
        "scattered": (cqsa.segments(scattered), scattered[:, None] == scattered),
        "all": (
            cqsa.segments(regions) & cqsa.lengths(900) & inside & cqsa.segments(scattered),
            (regions[:, None] == regions) & is_early & inside & (scattered[:, None] == scattered),
        ),
    }


@pytest.mark.parametrize("name", image_masks())
def test_a_job_in_the_smallest_budget_has_the_bits_of_a_resumed_one(name, launches, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(1).standard_normal((IMAGE.cells, 3), "f4")
    np.save("x.npy", x)
    inputs = ["x.npy"] * 3
    other, shown = image_masks()[name]
    options = cqsa.Options(durable=True, threads=1, checkpoint=0)
    call = {"mask": IMAGE.mask & other, "device": "cpu", "options": options}
    with pytest.raises(cqsa.BudgetError) as refusal:
        cqsa.plan(*inputs, **call, out="out.h5", memory=1)
    call["memory"] = refusal.value.needed_bytes
    whole = cqsa.attention(*inputs, **call, out="whole.h5")
    assert len(launches) > 1
    assert_close(whole, dense(x, x, x, IMAGE.shown & shown))
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*inputs, **call | {"options": replace(options, max_time=1e-6)}, out="out.h5")
    assert np.array_equal(cqsa.attention(*inputs, **call, out="out.h5"), whole)
    assert cqsa.verify(np.asarray(whole), x, x, x, mask=call["mask"]).passed


@pytest.mark.parametrize("kind", ["sorted", "runs", "scattered"])
def test_segments_stay_on_the_window_kernel_in_any_order_of_masks(kind, launches):
    rng = np.random.default_rng(4)
    grid = Grid((9, 20), [(2, 2), (1, 3)], ["clip", "wrap"])
    x = rng.standard_normal((grid.cells, 2))
    query, key = np.ogrid[: grid.cells, : grid.cells]
    ids, other_ids = (random_ids(rng, each, grid.cells) for each in (kind, "runs"))
    shown = grid.shown & (ids[:, None] == ids) & (other_ids[:, None] == other_ids) & (key <= query) & (key < 150)
    expected = dense(x, x, x, shown)
    for masks in permutations(
        [grid.mask, cqsa.segments(ids), cqsa.segments(other_ids), cqsa.causal(), cqsa.lengths(150)]
    ):
        launches.clear()
        assert_close(cqsa.attention(x, x, x, mask=reduce(and_, masks)), expected, 1e-13)
        assert launches, masks


def test_a_job_is_resumed_from_its_record_and_verified(launches, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(2)
    x = rng.standard_normal((2, 1, IMAGE.cells, 3), "f4")
    inside = rng.random((IMAGE.cells, 1)) < 0.7
    ids = rng.integers(0, 2, (2, IMAGE.cells)) * 300
    np.save("x.npy", x)
    np.save("inside.npy", inside)
    mask = IMAGE.mask & "inside.npy" & cqsa.segments(ids) & cqsa.lengths([900, 1000])
    is_early = np.arange(IMAGE.cells) < np.reshape([900, 1000], (2, 1, 1, 1))
    shown = IMAGE.shown & inside & (ids[:, None, :, None] == ids[:, None, None]) & is_early
    assert_job(dense(x, x, x, shown), "x.npy", "x.npy", "x.npy", mask=mask)
    assert launches


@pytest.mark.parametrize("name", image_masks())
def test_the_plan_and_the_record_are_about_those_of_the_window_alone(name):
    x = np.zeros((IMAGE.cells, 3), "f4")
    alone = cqsa.plan(x, x, x, mask=IMAGE.mask, device="cpu")
    plan = cqsa.plan(x, x, x, mask=IMAGE.mask & image_masks()[name][0], device="cpu")
    assert "runs without the window kernel" not in str(plan)
    assert plan.chosen.estimated_s < 1.5 * alone.chosen.estimated_s
    assert all(min(operand.shape[2:]) == 1 for operand in plan.problem.masks)
    assert len(json.dumps(plan.problem.facts)) < 4 * IMAGE.cells


def test_entries_and_heads_with_their_own_masks_share_a_launch(launches):
    rng = np.random.default_rng(3)
    x = np.zeros((BATCH, HEADS, IMAGE.cells, 1), "f4")
    mask = IMAGE.mask & cqsa.lengths([5, 6, 7]) & cqsa.segments(rng.integers(0, 2, (BATCH, IMAGE.cells)))
    cqsa.attention(x, x, x, mask=mask & (rng.random(x.shape) < 0.5))
    assert launches == [(BATCH, HEADS)]


@pytest.mark.parametrize("group", [(2, 4), (1, 2)])
def test_groups_of_some_entries_and_heads_get_their_own_masks(group, launches, monkeypatch):
    rng = np.random.default_rng(group)
    grid = Grid((6, 20), [(1, 1), (2, 2)], ["clip", "clip"])
    x = rng.standard_normal((5, 4, grid.cells, 2))
    ids = rng.integers(0, 2, (5, 4, grid.cells // 10))
    blocks = ids[..., None] == ids[..., None, :]  # segments that differ by entry and head
    lengths = rng.integers(60, 120, 5)
    mask = grid.mask & cqsa.lengths(lengths) & cqsa.block_sparse(blocks, 10)
    is_early = np.arange(grid.cells) < lengths.reshape(-1, 1, 1, 1)
    expected = dense(x, x, x, grid.shown & is_early & blocks.repeat(10, 2).repeat(10, 3))
    for module in (enumeration, whole_plan):
        monkeypatch.setattr(module, "head_groups", lambda problem, gpu: [group])
    assert_close(cqsa.attention(x, x, x, mask=mask), expected, 1e-13)
    assert max(launches) == group


def test_random_blocks_are_taken_for_segments_only_if_they_are_such(launches):
    rng = np.random.default_rng(5)
    grid = Grid((4, 6), [(3, 3), (5, 5)], ["clip", "clip"])
    x = rng.standard_normal((grid.cells, 2))
    reached = Counter()
    for _ in range(150):
        query_ids, key_ids = rng.integers(0, 3, (2, 8))
        blocks = query_ids[:, None] == key_ids
        blocks[tuple(rng.integers(0, 8, 2))] ^= rng.random() < 0.6
        launches.clear()
        out = cqsa.attention(x, x, x, mask=grid.mask & cqsa.block_sparse(blocks, 3))
        assert_close(out, dense(x, x, x, blocks.repeat(3, 0).repeat(3, 1)), 1e-13)
        reached[bool(launches)] += 1
    assert min(reached[True], reached[False]) > 40


NEAR = IMAGE.mask
PAIRS = np.broadcast_to(True, (IMAGE.cells, IMAGE.cells))


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"mask": NEAR | cqsa.global_tokens(1)}, "joined by |"),
        ({"mask": ~NEAR}, "inverted"),
        ({"mask": NEAR & ~cqsa.grid_window(IMAGE.shape, 1)}, "a second window"),
        ({"mask": NEAR & (lambda query, key: (query + key) % 3 > 0)}, "evaluated for each pair"),
        ({"mask": NEAR & (cqsa.window(9, 9) | cqsa.global_tokens(1))}, "several ranges of keys"),
        ({"mask": NEAR & PAIRS}, "an element for each pair"),
        ({"mask": NEAR, "bias": np.broadcast_to(np.zeros((IMAGE.cells, 1), "f4"), PAIRS.shape)}, "the bias array"),
        ({"mask": cqsa.grid_window(IMAGE.shape, (2, 17))}, "so wide a window"),
        ({"mask": NEAR, "options": cqsa.Options(kernel="numba")}, "the Numba kernel"),
        ({"mask": NEAR & cqsa.lengths(9), "device": "cuda:a100"}, "only the tiled kernels take lengths"),
        ({"mask": NEAR & image_masks()["regions"][0], "device": "cuda:a100"}, "only the tiled kernels take lengths"),
        ({"mask": NEAR | cqsa.global_tokens(1), "device": "cuda:a100"}, "joined by |"),
        ({"mask": NEAR, "device": "cuda:a100"}, "its rows have more than"),
    ],
)
def test_the_plan_says_why_a_window_runs_without_the_window_kernel(arguments, reason):
    x = np.zeros((IMAGE.cells, 512), "f4")
    plan = cqsa.plan(x, x, x, **{"device": "cpu"} | arguments)
    (line,) = (line for line in str(plan).splitlines() if "runs without the window kernel" in line)
    assert reason in line
    assert reason in json.loads(plan.to_json())["window_obstacle"]


def test_the_plan_of_an_operation_without_a_kernel_for_windows_says_so():
    x = np.zeros((IMAGE.cells, 3), "f4")
    plans = *cqsa.top_k.plan(x, x, 2, mask=NEAR), *cqsa.attention_backward.plan(x, x, x, x, mask=NEAR)
    assert all("this operation has no kernel for windows" in str(plan) for plan in plans)
    assert not any("window kernel" in str(plan) for plan in cqsa.top_k.plan(x, x, 2, causal=True))


def test_a_new_fit_of_the_costs_changes_no_choice_of_kernel(monkeypatch):
    x = np.zeros((IMAGE.cells, 64), "f4")
    before = cqsa.plan(x, x, x, mask=NEAR, device="cpu")
    monkeypatch.setattr(window_cost, "FITTED", window_cost.FITTED._replace(key_flops=1000))
    clear_plan_caches()
    after = cqsa.plan(x, x, x, mask=NEAR, device="cpu")
    clear_plan_caches()
    assert after.chosen.estimated_s > before.chosen.estimated_s
    assert before.window_obstacle == after.window_obstacle == ""


@pytest.mark.parametrize("largest", [127, 128, 2**15, 2**31 - 1])
def test_a_packed_table_is_read_as_it_was_stored(largest):
    node = "table", "key", PackedTable([-largest, 0, largest])
    assert from_json(json.loads(json.dumps(to_json(node))), ["key"], []) == node


@pytest.mark.parametrize("text", ["", "<i1", "<i1 !", "<i4 AAA=", "<f4 AAAAAAAAAAA=", "<i1 ="])
def test_a_damaged_packed_table_is_refused(text):
    with pytest.raises(ValueError):  # noqa: PT011 - NumPy and base64 word some of the messages
        from_json(["table", "key", text], ["key"], [])
