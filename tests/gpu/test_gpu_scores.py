"""Scores, biases and distances in every CUDA kernel, against the CPU in float64."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.gpu_cases import (
    DTYPES,
    TOLERANCE,
    assert_close,
    assert_lse_close,
    by_dtype,
    host,
    in_eighths,
    normal,
    sized,
)
from support.effort import examples

import cqsa_arrays as cqsa

TOKENS, HEADS = sized(700, 150), 4
BY_HEAD = cqsa.table(0.5 ** np.arange(1, HEADS + 1))
BY_KEY, BY_QUERY = (cqsa.table(np.random.default_rng(seed).standard_normal(TOKENS)) for seed in (0, 1))


NEAR = cqsa.table(np.random.default_rng(2).standard_normal(201))


def penalty(product, query, key, head):
    """Every kind of number that a formula reads."""
    near = np.where(abs(key - query) < 100, product * BY_HEAD[head], product - 1)
    near = near + NEAR[key - query]
    return near + 0.01 * (key - query) + BY_KEY[key] * np.tanh(BY_QUERY[query]) - 0.1 * head


SCORES = {
    "softcap": {"softcap": 3.0},
    "large softcap": {"softcap": 1e4},
    "negative scale": {"scale": -0.1},
    "formula": {"score": penalty},
    "formula without limit": {"score": lambda product, key: np.log(abs(product)) - np.sqrt(key + 1) / 50},
    "ALiBi": {"bias": cqsa.alibi(0.5 ** np.arange(1, HEADS + 1))},
    "relative": {"bias": cqsa.relative_bias(normal(HEADS, 257, seed=3).astype("f8"))},
    "relative, one table": {"bias": cqsa.relative_bias(normal(9, seed=3).astype("f8")), "softcap": 2.0},
}
# Vectors of whole words and others, short and long ones, and those that only the plain kernel takes.
DIMS = ((64, 64), (128, 128), (72, 40), (33, 65), (192, 256), (300, 20))
DISTANCE_DIMS = ((1, 1), (3, 1), (2, 5), (3, 3), (8, 8), (17, 4), (32, 32), (64, 64), (130, 200))
KINDS = ("float16", "bfloat16", "float32", "float64", "bool")


def in_turn(dimensions, turn: int, step: int = len(DIMS)):
    """Enumerate ``dimensions``. Each needs kernels of its own, so on the mock the cases of a test share them out."""
    return list(enumerate(dimensions))[sized(slice(None), slice(turn % step, None, step))]


def arrays(dtype, dim: int, value_dim: int, key_heads: int = HEADS) -> list[np.ndarray]:
    return [
        normal(sized(2, 1), heads, TOKENS, width, dtype=dtype, seed=seed)
        for seed, (heads, width) in enumerate(((HEADS, dim), (key_heads, dim), (key_heads, value_dim)))
    ]


def check(inputs: list[np.ndarray], **call) -> None:
    """The output and the log-sum-exp of a GPU are those of the CPU."""
    import cupy

    given = [cupy.asarray(array) for array in inputs]
    exact = [array.astype("f8") for array in inputs]
    on_device = {name: cupy.asarray(one) if isinstance(one, np.ndarray) else one for name, one in call.items()}
    out = cqsa.attention(*given, **on_device)
    assert_close(host(out), cqsa.attention(*exact, **call, device="cpu"), inputs[0].dtype)
    lse, expected = host(cqsa.log_sum_exp(*given[:2], **on_device)), cqsa.log_sum_exp(*exact[:2], **call, device="cpu")
    assert_lse_close(lse, expected)


@pytest.mark.parametrize("score", SCORES)
@by_dtype
def test_scores(gpu, dtype, score) -> None:
    for number, dims in in_turn(DIMS, list(SCORES).index(score) + DTYPES.index(dtype)):
        causal = {"causal": True} if number % 2 else {"mask": cqsa.window(sized(300, 60), 20)} if number == 2 else {}
        q, k, v = arrays(dtype, *dims, key_heads=HEADS if number % 3 else 2)
        if score == "formula without limit":  # the logarithm of a product near 0 magnifies its rounding error
            q, k = in_eighths(q), in_eighths(k)
        check([q, k, v], **SCORES[score], **causal)


@pytest.mark.parametrize("kind", KINDS)
@by_dtype
def test_biases_of_pairs(gpu, dtype, kind) -> None:
    numbers = normal(HEADS, TOKENS, TOKENS, seed=5)
    hidden = numbers < -1
    for _, dims in in_turn(DIMS, KINDS.index(kind) + DTYPES.index(dtype)):
        inputs = arrays(dtype, *dims)
        if kind == "bool":
            check(inputs, mask=~hidden)
        else:
            bias = np.where(hidden, -np.inf, numbers).astype(kind)
            check(inputs, bias=bias, causal=dims[0] == 128)


@pytest.mark.parametrize("score", [cqsa.gaussian(0.7), cqsa.laplacian(0.3)], ids=str)
@by_dtype
def test_distances(gpu, dtype, score) -> None:
    for number, dims in in_turn(DISTANCE_DIMS, DTYPES.index(dtype), step=3):
        wide = type(score)(score.kind, (score.bandwidth[0] * dims[0] ** 0.5,))
        check(arrays(dtype, *dims, key_heads=HEADS if number % 3 else 1), score=wide, causal=number % 2 == 1)


@pytest.mark.mock_ci
@pytest.mark.parametrize(
    ("rows", "dim", "score"), [(150, 3, cqsa.gaussian(1.2)), (4, 16, None)], ids=["rows.cu", "few_plain.cu"]
)
def test_float32_weights_keep_all_their_bits(gpu, rows, dim, score) -> None:
    """These kernels scale their weights by 2^-36. Doing so in the exponent gives an error of 5e-7."""
    import cupy

    q, k, v = arrays(np.dtype("f4"), dim, dim)
    inputs = q[:, :, :rows], k, v
    out = cqsa.attention(*map(cupy.asarray, inputs), score=score)
    expected = cqsa.attention(*[array.astype("f8") for array in inputs], score=score, device="cpu")
    report = cqsa.compare(out, expected, tolerance=3e-7)
    assert report.passed, report


def test_a_bandwidth_for_each_coordinate_and_points_far_from_the_origin(gpu) -> None:
    import cupy

    rng, count = np.random.default_rng(0), sized(500, 100)
    for dim in (3, 16, 64):
        samples = (rng.uniform(0, 1, (sized(20000, 2000), dim)) + 1e4).astype("f4")
        points = samples[:count] + rng.normal(0, 1e-3, (count, dim)).astype("f4")
        score = cqsa.gaussian(rng.uniform(0.5e-3, 2e-3, dim))
        found = host(cqsa.log_sum_exp(cupy.asarray(points), cupy.asarray(samples), score=score))
        wanted = cqsa.log_sum_exp(points.astype("f8"), samples.astype("f8"), score=score, device="cpu")
        assert (np.abs(found - wanted) <= 1e-6 * np.maximum(1, np.abs(wanted))).all()


def test_formulas_of_distances_and_what_is_not_a_number(gpu) -> None:
    import cupy

    inputs = arrays(np.dtype("f4"), 3, 2)
    check(inputs, score=lambda squared_distance: -np.log(1 + squared_distance))  # Cauchy
    check(inputs, score=lambda squared_distance, head: -np.sqrt(squared_distance) * BY_HEAD[head])
    q, k, v = inputs
    v[..., -50, :], q[:, :, 3, 1] = np.inf, np.nan
    for options in ({"score": cqsa.gaussian(1)}, {"softcap": 2.0}, {"bias": cqsa.alibi(0.1)}):
        found = host(cqsa.attention(*map(cupy.asarray, (q, k, v)), causal=True, **options))
        assert np.isnan(found[:, :, 3]).all()
        assert np.isfinite(np.delete(found, 3, 2)[:, :, :-50]).all()
        assert not np.isfinite(found[:, :, -50:]).any()


@examples(sized(60, 20))
@given(data=st.data())
def test_any_problem(gpu, data) -> None:
    dtype, dim = data.draw(st.sampled_from(DTYPES)), data.draw(st.sampled_from([1, 3, 16, 40, 64, 100, 128]))
    queries, keys = data.draw(st.integers(1, sized(600, 150))), data.draw(st.integers(1, sized(900, 300)))
    rng = np.random.default_rng(data.draw(st.integers(0, 999)))
    key_heads = data.draw(st.sampled_from([1, 2, 4]))
    inputs = [
        rng.standard_normal((1, h, n, dim)).astype(dtype)
        for h, n in ((4, queries), (key_heads, keys), (key_heads, keys))
    ]
    factor, shift = (data.draw(st.sampled_from([0.1, -0.5, 2.0])) for _ in range(2))
    call = data.draw(
        st.sampled_from(
            [
                {"softcap": 2 + abs(shift)},
                {"score": cqsa.gaussian(dim**0.5 * 2)},
                {"score": lambda product, query, key: factor * product + shift * abs(query - key) / 100},
                {"bias": cqsa.alibi(abs(factor), offset=int(10 * shift))},
                {"bias": rng.standard_normal((queries, keys)).astype("f2" if dtype != np.float64 else "f8")},
            ]
        )
    )
    check(inputs, **call, causal=data.draw(st.booleans()))


def test_jobs_read_them_block_by_block(gpu, folder) -> None:
    inputs = arrays(np.dtype("f4"), 3, 2)
    for name, array in zip("qkv", inputs, strict=True):
        np.save(f"{name}.npy", array)
    for call in ({"score": cqsa.gaussian(0.5)}, {"score": penalty}, {"bias": cqsa.alibi(0.1)}, {"softcap": 1.0}):
        expected = cqsa.attention(*[array.astype("f8") for array in inputs], **call, device="cpu")
        found = cqsa.attention(
            "q.npy", "k.npy", "v.npy", **call, device="cuda", memory="1MiB", options=cqsa.Options(chunks=7)
        )
        assert cqsa.compare(found, expected, tolerance=TOLERANCE["float32"]).passed
