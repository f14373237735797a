"""Few queries with grouped heads, as in decoding: the heads of a key head share their work items and their keys."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace

import h5py
import numpy as np
import pytest
from support.call_sequences import empty_caches

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu import driver
from cqsa_arrays.operations.backward import cpu as backward_cpu
from cqsa_arrays.operations.top_k import cpu as top_k_cpu
from cqsa_arrays.storage import HostSource

OPERATIONS = ["attention", "attention_backward", "top_k", "column_sums", "log_sum_exp"]
MASKS = ["none", "causal", "window", "lengths", "segments", "formula", "shared array", "full array", "by head"]
SCORES = ["plain", "key bias", "head bias", "shared bias", "alibi", "softcap", "formula", "gaussian"]
BEST = 3


@dataclass
class Case:
    """A call, and its definition as arrays that broadcast to (batch, heads, queries, keys)."""

    arrays: list  # q, k, v and the gradient of the output
    keywords: dict
    visible: np.ndarray
    added: np.ndarray | float = 0.0
    score: str = "plain"

    def run(self, operation, **more):
        q, k, v, grad = self.arrays
        others = {"attention": [v], "attention_backward": [v, grad], "top_k": [BEST]}.get(operation, [])
        results = getattr(cqsa, operation)(q, k, *others, device="cpu", **self.keywords, **more)
        return list(results) if isinstance(results, tuple) else [results]

    @np.errstate(all="ignore")
    def expected(self, operation):
        q, k, v, grad = (array.astype("f8") for array in self.arrays)
        batch, heads, queries, dim = q.shape
        key_heads = k.shape[1]
        k, v = (array.repeat(heads // key_heads, axis=1) for array in (k, v))
        scores = q @ k.swapaxes(2, 3) / dim**0.5
        slope = 1 / dim**0.5
        if self.score == "softcap":
            slope = slope * (1 - np.tanh(scores / 2) ** 2)
            scores = 2 * np.tanh(scores / 2)
        if self.score == "formula":
            factor = 1 + np.arange(heads)[:, None, None] / 32 - np.arange(queries)[:, None] / 16
            slope = slope * factor
            scores = scores * factor
        if self.score == "gaussian":
            slope = 1 / dim
            scores = -np.square(q[:, :, :, None] - k[:, :, None]).sum(-1) / (2 * dim)
        scores = np.where(self.visible, scores + self.added, -np.inf)
        lse = np.logaddexp.reduce(scores, axis=-1)
        weights = np.nan_to_num(np.exp(scores - lse[..., None]))
        if operation == "top_k":
            return [-np.sort(-scores)[..., :BEST], np.argsort(-scores, kind="stable")[..., :BEST]]
        if operation != "attention_backward":
            return [{"attention": weights @ v, "column_sums": weights.sum(2), "log_sum_exp": lse}[operation]]
        pairs = weights * (grad @ v.swapaxes(2, 3))
        pairs = (pairs - weights * pairs.sum(-1, keepdims=True)) * slope
        dq, dk, dv = pairs @ k, pairs.swapaxes(2, 3) @ q, weights.swapaxes(2, 3) @ grad
        if self.score == "gaussian":
            dq -= pairs.sum(3)[..., None] * q
            dk -= pairs.sum(2)[..., None] * k
        return [dq, *(array.reshape(batch, key_heads, -1, *array.shape[2:]).sum(2) for array in (dk, dv))]


def inputs(rng, batch, key_heads, group, queries, keys, dim=16, value_dim=16, dtype="f4"):
    rows, columns = (batch, key_heads * group, queries), (batch, key_heads, keys)
    shapes = (*rows, dim), (*columns, dim), (*columns, value_dim), (*rows, value_dim)
    return [rng.standard_normal(shape).astype(dtype) for shape in shapes]


def draw_mask(rng, kind, batch, heads, queries, keys):
    """Return a mask and its booleans."""
    offset = max(keys - queries, 0)
    i, j = np.arange(queries)[:, None] + offset, np.arange(keys)
    if kind == "causal":
        return cqsa.causal(offset), j <= i
    if kind == "window":
        return cqsa.window(keys // 3, 1, offset=offset), (j >= i - keys // 3) & (j <= i + 1)
    if kind == "lengths":
        lengths = rng.integers(1, keys + 1, batch)
        return cqsa.lengths(lengths), j < lengths[:, None, None, None]
    if kind == "segments":
        ids = np.sort(rng.integers(0, 4, (batch, keys)))
        own = np.sort(ids[:, rng.integers(0, keys, queries)])
        return cqsa.segments(own, ids), own[:, None, :, None] == ids[:, None, None]
    if kind == "formula":
        return cqsa.visible(lambda query, key: (query + offset - key) % 3 == 0), i % 3 == j % 3
    if kind == "by head":
        blocks = rng.random((batch, heads, 1, -(-keys // 8))) < 0.7
        blocks[..., 0] = True
        return cqsa.block_sparse(blocks, (queries, 8)), blocks[..., j // 8]
    if kind == "none":
        return None, np.array(True)
    array = (rng.random((batch, heads if kind == "full array" else 1, queries, keys)) < 0.7) | (j == 0)
    return array, array


def draw(seed, sizes=None):
    """Return a random case. Consecutive seeds go through all masks and all scores.

    ``sizes`` are the heads of a group, the queries and the head dimension.
    """
    rng = np.random.default_rng(seed)
    batch, key_heads = (int(number) for number in rng.integers(1, 4, 2))
    group = int(rng.choice([2, 3, 5, 8, 29]))
    queries = int(rng.choice([1, 1, 2, 3, 7, 16, 17]))
    keys = int(rng.choice([8, 31, 100, 230]))
    dim, value_dim = [(16, 16), (16, 32), (5, 19)][rng.integers(3)]
    group, queries, dim = sizes or (group, queries, dim)
    heads = key_heads * group
    arrays = inputs(rng, batch, key_heads, group, queries, keys, dim, value_dim, rng.choice(["f4", "f4", "f2"]))
    for index in np.flatnonzero(rng.random(4) < 0.5):  # the heads of a token lie together
        arrays[index] = arrays[index].swapaxes(1, 2).copy().swapaxes(1, 2)
    mask, visible = draw_mask(rng, MASKS[seed % len(MASKS)], batch, heads, queries, keys)
    case = Case(arrays, {"mask": mask}, visible, score=SCORES[seed % len(SCORES)])
    shapes = {"key": (batch, 1, 1, keys), "head": (1, heads, queries, keys), "shared": (batch, 1, queries, keys)}
    if case.score.endswith("bias"):
        case.added = case.keywords["bias"] = rng.standard_normal(shapes[case.score.split()[0]]).astype("f4")
    if case.score == "alibi":
        slopes = rng.uniform(0.01, 0.1, heads)
        case.keywords["bias"] = cqsa.alibi(slopes, keys // 2)
        case.added = -slopes[:, None, None] * abs(np.arange(queries)[:, None] + keys // 2 - np.arange(keys))
    if case.score == "softcap":
        case.keywords["softcap"] = 2.0
    if case.score == "formula":
        case.keywords["score"] = lambda product, query, head: product * (1 + head / 32 - query / 16)
    if case.score == "gaussian":
        case.keywords["score"] = cqsa.gaussian(dim**0.5)
    return case


def assert_right(case, operation, results):
    expected = case.expected(operation)
    if operation == "top_k":  # indices are compared where no other key has nearly the same score
        scores, indices = expected
        with np.errstate(invalid="ignore"):
            is_clear = (-np.diff(scores) > 1e-3).all(-1)
        assert (results[1][is_clear][:, :-1] == indices[is_clear][:, :-1]).all()
        results, expected = results[:1], expected[:1]
    for result, exact in zip(results, expected, strict=True):
        tolerance = 100 * np.finfo(result.dtype).eps if result.itemsize > 2 else 2e-3
        largest = np.abs(exact).max(where=np.isfinite(exact), initial=1)
        np.testing.assert_allclose(result, exact, rtol=0, atol=tolerance * largest, equal_nan=False)


def smallest_budget(case, operation, **more):
    with pytest.raises(cqsa.BudgetError) as refusal:
        case.run(operation, memory=1, **more)
    return refusal.value.needed_bytes


@pytest.mark.slow  # it compiles many kinds of scores
@pytest.mark.parametrize("operation", OPERATIONS)
def test_random_calls_agree_with_the_formula(operation) -> None:
    for seed in range(len(MASKS) * len(SCORES)):
        case = draw(seed)
        assert_right(case, operation, case.run(operation, options=cqsa.Options(threads=1 + seed % 3)))


@pytest.mark.slow
@pytest.mark.parametrize("operation", OPERATIONS)
def test_one_or_two_long_rows_agree_with_the_formula(operation) -> None:
    for seed in range(20):
        case = draw(seed, sizes=[(1, 1, 35), (2, 1, 64), (1, 2, 77), (1, 1, 32), (2, 1, 131)][seed % 5])
        whole = case.run(operation)
        assert_right(case, operation, whole)
        executed = case.run(operation, options=cqsa.Options(chunks=1))
        assert [array.tobytes() for array in executed] == [array.tobytes() for array in whole]


@pytest.mark.parametrize(("group", "keys"), [(1, 100), (1, 2000), (2, 2000), (7, 2000)])
def test_both_passes_of_column_sums_round_huge_scores_alike(group, keys) -> None:
    q, k, _, _ = inputs(np.random.default_rng(0), 2, 2, group, 1, keys, dim=70)
    np.testing.assert_allclose(cqsa.column_sums(q * 1e7, k, device="cpu").sum(-1), 1, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("operation", OPERATIONS)
def test_random_calls_in_small_budgets(operation) -> None:
    for seed in range(100, 118):
        case = draw(seed)
        options = cqsa.Options(cover=["cqs", "rectangular"][seed % 2])
        memory = int(smallest_budget(case, operation, options=options) * [1, 1.02, 1.2][seed % 3])
        assert_right(case, operation, case.run(operation, memory=memory, options=options))


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("seed", [0, 8, 16, 48], ids=lambda seed: MASKS[seed % len(MASKS)])
def test_bits_depend_neither_on_threads_nor_on_strides_nor_on_the_executor(operation, seed) -> None:
    case = draw(seed)
    whole = case.run(operation, options=cqsa.Options(threads=1))
    assert_right(case, operation, whole)
    contiguous = replace(case, arrays=[array.copy() for array in case.arrays])
    executed = contiguous.run(operation, options=cqsa.Options(threads=5, chunks=1))
    assert [array.tobytes() for array in executed] == [array.tobytes() for array in whole]


def test_heads_that_are_launched_one_by_one_have_the_bits_of_the_executor() -> None:
    rng = np.random.default_rng(0)
    by_head, _ = draw_mask(rng, "by head", 1, 3, 1, 100)
    case = Case(inputs(rng, 1, 1, 3, 1, 100, dim=35), {"mask": by_head & (rng.random((1, 100)) < 0.9)}, np.array(True))
    [whole], [executed] = (case.run("attention", options=cqsa.Options(chunks=chunks)) for chunks in (None, 1))
    assert whole.tobytes() == executed.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_resumed_job_has_the_bits_of_an_unbroken_one(tmp_path, monkeypatch, operation) -> None:
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    mask, visible = draw_mask(rng, "causal", 2, 10, 3, 700)
    case = Case(inputs(rng, 2, 2, 5, 3, 700), {"mask": mask}, visible)
    with h5py.File("in.h5", "w") as file:
        file.update(zip("qkvg", case.arrays, strict=True))
    stored = replace(case, arrays=[f"in.h5:/{name}" for name in "qkvg"])
    options = cqsa.Options(durable=True, threads=2)
    memory = smallest_budget(stored, operation, out="out.h5", options=options)
    unbroken = stored.run(operation, out="unbroken.h5", memory=memory, options=options)
    assert_right(case, operation, [np.asarray(array) for array in unbroken])
    with pytest.raises(cqsa.JobStopped):
        stored.run(operation, out="out.h5", memory=memory, options=replace(options, max_time=1e-9))
    while not cqsa.status("out.h5").finished:
        with suppress(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-9, memory="64MiB")  # with room for a larger scratch
    with h5py.File("unbroken.h5") as expected, h5py.File("out.h5") as resumed:
        datasets = [name for name in expected if isinstance(expected[name], h5py.Dataset)]
        assert [resumed[name][...].tobytes() for name in datasets] == [
            expected[name][...].tobytes() for name in datasets
        ]


@pytest.mark.parametrize("group", [2, 27], ids=["rows", "panels"])
def test_threads_share_the_keys_of_folded_heads(group) -> None:
    arrays = inputs(np.random.default_rng(0), 1, 1, group, 2, 70_000)
    case = Case(arrays, {}, np.array(True))
    [alone], [shared] = (case.run("attention", options=cqsa.Options(threads=threads)) for threads in (1, 7))
    q, k, v, _ = (array.astype("f8") for array in arrays)
    weights = np.exp(q @ k.swapaxes(2, 3) / 4)
    np.testing.assert_allclose(alone, weights @ v / weights.sum(-1, keepdims=True), atol=1e-6)
    assert alone.tobytes() == shared.tobytes()


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("executor", [False, True], ids=["whole", "executor"])
def test_work_items_do_not_grow_with_the_heads_of_a_key_head(monkeypatch, operation, executor) -> None:
    """Each work item makes one pass over its keys."""
    items = []
    run_items = driver.run_items

    def counting(function, call, count, *arguments, **keywords):
        items.append(count)
        return run_items(function, call, count, *arguments, **keywords)

    def items_of(group):
        case = Case(inputs(np.random.default_rng(0), 2, 3, group, 1, 2000, dim=5), {}, np.array(True))
        for _ in range(2):  # the first call may run a self-test
            items.clear()
            case.run(operation, options=cqsa.Options(threads=1, chunks=1 if executor else None))
        return sum(items)

    for module in (driver, backward_cpu, top_k_cpu):
        monkeypatch.setattr(module, "run_items", counting)
    assert 0 < items_of(4) == items_of(1)


@pytest.mark.parametrize("queries", [1, 40])
@pytest.mark.parametrize("executor", [False, True], ids=["whole", "executor"])
@pytest.mark.parametrize("dtype", ["f2", "f4"])
def test_column_sums_copy_keys_at_most_once_in_each_pass(monkeypatch, queries, executor, dtype) -> None:
    case = Case(inputs(np.random.default_rng(0), 2, 3, 7, queries, 300, dtype=dtype), {}, np.array(True))
    k = case.arrays[1]
    copied = []
    read = HostSource.read

    def counting(source, batch, heads, tokens, out):
        if np.shares_memory(source.array, k):
            copied.append(out.size)
        read(source, batch, heads, tokens, out)

    monkeypatch.setattr(HostSource, "read", counting)
    assert_right(case, "column_sums", case.run("column_sums", options=cqsa.Options(chunks=1 if executor else None)))
    assert sum(copied) == (0 if dtype == "f4" else (1 + executor) * k.size)


@pytest.mark.parametrize("room", [1.1, 1.2, 1.5])
def test_a_small_budget_keeps_the_column_sums_of_a_key_head_together(room) -> None:
    """Otherwise each group of heads would read its keys again."""
    q, k = np.zeros((1, 15, 1, 1024), "f2"), np.zeros((1, 3, 96, 1024), "f2")
    options = cqsa.Options(threads=1)
    smallest = smallest_budget(Case([q, k, None, None], {}, np.array(True)), "column_sums", options=options)
    *_, plan = cqsa.column_sums.plan(q, k, device="cpu", memory=int(room * smallest), options=options)
    assert plan.chosen.heads in (5, 10)


@pytest.mark.parametrize("queries", [2, 40])
@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
def test_column_sums_of_a_file_in_groups_that_divide_key_heads(tmp_path, queries, layout) -> None:
    case = Case(inputs(np.random.default_rng(0), 1, 3, 5, queries, 300), {}, np.array(True))
    with h5py.File(tmp_path / "in.h5", "w") as file:
        file["q"], file["k"] = (array.swapaxes(1, 2) if layout == "bnhd" else array for array in case.arrays[:2])
    names = [f"{tmp_path}/in.h5:/{name}" for name in "qk"]
    for heads in (8, 4, 2):
        with pytest.MonkeyPatch.context() as patch, empty_caches():
            patch.setattr("cqsa_arrays.planner.enumeration._whole_key_heads", groups_of(heads))
            call = {"layout": layout, "device": "cpu"}
            assert cqsa.column_sums.plan(*names, **call)[-1].chosen.heads == heads
            assert_right(case, "column_sums", [cqsa.column_sums(*names, **call)])


def groups_of(heads):
    """Return a function that offers the planner only groups of this many heads for the pass of the keys."""
    return lambda problem, batches: [(1, heads if problem.axes["k"] == "rows" else problem.query_heads)]


def test_column_sums_of_a_group_whose_heads_have_different_masks(monkeypatch) -> None:
    """A CPU meets such groups in the plan of a GPU."""
    rng = np.random.default_rng(0)
    mask, visible = draw_mask(rng, "by head", 2, 6, 2, 100)
    case = Case(inputs(rng, 2, 2, 3, 2, 100), {"mask": mask}, visible)
    monkeypatch.setattr("cqsa_arrays.planner.enumeration.head_groups", lambda problem, gpu: [(2, 6)])
    options = cqsa.Options(chunks=1)
    with empty_caches():
        *_, plan = cqsa.column_sums.plan(*case.arrays[:2], mask=mask, device="cpu", options=options)
        assert len(plan.groups) == 1
        assert_right(case, "column_sums", case.run("column_sums", options=options))
