"""A whole problem as one call: the formula's values, and the bits of a planned run."""

import numpy as np
import pytest
from support.cases.kernel_cases import attend

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.finalize import finalize
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.block_statistics import BlockStatistics
from cqsa_arrays.scoring.masking.head_masks import HeadMasks
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.scores.score import DotProduct

SCORE, FULL = DotProduct(0.25), Full()
SHAPES = (3, 300), (130, 200, 5), (41, 1700, 16, "f8")
MASKS = {
    "full": lambda rows, keys: FULL,
    "rows without keys": lambda rows, keys: cqsa.causal(-2),
    "late window": lambda rows, keys: cqsa.window(70, 3, offset=keys - rows),
    "layers": lambda rows, keys: cqsa.window(5, 5) | cqsa.global_tokens(2),
    "by batch": lambda rows, keys: cqsa.lengths([keys // 2, keys]),
    "unequal layers": lambda rows, keys: HeadMasks(((cqsa.causal(),), (MASKS["layers"](rows, keys),))),
    "by head": lambda rows, keys: HeadMasks((tuple(cqsa.window(9 * head, 1) for head in range(4)),)),
    "by both": lambda rows, keys: MASKS["by head"](rows, keys) & MASKS["unequal layers"](rows, keys),
    "blocks": lambda rows, keys: cqsa.block_sparse(np.eye(-(-rows // 20), -(-keys // 20), dtype=bool)[::-1], 20),
}


def inputs(rows, keys, dim=16, dtype="f4"):
    rng = np.random.default_rng(rows)
    return [rng.standard_normal((2, *shape, dim), dtype) for shape in ((4, rows), (2, keys), (2, keys))]


def formula(q, k, v, shown):
    weights = np.exp(0.25 * q.astype("f8") @ k.repeat(2, 1).swapaxes(2, 3)) * shown
    return weights @ v.repeat(2, 1) / np.maximum(weights.sum(3, keepdims=True), 1e-300)


def results(q, k, v, mask=FULL, **arrays):
    out, lse = np.full_like(q, np.nan), np.full_like(q[..., 0], np.nan)
    attend(q, k, v, Attention(mask, SCORE), out, lse, threads=2, **arrays)
    return out, lse


@pytest.mark.parametrize(
    ("mask", "shape"),
    [
        *((mask, shape) for mask in MASKS for shape in SHAPES),
        ("full", (2, 70_000, 2)),
        ("by batch", (2, 70_000, 2)),
    ],
    ids=str,
)
def test_the_bits_are_those_of_a_planned_run(mask, shape):
    arrays, mask = inputs(*shape), MASKS[mask](*shape[:2])
    planned = cqsa.statistics(*arrays, mask=mask, scale=0.25, device="cpu", options=cqsa.Options(cover="rectangular"))
    out, lse = results(*arrays, mask)
    assert np.array_equal(out, planned.output())
    assert np.array_equal(lse, planned.lse())
    lse[:] = np.nan
    attend(*arrays[:2], None, Attention(mask, SCORE), None, lse, threads=1)
    np.testing.assert_allclose(lse, planned.lse(), atol=1e-6)


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("mask", MASKS)
def test_it_is_the_formula(mask, shape):
    (q, k, v), mask, shown = inputs(*shape), MASKS[mask](*shape[:2]), np.zeros((2, 4, *shape[:2]), bool)
    for batch, head, row in np.ndindex(2, 4, shape[0]):
        for keys in mask.of(batch, head).keys_of(row, shape[1]):
            shown[batch, head, row, keys.slice] = True
    np.testing.assert_allclose(results(q, k, v, mask)[0], formula(q, k, v, shown), atol=10 * np.finfo(q.dtype).eps)


@pytest.mark.parametrize("layout", [np.asfortranarray, lambda x: x[:, ::-1, ::-1].copy()[:, ::-1, ::-1]])
def test_strides_do_not_change_the_bits(layout):
    arrays, bias = inputs(50, 140), inputs(50, 1, 140)[0]
    expected = results(*arrays, bias=bias, booleans=bias < 1)
    assert all(
        map(np.array_equal, results(*map(layout, arrays), bias=layout(bias), booleans=layout(bias < 1)), expected)
    )


@pytest.mark.parametrize("by", ["bias", "booleans"])
@pytest.mark.parametrize("shape", [(203,), (50, 203), (50, 1), (2, 1, 1, 203), (4, 50, 203)], ids=str)
def test_hidden_keys_have_no_effect_even_if_they_are_nan(by, shape):
    (q, k, v), shown = inputs(50, 203), np.random.default_rng(0).random(shape) < 0.7
    shown[..., 90:135] = shown[..., 7:8] = False
    expected, hidden = formula(q, k, v, shown), ~np.broadcast_to(shown, (2, 4, 50, 203)).any((0, 1, 2))
    k[:, :, hidden] = v[:, :, hidden] = np.nan
    out, _ = results(q, k, v, **{by: shown if by == "booleans" else np.where(shown, 0, -np.inf).astype("f4")})
    np.testing.assert_allclose(out, expected, atol=1e-6)


@pytest.mark.parametrize("rows", [0, 1, 30])
def test_without_keys_the_output_is_zero(rows):
    out, lse = results(*inputs(rows, 0))
    assert (out == 0).all()
    assert (lse == -np.inf).all()


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("shape", [(2, 3, 2100, 8), (3, 5, 19), (7, 0), (2, 0, 4)], ids=str)
def test_finalize_has_the_bits_of_numpy(shape, dtype):
    rng = np.random.default_rng(0)
    state = BlockStatistics(rng.standard_normal(shape, dtype), *3 * rng.random((2, *shape[:-1]), dtype))
    state.m[..., 1:2], state.l[..., 1:3], state.l[..., 3:4] = -np.inf, 0, np.nan
    expected = state.output(), state.lse()
    for out, lse in ([np.empty_like(x, order="F") for x in expected], (state.acc, state.m)):
        finalize(state, out, lse, threads=2)
        np.testing.assert_array_equal(out, expected[0])
        np.testing.assert_array_equal(lse, expected[1])


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("shape", [(1, 203, 16), (2, 5, 80), (2, 290, 144)], ids=str)
@pytest.mark.parametrize("order", "CF")
def test_single_rows_with_biases_and_booleans(shape, order, dtype):
    (q, k, v), rng, (rows, keys, _) = inputs(*shape, dtype), np.random.default_rng(0), shape
    bias, shown = rng.standard_normal((4, rows, keys), dtype), rng.random((2, 1, rows, keys)) < 0.7
    shown[..., 60:135], shown[1, :, 1:], bias[..., 3] = False, False, -np.inf
    distance, slopes = np.arange(keys) - np.arange(rows)[:, None] - (keys - 2), np.array([0.1, 0.02, 0.01, 0])
    weights = np.exp(bias - slopes[:, None, None] * abs(distance)) * shown * (distance >= -190) * (distance <= 0)
    expected = formula(q, k, v, weights)
    k[:, :, 3] = v[:, :, 3] = k[:, :, 60:135] = v[:, :, 60:135] = bias[..., 60:135] = np.nan
    mask, alibi, out = cqsa.window(190, 0, offset=keys - 2), cqsa.alibi(slopes, keys - 2), np.empty_like(q)
    attend(q, k, v, Attention(mask, SCORE, alibi), out, threads=2, bias=bias.copy(order), booleans=shown.copy(order))
    np.testing.assert_allclose(out, expected, atol=30 * np.finfo(dtype).eps)
    call = {"mask": mask & shown, "bias": alibi + bias, "scale": 0.25, "options": cqsa.Options(cover="rectangular")}
    assert np.array_equal(out, cqsa.attention(q, k, v, device="cpu", **call))
