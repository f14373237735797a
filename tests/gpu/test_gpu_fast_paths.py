"""Each fast path of a GPU beside the general path, which runs while the fast one is switched off.

``docs/design/fast-paths.md`` lists all fast paths. Most have such a test beside their other tests.
"""

from unittest import mock

import numpy as np
import pytest
from support.call_sequences import empty_caches
from support.cases.gpu_cases import TOLERANCE, host, normal, qkv
from support.whole_calls import arrays_of, by_executor

import cqsa_arrays as cqsa
from cqsa_arrays.calls import gpu_kernel
from cqsa_arrays.kernels.cuda import call, mask_tiling, parts

cupy = pytest.importorskip("cupy")

pytestmark = pytest.mark.usefixtures("gpu")

# The operation, the dtype, the queries and their dimension, and other arguments.
KERNELS = {
    "16 bits": (cqsa.attention, "f2", 70, 32, {"causal": True}),
    "split": (cqsa.attention, "f4", 70, 32, {"causal": True}),
    "split_wide": (cqsa.attention, "f4", 70, 160, {}),
    "double": (cqsa.attention, "f8", 70, 32, {}),
    "few": (cqsa.attention, "f2", 2, 32, {}),
    "few_plain": (cqsa.attention, "f4", 2, 32, {}),
    "rows": (cqsa.attention, "f4", 70, 3, {"score": cqsa.gaussian(1.0)}),
    "window": (cqsa.attention, "f4", 70, 3, {"mask": cqsa.grid_window((7, 10), 1, edges=("clip", "wrap"))}),
    "gradients": (cqsa.attention_backward, "f2", 70, 32, {"causal": True}),
    "linear": (cqsa.linear_attention, "f2", 70, 32, {"causal": True}),
}


def assert_same_but_for_rounding(switched_off, function, *arrays, **keywords):
    """The paths sum in different orders. Each may have the error of the dtype."""
    with by_executor(), empty_caches():
        fast = function(*arrays, device="cuda:0", **keywords)
    with switched_off, by_executor(), empty_caches():
        general = function(*arrays, device="cuda:0", **keywords)
    tolerance = 2 * TOLERANCE[arrays[0].dtype.name]
    errors = [relative_error(*pair) for pair in zip(arrays_of(fast), arrays_of(general), strict=True)]
    assert all(error <= tolerance for error in errors), errors
    return errors


def relative_error(actual, expected):
    actual, expected = host(actual).astype("f8"), host(expected).astype("f8")
    return np.linalg.norm(actual - expected) / np.linalg.norm(expected)


def kernel_of(function, *arrays, **keywords):
    with empty_caches():
        plan = cqsa.plan(*arrays, **keywords) if function is cqsa.attention else function.plan(*arrays, **keywords)[-1]
    return plan.kernel


@pytest.mark.mock_ci(90, cases="rows|window")
@pytest.mark.parametrize("name", KERNELS)
def test_each_kernel_agrees_with_the_general_one(gpu, name):
    if gpu.capability != (9, 0) and name == "gradients":
        pytest.skip("only Hopper has a second kernel for gradients")
    if gpu.capability < (8, 0) and name in ("16 bits", "split", "split_wide", "double"):
        pytest.skip("Turing has only the general kernel for these")
    function, dtype, queries, dim, keywords = KERNELS[name]
    arrays = qkv(1, 1, queries, dim, keys=70, dtype=dtype)
    if function is cqsa.attention_backward:
        arrays += (normal(1, 1, queries, dim, dtype=dtype, seed=3),)
    # An unfinished job keeps the general kernel, once it has begun with it.
    switched_off = mock.patch.object(gpu_kernel, "_arithmetic_of_job", return_value=gpu_kernel.GENERAL)
    fast_kernel = kernel_of(function, *arrays, device="cuda:0", **keywords)
    with switched_off:
        assert kernel_of(function, *arrays, device="cuda:0", **keywords) != fast_kernel
    assert_same_but_for_rounding(switched_off, function, *arrays, **keywords)


def test_divided_keys_agree_with_undivided_ones():
    switched_off = mock.patch.object(parts, "ENOUGH_BLOCKS", 1)
    arrays = map(cupy.asarray, qkv(1, 1, 2, 32, keys=4000))
    [error] = assert_same_but_for_rounding(switched_off, cqsa.attention, *arrays)
    assert error > 0  # or the same path has run twice


def test_folded_heads_agree_with_separate_ones():
    q, k, v = normal(1, 4, 3, 32), normal(1, 2, 70, 32, seed=1), normal(1, 2, 70, 32, seed=2)
    with mock.patch.object(call, "_fold_heads", wraps=call._fold_heads) as fold:
        assert_same_but_for_rounding(mock.patch.object(call, "_fold_heads"), cqsa.attention, q, k, v, causal=True)
    assert fold.called


def test_filled_tiles_agree_with_layers():
    mask = cqsa.block_sparse(np.random.default_rng(0).random((7, 60)) < 0.1, 32)
    switched_off = mock.patch.object(mask_tiling, "is_scattered", return_value=False)
    [error] = assert_same_but_for_rounding(switched_off, cqsa.attention, *qkv(1, 1, 200, 16, keys=1900), mask=mask)
    assert error > 0  # or the same path has run twice


def test_a_product_on_the_gpu_agrees_with_the_executor():
    """The executor multiplies a vector that is on the host."""
    x, v = normal(300, 2), normal(300, seed=1)
    matrix = cqsa.kernel_matrix(x, score=cqsa.gaussian(0.3), device="cuda:0")
    assert relative_error(matrix @ cupy.asarray(v), matrix @ v) <= 2 * TOLERANCE["float32"]


def test_page_locked_inputs_give_the_bits_of_staged_ones():
    import cupyx

    arrays = qkv(1, 2, 70, 32)
    locked = [cupyx.empty_like_pinned(array) for array in arrays]
    for copy, array in zip(locked, arrays, strict=True):
        copy[...] = array
    expected = cqsa.attention(*arrays, device="cuda:0")
    with mock.patch("cqsa_arrays.engine.cuda.resident.started", side_effect=AssertionError("copy threads started")):
        np.testing.assert_array_equal(cqsa.attention(*locked, device="cuda:0"), expected)
