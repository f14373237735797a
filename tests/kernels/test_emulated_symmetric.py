"""symmetric.cu and the order of its launches, in the PTX emulator."""

from itertools import pairwise

import numpy as np
import pytest
from support.cases.emulated_launches import aligned, device_array
from support.ptx.compiled_kernels import compiled_text
from support.ptx.ptx_machine import Machine

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.bounds import Diagonals
from cqsa_arrays.kernels.cuda.call import Finish, ScoreNumbers, pack_call
from cqsa_arrays.kernels.cuda.capabilities import shared_limit_bytes
from cqsa_arrays.kernels.cuda.score import code_of
from cqsa_arrays.kernels.cuda.symmetric import Schedule, symmetric_numbers, symmetric_variant
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.base import FAR
from cqsa_arrays.scoring.masking.intervals import Full

GAUSSIAN = Attention(Full(), cqsa.gaussian(0.5))
# Tiles have 256 points, and rectangles two tiles a side.
TOKENS, DIM, VALUE_DIM = 3 * 256 + 40, 2, 6


def points(heads=1):
    rng = np.random.default_rng(0)
    return (rng.standard_normal((1, heads, TOKENS, dim), "f4") for dim in (DIM, VALUE_DIM))


def attend(x, v, borders=(0, TOKENS), seed=0):
    """Return output and log-sum-exp, of which a call computes the rows between two ``borders``."""
    variant = symmetric_variant("float32", DIM, VALUE_DIM, GAUSSIAN)
    room = symmetric_numbers(variant, x.shape[1], TOKENS)
    arrays = [aligned(one) for one in (x, v, GAUSSIAN.score.factors(DIM).astype("f4"))]
    arrays += [aligned(np.full(shape, np.nan, "f4")) for shape in (v.shape, v.shape[:3], room)]
    x, v, factors, out, lse, sums = arrays
    unused, constants = device_array(np.empty((1, 1, 1, 0), "f4")), np.float32(code_of(GAUSSIAN.score).constants)
    numbers = ScoreNumbers(unused, device_array(factors), unused, constants, 0, 0)
    schedule, random = Schedule(variant, sums.ctypes.data, side_tiles=2), np.random.default_rng(seed)
    memory = [(one.ctypes.data, one.ctypes.data + one.nbytes) for one in arrays]
    for start, stop in pairwise(borders):
        rows, *finish = (device_array(one[:, :, start:stop]) for one in (x, out, lse))
        call = pack_call(
            rows, start, [KeyBlock(0, device_array(x), device_array(v))], None, Finish(*finish),
            seen=Diagonals(-FAR, FAR), scale=1.0, span_keys=variant.span_keys, fresh=True, numbers=numbers,
        )  # fmt: skip
        for blocks, *arguments in schedule.launches(call):
            launch = blocks, variant.threads, variant.shared_bytes, *(one.tobytes() for one in arguments)
            Machine(compiled_text(variant, None), *launch, arrays=memory, random=random).run()
    return out, lse


def exact(x, v):
    weights = np.exp(-2 * ((x[:, :, None].astype("f8") - x[:, :, :, None]) ** 2).sum(-1))
    return weights @ v / weights.sum(-1, keepdims=True), np.log(weights.sum(-1))


@pytest.mark.slow
def test_results_are_those_of_float64():
    x, v = points(heads=2)
    for result, expected in zip(attend(x, v), exact(x, v), strict=True):
        np.testing.assert_allclose(result, expected, rtol=0, atol=2e-6)


@pytest.mark.slow
@pytest.mark.parametrize("borders", [(0, 100, 200, 512, TOKENS), (300, 600, TOKENS)], ids=["parts", "resumed"])
def test_parts_and_the_order_of_warps_change_no_bit(borders):
    for result, expected in zip(attend(*points(), borders, seed=1), attend(*points()), strict=True):
        assert result[:, :, borders[0] :].tobytes() == expected[:, :, borders[0] :].tobytes()


@pytest.mark.slow
def test_a_rare_label_and_a_far_point_keep_their_relative_accuracy():
    x, v = points()
    x *= 0.01
    x[0, 0, 400], x[0, 0, -1], v[..., 0] = (5.35, 0), 1e30, np.arange(TOKENS) == 400
    out, expected = attend(x, v)[0], exact(x, v)[0]
    assert 1e-30 < expected[0, 0, 0, 0] < 1e-25
    np.testing.assert_allclose(out[..., 0], expected[..., 0], rtol=1e-4)
    np.testing.assert_allclose(out[0, 0, -1], v[0, 0, -1], rtol=1e-6)


@pytest.mark.parametrize("dtype", ["float16", "float64"])
def test_every_variant_fits_the_least_shared_memory(dtype):
    variants = (symmetric_variant(dtype, dim, width, GAUSSIAN) for dim in range(1, 50) for width in range(17))
    assert max(one.shared_bytes for one in variants if one) < shared_limit_bytes((7, 5))
