"""Biases, products, scales and distances of all magnitudes in the CUDA kernels, beside the CPU and float64.

Each row has a magnitude of its own. Inputs have so few bits that a score is the same number in any order of operations,
so results are determined however large the scores are.
"""

from dataclasses import replace
from types import SimpleNamespace

import ml_dtypes  # noqa: F401 - gives NumPy the name "bfloat16"
import numpy as np
import pytest
from support.cases.emulated_launches import HOPPER, VARIANTS, aligned, device_array, launch
from support.cases.emulated_variants import DIM, KERNELS, ONE_OF_EACH, TOLERANCE, kernels, real_type, tile_keys

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.bounds import Diagonals
from cqsa_arrays.kernels.cuda.call import Finish, ScoreNumbers, pack_call
from cqsa_arrays.kernels.cuda.few import merge_variant
from cqsa_arrays.kernels.cuda.parts import in_parts
from cqsa_arrays.kernels.cuda.score import code_of, hook_of, layout_of, numbers_of
from cqsa_arrays.kernels.cuda.variants import variant_for
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.base import FAR
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.scores.score import DotProduct


def tiles_of_keys(variant):
    """The tile of each key: three for a first launch, and two for a second, of which the last is short."""
    return np.arange(4 * tile_keys(variant) + 5) // tile_keys(variant)


def emulate(variant, q, k, v, score, bias):
    """Return the state after the first launch, which has two spans, and the result of the second, which has parts."""
    real, rows, tile, attention = real_type(variant), q.shape[:3], tile_keys(variant), Attention(Full(), score)
    variant = replace(variant, hook=hook_of(attention, None if bias is None else bias.dtype.name))
    shapes = (*rows, DIM), rows, rows, (*rows, DIM), rows, (2, *rows, DIM + 2)
    *state, out, lse, room = (aligned(np.full(shape, np.nan, real)) for shape in shapes)
    factors = numbers_of(attention, layout_of(attention, 1, DIM), DIM).astype(real)
    arrays = [q, k, v, *state, out, lse, room, factors, *([] if bias is None else [bias])]
    unused, constants = device_array(np.empty((1, 1, 1, 0))), np.array(code_of(score).constants, real)
    numbers = ScoreNumbers(unused, device_array(factors), unused, constants, 0, 0) if variant.hook else None
    on_device = SimpleNamespace(**dict(zip(("acc", "m", "l"), map(device_array, state), strict=True)))

    def call(start, stop, finish):
        block = KeyBlock(start, device_array(k[:, :, start:stop]), device_array(v[:, :, start:stop]))
        return pack_call(
            device_array(q), 0, [block], on_device, finish, seen=Diagonals(-FAR, FAR), fresh=start == 0,
            scale=1.0 if variant.hook else score.scale, span_keys=2 * variant.block_keys, numbers=numbers,
            pairs=None if bias is None else device_array(bias),
        )  # fmt: skip

    launch(variant, call(0, 3 * tile, None), arrays)
    rest = call(3 * tile, None, Finish(device_array(out), device_array(lse)))
    parts, merging = in_parts(rest, tile, room.ctypes.data, real.itemsize)
    launch(variant, parts, arrays)
    launch(merge_variant(real.name), merging, arrays)
    return cqsa.BlockStatistics(*state), out, lse


def check(variant, q, k, score, bias=None):
    """Compare with float64: the GPU, the CPU, and the CPU where it continues a state of the GPU."""
    real, v = real_type(variant), np.random.default_rng(1).uniform(-1, 1, k.shape)
    q, k, v = (aligned(one.astype(variant.element)[None, None]) for one in (q, k, v))
    bias = None if bias is None else aligned(bias.astype(real)[None, None])
    with np.errstate(all="ignore"):
        q8, k8 = q[0, 0].astype("f8"), k[0, 0].astype("f8")
        scores = q8 @ k8.T * score.scale if isinstance(score, DotProduct) else -((q8[:, None] - k8) ** 2).sum(2)
        scores = (scores.astype(real) + (0 if bias is None else bias[0, 0])).astype("f8")
        top = np.nan_to_num(scores.max(1, keepdims=True), neginf=0)
        weights = np.exp(scores - top)
        total = weights.sum(1, keepdims=True)
        expected = weights @ v[0, 0].astype("f8") / np.where(total == 0, 1, total)
        expected_lse = np.where(total == np.inf, np.nan, top + np.log(total))[:, 0]

    def on_cpu(start):
        given = {"scale": score.scale} if isinstance(score, DotProduct) else {"score": score}
        inputs = (one.astype(real) for one in (q, k[:, :, start:], v[:, :, start:]))
        return cqsa.statistics(*inputs, bias=None if bias is None else bias[..., start:], device="cpu", **given)

    state, *on_gpu = emulate(variant, q, k, v, score, bias)
    states = {"CPU": on_cpu(0), "GPU, then CPU": state.merge(on_cpu(3 * tile_keys(variant)))}
    results = {"GPU": on_gpu} | {path: (one.output(), one.lse()) for path, one in states.items()}
    # Scores that count from 0 are multiplied by a rounded log2(e). Larger ones lose nothing.
    eps = np.finfo(real).eps
    allowed = TOLERANCE[variant.element] + eps * np.where(abs(top) < 2**15, abs(top), 0)
    for path, (out, lse) in results.items():
        right = (abs(out[0, 0] - expected) <= allowed) | (np.isnan(out[0, 0]) & np.isnan(expected))
        assert right.all(), (path, score, {int(row): top[row, 0] for row in np.flatnonzero(~right.all(1))})
        np.testing.assert_allclose(lse[0, 0], expected_lse, rtol=2 * eps, atol=40 * eps, err_msg=path)


def check_biases(variant, magnitudes):
    """Rows of a warp share a pattern, so that some warps meet their first large score late, and some never."""
    rng, tile = np.random.default_rng(0), tiles_of_keys(variant)
    sizes, some = np.array(magnitudes)[:, None], rng.random(tile.size) < 0.5
    bias = np.concatenate(
        [
            *(np.where(keys, sizes, 0) for keys in (tile >= 0, some, tile < 2, tile < 3, tile >= 2)),
            np.where(tile > 0, -abs(sizes), 0),
            np.where((tile > 0) & some, sizes, -np.inf),
            sizes + 2.0 * (tile - 2),
        ]
    )
    q, k = (rng.integers(-4, 5, (rows, DIM)) / 2 for rows in bias.shape)
    check(variant, q, k, DotProduct(0.25), bias)


def test_every_kernel_is_swept():
    assert {variant.source for variant in KERNELS.values()} == {variant.source for variant in VARIANTS.values()}


@kernels(*ONE_OF_EACH)
def test_biases(name):
    """Usual masks, the limits of the type, and the sizes at which rows get an origin (origin.cuh, state.cuh)."""
    largest = float(np.finfo(real_type(KERNELS[name])).max)
    sizes = [50, 1e4, 2**14, 22712, 65504, 1e6, 3e7, 1e8, 1e9, 1e10, 1e12, 1e18, 1e30, 0.7 * largest, largest, np.inf]
    check_biases(KERNELS[name], [sign * size for size in sizes for sign in (-1, 1)])


@kernels()
def test_biases_of_every_binade(name):
    exponents = np.r_[:56, np.linspace(56, np.finfo(real_type(KERNELS[name])).maxexp - 1, 8).round()]
    sizes = np.random.default_rng(0).uniform(1, 2, 64) * 2**exponents
    for sign in (-1, 1):
        check_biases(KERNELS[name], sign * sizes)


def check_products(variant, scale, size=1.0):
    """Each row picks one coordinate of the keys: all equal, rising, falling, nearly equal, or of either sign."""
    rng, tile = np.random.default_rng(0), tiles_of_keys(variant)
    noise = rng.integers(0, 4, tile.size)
    k = np.stack([0 * tile + 77, 200 + tile, 200 - tile, 250 + noise, noise - 2, tile < 2, tile >= 2, 9 * tile], axis=1)
    sizes = np.outer([-3, 3], 2.0 ** np.arange(-8, 8, 3)).reshape(-1, 1)
    check(variant, size * np.kron(np.eye(DIM), sizes), size * k, DotProduct(scale))


@kernels(*ONE_OF_EACH)
def test_large_products(name):
    check_products(KERNELS[name], 5 * 2.0**30)


@kernels()
def test_scales(name):
    variant = KERNELS[name]
    for exponent in (-120, -5, 3, 15, 90, *((500, 980) if variant.element == "float64" else ())):
        check_products(variant, 5 * 2.0**exponent)
    if variant.element != "float16":
        for exponent, size in ((-80, 40), (80, -40), (0, 50), (60, 28)):  # the last: some scores are infinite
            check_products(variant, 5 * 2.0**exponent, 2.0**size)


@kernels("rows", "forward", among=("rows", "rows, float64", "forward", "forward, float64"))
def test_distances(name):
    """Queries ever further from all keys, until the squares are infinite."""
    variant, tile = KERNELS[name], tiles_of_keys(KERNELS[name])
    exponents = np.r_[:24, np.linspace(24, np.finfo(real_type(variant)).maxexp // 2, 8).round()]
    q, k = np.zeros((32, DIM)), np.zeros((tile.size, DIM))
    q[:, 0], k[:, 1] = 1.25 * 2**exponents, np.where(tile == 0, 2**15, np.arange(tile.size) % 3)
    check(variant, q, k, cqsa.gaussian(0.5**0.5))  # scores are minus the squares


@pytest.mark.slow
@pytest.mark.parametrize("case", ["large query", "large key", "queries of 0"])
def test_vectors_that_share_a_scale(case):
    """split.cu scales a block of queries, and a tile of keys, by their largest magnitude."""
    rng, variant = np.random.default_rng(0), KERNELS["split"]
    q, k = rng.random((3, DIM)), rng.random((tiles_of_keys(variant).size, DIM))
    if case == "queries of 0":
        check(variant, 0 * q, k, DotProduct(2.0**-40))
    else:
        (q if case == "large query" else k)[1] = -(2.0**40) * np.eye(DIM)[0]
        check(variant, q, k, DotProduct(1.0))


@pytest.mark.parametrize("scale", [-1.0, 0.0, 1e-39])
def test_scales_that_cannot_hide_a_key_take_the_general_kernel(scale):
    assert variant_for("float16", 64, 64, HOPPER, Attention(Full(), DotProduct(scale))).source == "forward.cu"
