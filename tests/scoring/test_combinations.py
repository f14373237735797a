"""All masks combine with each other, with scores and with biases: in calls, transposed, and in jobs."""

import json
import os
import tracemalloc
from contextlib import nullcontext
from itertools import count
from operator import and_, or_

import h5py
import numpy as np
import pytest
from support.cases.dense import assert_close, assert_job, dense, stop_job
from support.cases.random_attention import formulas, on_arrays, pairs_of, random_case
from support.command_line import run_command
from support.requests import attention_request
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.run import compute
from cqsa_arrays.kernels import selection
from cqsa_arrays.planner import MASKS
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking import tables
from cqsa_arrays.scoring.masking.condition import Condition, as_mask
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

Q, K, V = np.random.default_rng(0).standard_normal((3, 300, 8), "f4")
ROW, KEY = np.ogrid[:300, :300]


@pytest.fixture
def save(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = (f"{number}.npy" for number in count())

    def saved(array):
        np.save(name := next(names), array)
        return name

    return saved


@pytest.mark.parametrize("seed", range(40))
def test_any_call(seed):
    case = random_case(seed, dtype=("f4", "f8")[seed % 2])
    options = cqsa.Options(chunks=3 if seed % 3 else None)
    assert_close(
        cqsa.attention(*case.arrays, **case.arguments, options=options), case.expected(), (2e-5, 1e-12)[seed % 2]
    )


@pytest.mark.parametrize("seed", range(100, 120))
def test_any_transposed_attention(seed):
    case = random_case(seed, (2, 1, 150, 200), nan=False)
    (q, k, _), bias = case.arrays, case.arguments["bias"]
    with prepared(attention_request(q=q, k=k, v=k, **case.arguments)) as job:
        stored = json.loads(json.dumps(job.plan.problem.attention.transposed().to_dict()))
        arrays = tuple(np.atleast_2d(array).mT for name, array in job.request.arrays.items() if name in MASKS)
    bias = np.atleast_2d(bias).mT if isinstance(bias, np.ndarray) else None
    case.arrays, case.scores, case.shown = [k, q, q], case.scores.mT, case.shown.mT
    case.hidden_queries = case.hidden_keys
    request = attention_request(q=k, k=q, v=q, attention=Attention.from_dict(stored), bias=bias)
    with prepared(request.with_arrays(dict(zip(MASKS, arrays, strict=False)))) as job:
        assert_close(compute(job)[0]["out"], case.expected())


@pytest.mark.parametrize("seed", range(200, 212))
def test_any_mask_is_transposed_and_shifted_before_a_call(seed):
    case = random_case(seed, (2, 1, 150, 200), plain=True, nan=False)
    (q, k, v), mask = case.arrays, as_mask(case.arguments["mask"])
    mask = mask & cqsa.causal() if case.arguments["causal"] else mask
    assert_close(cqsa.attention(q[:, :, 7:], k, v, mask=mask.shifted(7)), case.expected()[:, :, 7:])
    case.arrays, case.scores, case.shown = [k, q, q], case.scores.mT, case.shown.mT
    assert_close(cqsa.attention(k, q, q, mask=mask.transposed()), case.expected())


@pytest.mark.parametrize("seed", range(300, 308))
def test_any_job(seed, save):
    case = random_case(seed, (2, 2, 260, 270), place=save, nan=False)
    stop_job(*map(save, case.arrays), **case.arguments)
    assert verify_partial("out.h5", rows=16).passed
    assert_close(cqsa.resume("out.h5"), case.expected())
    assert cqsa.verify("out.h5", rows=16).passed
    assert compare_with_device("out.h5", "cpu", rows=16).passed


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_many_computed_tiles(device):
    rng, (i, j) = np.random.default_rng(0), np.ogrid[:1600, :3200]
    q, k, keep = rng.standard_normal((1600, 2), "f4"), rng.standard_normal((3200, 2), "f4"), rng.random(3200) < 0.1
    mask = (cqsa.visible(lambda query, key: (query - key) % 3 == 0) | keep) & cqsa.window(0, 200, offset=1500)
    with simulated_gpu(0) if device == "cuda" else nullcontext():
        out = cqsa.attention(q, k, k, mask=mask, device=device)
    assert_close(out, dense(q, k, k, (((i - j) % 3 == 0) | keep) & (abs(j - i - 1600) <= 100)))


@pytest.mark.parametrize("mask", [(ROW * KEY % 7 > 2) & (abs(ROW - KEY) < 90), lambda query, key: query * key % 7 > 2])
def test_bits_depend_neither_on_threads_nor_on_hidden_keys(mask):
    k, v = K.copy(), V.copy()
    k[::7], v[::7] = np.nan, np.inf
    clean = cqsa.attention(Q, K, V, mask=mask, options=cqsa.Options(threads=1))
    assert np.array_equal(cqsa.attention(Q, k, v, mask=mask, options=cqsa.Options(threads=3)), clean)


def test_arrays_that_move(save, capsys):
    first, second = np.random.default_rng(0).random((2, 300, 300)) < 0.5
    names, inputs = [save(first), save(second.T.astype(">i2"))], [*map(save, (Q, K, V))]
    mask = (names[0] | cqsa.window(0, 0).transposed() | as_mask(names[1]).transposed()) & cqsa.causal()
    assert_job(dense(Q, K, V, (first | second | (ROW == KEY)) & (KEY <= ROW)), *inputs, mask=mask)
    for name in names:
        os.rename(name, f"moved{name}")
    with pytest.raises(cqsa.StorageError, match=r"mask1: .* mask=\.\.\."):
        cqsa.verify("out.h5")
    assert run_command(capsys, "verify", "out.h5", *(f"--mask=moved{name}" for name in names)).code == 0


def test_attention_broadcasts_mask_and_bias_arrays_as_numpy_does():
    rng = np.random.default_rng(0)
    q, k, v = rng.standard_normal((3, 2, 3, 2, 9, 4))
    for shape in ((), (2, 1, 1, 1, 9), (3, 2, 9, 9), (1, 3, 1, 9, 1)):
        shown, bias = np.asarray(rng.random(shape) < 0.7), rng.standard_normal(shape)
        if shape[-2:] == (9, 1):  # a column would cancel, and is refused
            bias = bias.swapaxes(-2, -1)
        out = cqsa.attention(q, k, v, mask=shown | cqsa.window(0, 0), bias=bias)
        assert_close(out, dense(q, k, v, shown | np.eye(9, dtype=bool), bias))


def test_biases_add_up(save):
    table, array = np.random.default_rng(0).standard_normal((2, 300))
    alibi, relative = cqsa.alibi(0.02, 30), cqsa.relative_bias(table[:9])
    added = array + table[np.clip(KEY - ROW + 4, 0, 8)] - 0.02 * abs(ROW + 30 - KEY)
    assert_close(cqsa.attention(Q, K, V, bias=array + alibi + relative), dense(Q, K, V, bias=added))
    shown, bias = ROW * KEY % 3 == 0, alibi + (relative + save(array))
    assert_job(dense(Q, K, V, shown, added), *map(save, (Q, K, V)), mask=save(shown), bias=bias)
    with pytest.raises(cqsa.ArgumentError, match="a sum of biases may contain only one array"):
        bias + array
    with pytest.raises(cqsa.ArgumentError, match="2 and 3 heads"):
        cqsa.alibi([1, 2]) + cqsa.alibi([1, 2, 3])
    with pytest.raises(cqsa.ArgumentError, match="apart"):
        alibi + cqsa.alibi(1, 10**12)


def test_attention_refuses_invalid_masks_and_biases():
    with pytest.raises(cqsa.ArgumentError, match="Combine them with &"):
        cqsa.attention(Q, K, V, mask=[cqsa.causal(), cqsa.window(1, 1)])
    with pytest.raises(cqsa.ArgumentError, match="Pass it as the mask"):
        cqsa.attention(Q, K, V, bias=cqsa.causal())
    with pytest.raises(cqsa.ArgumentError, match=r"the integer 299; expected only 0 and 1.*mask != 0"):
        cqsa.attention(Q, K, V, mask=KEY)
    with pytest.raises(cqsa.ArgumentError, match="mask: found 3; expected a mask"):
        cqsa.causal() & 3
    with pytest.raises(cqsa.ArgumentError, match="Combine masks with &"):
        cqsa.attention(Q, K, V, mask=cqsa.causal() and cqsa.window(1, 1))
    assert cqsa.causal() & cqsa.window(1, 1) == cqsa.window(1, 0)


@pytest.mark.parametrize("join", [and_, or_])
def test_blocks_stay_intervals_when_combined_and_transposed(join):
    first, second = np.random.default_rng(0).random((2, 100, 75)) < 0.3
    mask = join(cqsa.block_sparse(first, (3, 4)), cqsa.block_sparse(second, (3, 4))).transposed()
    assert not isinstance(mask, Condition)
    assert np.array_equal(pairs_of(mask, 300, 300).T, join(first, second)[ROW // 3, KEY // 4])


@pytest.mark.parametrize("seed", range(6))
def test_blocks_with_diagonals_stay_intervals_when_transposed(seed):
    rng = np.random.default_rng(seed)
    blocks, (left, right, offset) = cqsa.block_sparse(rng.random((9, 14)) < 0.3, (7, 5)), rng.integers(0, 20, 3)
    window = cqsa.window(left, right, offset=offset - 10)
    for mask in (blocks & window, blocks | window | cqsa.global_tokens(2), blocks | cqsa.causal(-offset)):
        assert not isinstance(transposed := mask.transposed(), Condition)
        assert np.array_equal(pairs_of(transposed, 70, 63).T, pairs_of(mask, 63, 70))
        assert transposed.pairs(Range(0, 70), Range(0, 63)) == mask.pairs(Range(0, 63), Range(0, 70))


def test_a_transpose_of_too_many_intervals_is_computed():
    x, (i, j) = np.random.default_rng(0).standard_normal((2200, 2), "f4"), np.ogrid[:2200, :2200:50]
    mask = cqsa.plan(x, x, x, mask=lambda query: query % 2 == 1, causal=True).problem.attention.mask.transposed()
    assert isinstance(mask, Condition)
    assert_close(cqsa.attention(x, x, x, mask=mask)[::50], dense(x[::50], x, x, ((i % 2 == 1) & (j <= i)).T))


def test_ids_in_runs_are_intervals_and_scattered_ones_have_one_layer():
    assert not isinstance(cqsa.segments(np.arange(8192) // 16 % 4), Condition)
    assert len(cqsa.segments(np.random.default_rng(0).integers(0, 500, 8192)).transposed().layers) == 1


@pytest.mark.parametrize("row", [0, 1, 2, 299])
def test_global_tokens_with_a_single_query(row):
    mask = cqsa.window(3, 0, offset=row) | cqsa.global_tokens(2, offset=row)
    shown = ((row >= KEY) & (row - KEY <= 3)) | (KEY < 2) | (row < 2)
    assert_close(cqsa.attention(Q[:1], K, V, mask=mask), dense(Q[:1], K, V, shown))


def test_wide_strides_stay_intervals_and_fine_ones_fit_a_small_budget():
    x, options = np.ones((2000, 2), "f4"), cqsa.Options(threads=1)
    assert cqsa.plan(x, x, x, mask=lambda key: key % 100 == 0).problem.pairs == 2000 * 20
    assert_close(
        cqsa.attention(x, x, x, mask=lambda key: key % 3 == 0, memory="1.25MiB", options=options),
        dense(x, x[:1], x[:1]),
    )


def test_scattered_labels_stay_within_the_budget():
    rng = np.random.default_rng(0)
    x, labels = rng.standard_normal((8000, 4), "f4"), rng.integers(0, 5, 8000)
    cqsa.attention(Q, K, V)
    tracemalloc.start()
    try:
        out = cqsa.attention(x, x, x, mask=cqsa.segments(labels), memory="8MiB", options=cqsa.Options(threads=2))
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
    assert_close(out[::400], dense(x[::400], x, x, labels[::400, None] == labels))


def test_a_narrow_condition_is_computed_near_its_pairs_only(monkeypatch):
    def counted(node, rows, keys, arrays, values=selection.values):
        areas.append(len(rows) * len(keys))
        return values(node, rows, keys, arrays)

    monkeypatch.setattr(selection, "values", counted)
    x, areas = np.ones((20_000, 2), "f4"), []
    cqsa.attention(
        x, x, x, mask=lambda query, key: (abs(query // 50 - key // 50) < 2) & (abs(query % 50 - key % 50) < 2)
    )
    assert 0 < sum(areas) < 700 * len(x)


def test_a_plan_does_not_merge_the_masks_of_all_entries(monkeypatch):
    calls, common = count(), tables.common
    monkeypatch.setattr(tables, "common", lambda *both: (next(calls), common(*both))[1])
    x, lengths = np.ones((1000, 1, 20, 1), "f4"), np.arange(1000) % 20
    assert (
        cqsa.plan(x, x, x, mask=cqsa.lengths(lengths), causal=True).problem.pairs
        == (lengths * (41 - lengths) // 2).sum()
    )
    assert next(calls) < 30


TIMES, DEGREES = cqsa.table(1.7e9 + 7 * np.arange(300)), cqsa.table(np.arange(300) % 4)
SCORES = [
    *formulas((1, 1, 300, 300)),
    lambda squared_distance: -np.sqrt(squared_distance) / 3,
    lambda product, query, key: np.where(key <= query, product, -np.inf),
    lambda product, query, key: product + (key > query) * np.finfo(float).min,
    lambda squared_distance: np.log(np.maximum(-squared_distance, 1e-300)),
    lambda product: np.where(product > 0, np.sqrt(product), -1) + np.maximum(np.log(np.maximum(product, 0)), -1),
    lambda product, query, key: product + (query * 2**20 + key) % 3,
    lambda product, query, key: product + (key % 3 ** DEGREES[query] == 0) + (key * 2 ** -DEGREES[query] < 5),
    lambda product, key: (product / 4) ** DEGREES[key] + (-1) ** key,
    lambda product, query, key: product - abs(TIMES[query] - TIMES[key]) / 60,
]


@pytest.mark.parametrize("score", SCORES)
def test_kernels_and_verify_agree(score, save):
    x = Q.astype("f8")
    scores = on_arrays(
        score,
        (1, 1, 300, 300),
        product=(x @ x.T / 8**0.5)[None, None],
        squared_distance=np.square(x[:, None] - x).sum(2),
    )
    out = cqsa.attention(*map(save, (Q, Q, V)), score=score, out="out.h5")
    assert out.dtype == np.float32
    assert_close(out, dense(0 * Q, Q, V, bias=scores.squeeze()))
    assert cqsa.verify("out.h5").passed
    with h5py.File("out.h5", "a") as file:
        file["out"][...] += 0.01
    assert cqsa.verify("out.h5").verdict == "failed"


def test_verify_does_not_fail_a_step_that_rounding_decides(save):
    cqsa.attention(*map(save, (Q, K, V)), score=lambda product, key: product + (key * 0.1 <= 0.3), out="out.h5")
    assert cqsa.verify("out.h5").verdict == "undetermined"


@pytest.mark.parametrize("hidden", [-np.inf, -1e9])
def test_verify_does_not_fail_a_cutoff_that_rounding_decides(save, hidden):
    def score(product, key):  # float32 shows key 3, float64 hides it
        return np.where(key * 0.1 <= 0.3, product, hidden)

    cqsa.attention(*map(save, (Q, K, V)), score=score, out="out.h5")
    assert cqsa.verify("out.h5").verdict != "failed"


def test_a_row_of_constants_beyond_float32_has_equal_weights(save):
    out = cqsa.attention(
        *map(save, (Q, K, V)), score=lambda product, query, key: np.where(key < query, product, -1e300), out="out.h5"
    )
    assert_close(out, dense(Q, K, V, bias=-1e300 * (KEY >= ROW)))
    assert cqsa.verify("out.h5").verdict != "failed"


def test_a_table_by_difference_is_transposed():
    table = cqsa.table(numbers := np.random.default_rng(0).standard_normal(41))
    plan = cqsa.plan(Q, K, V, score=lambda product, query, key: product + table[key - query])
    with prepared(
        attention_request(q=K[9:], k=Q, v=V, attention=plan.problem.attention.transposed().shifted(9))
    ) as job:
        assert_close(compute(job)[0]["out"], dense(K, Q, V, bias=numbers[np.clip(ROW - KEY, -20, 20) + 20])[9:])
