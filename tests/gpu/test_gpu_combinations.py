"""Masks, scores and biases of every kind, combined at random, on a GPU."""

import numpy as np
import pytest
from support.cases.dense import assert_close, dense
from support.cases.random_attention import formulas, on_arrays, random_case

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu")
TOLERANCES = {"f2": 4e-3, "f4": 3e-5, "f8": 1e-11}
SHAPE = 2, 2, 40, 150


def in_ci(*values):
    return pytest.param(*values, marks=pytest.mark.mock_ci)


def check(case):
    out = cqsa.attention(*case.arrays, **case.arguments, device="cuda:0")
    assert_close(out, case.expected(), TOLERANCES[out.dtype.str[1:]])


@pytest.mark.parametrize("seed", [*map(in_ci, range(4)), *range(4, 10)])
def test_any_mask(seed):
    check(random_case(seed, SHAPE, place=cupy.asarray if seed % 2 else np.asarray, plain=True, nan=seed % 3 == 0))


@pytest.mark.parametrize("seed", range(10, 16))
def test_any_call(seed):
    check(random_case(seed, SHAPE, list(TOLERANCES)[seed % 3]))


@pytest.mark.parametrize("number", [0, in_ci(1), 2, 3, 4])
def test_operators(number):
    case, score = random_case(0, SHAPE, plain=True, nan=False), formulas(SHAPE)[number]
    squares = np.square(case.arrays[0].astype("f8")[..., None, :] - case.arrays[1][:, :, None]).sum(-1)
    case.arguments["score"], case.scores = score, on_arrays(score, SHAPE, product=case.scores, squared_distance=squares)
    check(case)


def test_device_arrays_that_pass_through_the_host():
    rng = np.random.default_rng(0)
    x, (first, second) = rng.standard_normal((40, 8), "f4"), rng.random((2, 40, 40)) < 0.5
    mask = (cupy.asarray(first) | cqsa.window(0, 0)).transposed() | cupy.asarray(second.astype("i8"))
    out = cqsa.attention(*[cupy.asarray(x)] * 3, mask=mask, score=lambda product: product * 1e-60 * 1e60)
    assert out.dtype == np.float32
    assert_close(out.get(), dense(x, x, x, first.T | second | np.eye(40, dtype=bool)))


def test_device_arrays_with_any_strides():
    rng = np.random.default_rng(0)
    x, numbers = rng.standard_normal((40, 8), "f4"), rng.standard_normal((40, 80), "f4")
    for view in (lambda a: a[:, :40].T, lambda a: a[:, ::2], lambda a: a[0, ::-2]):
        mask, bias = view(cupy.asarray(numbers) > 0), view(cupy.asarray(numbers))
        out = cqsa.attention(*[cupy.asarray(x)] * 3, mask=mask, bias=bias)
        assert_close(out.get(), dense(x, x, x, view(numbers) > 0, view(numbers)))


KERNELS = [
    in_ci("f4", 8, 40, False), ("f2", 8, 140, False), ("f2", 12, 140, False), ("f2", 64, 2, False),
    ("f4", 64, 2, False), ("f4", 136, 40, False), ("f8", 8, 40, False), ("f4", 3, 40, True), ("f4", 40, 40, True),
    ("f8", 20, 9, True),
]  # fmt: skip


@pytest.mark.parametrize(("dtype", "dim", "rows", "by_distance"), KERNELS)
def test_every_kernel_selects_and_skips(dtype, dim, rows, by_distance):
    rng, keys = np.random.default_rng(0), 2000 if rows == 2 else 500
    q, k, v = (rng.standard_normal((2, count, dim)).astype(dtype) for count in (rows, keys, keys))
    shown, bias = rng.random((2, rows, keys)) < 0.6, rng.standard_normal(keys, "f4")
    shown[..., : keys // 2] = shown[..., -130:] = shown[..., -150] = False
    call = {"score": cqsa.gaussian(3) if by_distance else None}
    squares = np.square(q.astype("f8")[:, :, None] - k[:, None]).sum(3)
    expected = dense(0 * q, k, v, shown, bias - squares / 18) if by_distance else dense(q, k, v, shown, bias)
    k[0, -150] = v[0, -150] = v[1, 0] = bias[-150] = np.nan
    out = cqsa.attention(*map(cupy.asarray, (q, k, v)), mask=cupy.asarray(shown), bias=bias, **call)
    assert_close(out.get(), expected, TOLERANCES[dtype])
