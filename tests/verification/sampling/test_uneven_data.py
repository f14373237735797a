"""On uneven data, ``verify`` fails no right result, and its allowances hide no wrong one."""

from collections import Counter

import numpy as np
import pytest
from support.campaigns import verify_campaign
from support.cases.uneven import OPERATIONS

import cqsa_arrays as cqsa
from cqsa_arrays.operations.attention.reference.rows import reference_rows
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.scores.score import DotProduct
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.verification.sampling.attention_rows import compare_rows

KERNELS = pytest.mark.parametrize("kernel", ["vector", "numba"])


def normal(*shape, dtype="float32"):
    return np.random.default_rng(0).standard_normal(shape).astype(dtype)


def verdict(function, *arguments, spoil=None, **keywords):
    """Return the verdict on a call. ``spoil`` changes its result, or its first array, in place."""
    result = function(*arguments, **keywords)
    if spoil is not None:
        spoil(result[0] if isinstance(result, tuple) else result)
    return cqsa.verify(result, function, *arguments, **keywords, rows=None).verdict


def times(factor, where=...):
    def spoil(array):
        array[where] *= factor

    return spoil


@pytest.mark.slow
def test_the_short_campaign():
    counts = Counter()
    for number in range(8 * len(OPERATIONS)):  # each operation twice in each type
        verdicts = verify_campaign.verdicts_of(number)
        unaltered = verdicts.pop("unaltered")
        assert unaltered != "failed", number
        if OPERATIONS[number % len(OPERATIONS)] != "statistics":  # the state of a row without keys may hold anything
            assert verdicts.get("NaN") != "passed", number
        counts.update([("unaltered", unaltered), *(("altered", verdict) for verdict in verdicts.values())])
    assert counts["unaltered", "passed"] >= 90
    assert counts["altered", "failed"] >= 30 * counts["altered", "passed"]
    assert counts["altered", "failed"] >= 10 * counts["altered", "undetermined"]


@KERNELS
@pytest.mark.parametrize(("dtype", "bandwidth"), [("float16", 0.05), ("float32", 0.05), ("float64", 0.02)])
def test_labels_whose_weights_count_as_zero(dtype, bandwidth, kernel):
    x = np.linspace(0, 1, 300).astype(dtype)[:, None]
    call = cqsa.attention, x, x, (x > 0.85).astype(dtype)
    keywords = {"score": cqsa.gaussian(bandwidth), "options": cqsa.Options(kernel=kernel)}
    assert verdict(*call, **keywords) == "passed"
    assert verdict(*call, **keywords, spoil=times(0, 230)) == "failed"
    if dtype != "float16":  # the weights of row 100 are tiny, but they count
        assert verdict(*call, **keywords, spoil=times(0.99, 100)) == "failed"


@pytest.mark.parametrize(
    ("exponent", "gpu_weights", "factor", "expected"),
    [
        (-101, None, 0, "passed"),
        (-101, None, 1.1, "failed"),  # a flushed weight can only make this result smaller
        (-101, None, -1, "failed"),
        (-95, None, 0, "failed"),
        (-95, "float32", 0, "passed"),
        (-85, "float32", 0, "failed"),
        (-27, "float32", 1.0002, "passed"),  # split into two float16 parts, this weight keeps 12 bits
        (-27, None, 1.0002, "failed"),
        (-20, "float32", 1.0002, "failed"),
        (-38, "float16", 0, "passed"),
        (-38, "bfloat16", 0, "failed"),
        (-30, "float16", 0, "failed"),
    ],
)
def test_the_smallest_weight_depends_on_the_device(exponent, gpu_weights, factor, expected):
    q, k, v = (
        describe_argument(np.array(x)[:, None], "x").tokens() for x in ([1.0], [0, exponent * np.log(2)], [0, 1.0])
    )
    attention = Attention(Full(), DotProduct(1.0))
    exact = reference_rows(q, k, v, np.array([0]), attention=attention, arithmetic="float32", gpu_weights=gpu_weights)
    assert compare_rows(factor * exact.out, None, exact, "float32").verdict == expected


@pytest.mark.parametrize(
    ("keys", "cancels", "gpu_weights", "error", "expected"),
    [
        (16384, True, "float16", 2e-5, "passed"),
        (16384, True, "float16", 4e-4, "failed"),
        (16384, True, None, 2e-5, "failed"),
        (16384, False, "float16", 2e-5, "failed"),
        (2048, True, "float16", 5e-5, "failed"),
    ],
)
def test_truncation_counts_only_for_long_sums_that_cancel_on_a_gpu(keys, cancels, gpu_weights, error, expected):
    signs = np.repeat([1.0, -1.0], keys // 2) if cancels else np.tile([1.0, -1.0], keys // 2)
    q, k, v = (
        describe_argument(x, "x").tokens()
        for x in (np.zeros((1, 1)), np.zeros((keys, 1)), np.tile(signs[:, None] + 0.01, 8))
    )
    attention = Attention(Full(), DotProduct(1.0))
    exact = reference_rows(q, k, v, np.array([0]), attention=attention, arithmetic="float32", gpu_weights=gpu_weights)
    assert compare_rows(exact.out + error, None, exact, "float16").verdict == expected


def test_keys_that_the_mask_hides_allow_no_truncation():
    signs = np.repeat([1.0, -1.0, 0.0], [1024, 1024, 14336])
    q, k, v = (
        describe_argument(x, "x").tokens()
        for x in (np.zeros((1, 1)), np.zeros((16384, 1)), np.tile(signs[:, None] + 0.01, 8))
    )
    attention = Attention(cqsa.causal(2047), DotProduct(1.0))
    exact = reference_rows(q, k, v, np.array([0]), attention=attention, arithmetic="float32", gpu_weights="float16")
    assert compare_rows(exact.out + 5e-5, None, exact, "float16").verdict == "failed"


def test_a_flushed_weight_of_a_huge_value_leaves_the_row_open():
    q, k, v = (np.array(x, "float32")[:, None] for x in ([1], [0, -72], [1, 1e37]))
    assert verdict(cqsa.attention, q, k, v) == "undetermined"
    assert verdict(cqsa.attention, q, 10 * k, v) == "passed"  # now the exact term is negligible, too
    assert verdict(cqsa.attention, q, 10 * k, v, spoil=times(1.001)) == "failed"


@pytest.mark.parametrize("place", [300, 700, 2000, 9999, 1e12, 1e30])
def test_an_outlying_query_leaves_the_other_sums_checked(place):
    rng = np.random.default_rng(0)
    q, k = rng.random((2, 100, 2), "float32")
    q[-1] = place
    score = cqsa.gaussian(0.05)
    assert verdict(cqsa.column_sums, q, k, score=score) == "undetermined"
    call = cqsa.attention_backward, q, k, normal(100, 1), normal(100, 1)
    assert verdict(*call, score=score) == "undetermined"
    assert verdict(*call, score=score, spoil=times(1.05, 7)) == "failed"
    if place != 1e12:  # there, the outlier may give its weight to any key
        assert verdict(cqsa.column_sums, q, k, score=score, spoil=times(1.05, k.sum(axis=1).argmin())) == "failed"


@pytest.mark.parametrize("unit", [1e-200, 1e200])
def test_bounds_survive_the_units_of_float64(unit):
    q, k, v, grad = normal(4, 60, 4, dtype="float64")
    calls = [
        (cqsa.attention, q, k, unit * v),
        (cqsa.attention_backward, q, k, v, unit * grad),
        (cqsa.attention_backward, unit * q, k / unit, v, grad),
        (cqsa.linear_attention, q, k, unit * v),
        (cqsa.feed_forward, unit * q, k, v.T),
    ]
    for call in calls:
        assert verdict(*call) == "passed", call[0]
        assert verdict(*call, spoil=times(1 + 1e-9)) == "failed", call[0]


@KERNELS
def test_a_huge_value_in_other_rows_does_not_shrink_the_bounds(kernel):
    q, k, v = normal(3, 200, 1, dtype="float64")
    v[-1] = 1e300
    keywords = {"causal": True, "scale": 30.0, "options": cqsa.Options(kernel=kernel)}
    assert verdict(cqsa.attention, q, k, v, **keywords) == "passed"


@pytest.mark.parametrize("score", [None, cqsa.laplacian(1)], ids=["product", "distance"])
@pytest.mark.parametrize("function", [cqsa.attention, cqsa.log_sum_exp, cqsa.top_k, cqsa.attention_backward])
def test_only_the_row_that_overflows_is_undetermined(function, score):
    q, k, v = normal(3, 600, 4)
    k, v = 100 * k[:40], v[:40]
    q /= 100
    q[3] = 1e37
    others = {cqsa.attention: (v,), cqsa.top_k: (3,), cqsa.attention_backward: (v, normal(600, 4))}
    call = function, q, k, *others.get(function, ())
    assert verdict(*call, score=score) == "undetermined"
    assert verdict(*call, score=score, spoil=times(np.nan, 7)) == "failed"


@pytest.mark.parametrize(("dtype", "fill"), [("float32", 1e30), ("float32", -3.4e38), ("float64", 1e307)])
def test_a_key_that_overflows_without_weight_changes_no_verdict(dtype, fill):
    q, k, v = normal(3, 600, 4, dtype=dtype)
    k[5] = fill
    gradients = cqsa.attention_backward, q, k, v, v
    for call in ((cqsa.attention, q, k, v), (cqsa.log_sum_exp, q, k), (cqsa.top_k, q, k, 3), gradients):
        assert verdict(*call, score=cqsa.gaussian(0.3)) == "passed"
        assert verdict(*call, score=cqsa.gaussian(0.3), spoil=times(np.nan, 7)) == "failed"


def test_a_step_of_a_formula_overflows():
    q, k, v = normal(3, 50, 4)
    q[3] *= 1000
    assert verdict(cqsa.attention, q, k, v, score=lambda product: np.log(1 + np.exp(product))) == "undetermined"


@pytest.mark.parametrize(("gap", "expected"), [(2**-23, "undetermined"), (-1e-3, "passed"), (1e-3, "passed")])
def test_a_pair_at_a_jump_of_the_score_leaves_its_row_undetermined(gap, expected):
    def top_hat(squared_distance):
        return np.where(squared_distance < 1, 0.0, -np.inf)

    q = np.zeros((1, 1), "float32")
    k = np.float32([[0.0], [0.5], [1 + gap]])
    assert verdict(cqsa.attention, q, k, k, score=top_hat) == expected


@pytest.mark.filterwarnings("ignore:overflow encountered in cast")
def test_a_result_may_be_too_large_for_its_type():
    q, k, v = normal(3, 50, 4)
    assert verdict(cqsa.attention, q, k, v + 1e6, dtype="float16") == "passed"
    assert verdict(cqsa.attention, q, k, v + 1e6, dtype="float16", spoil=times(-1)) == "failed"
    assert verdict(cqsa.attention, q, k, v + 6e4, dtype="float16", spoil=times(np.inf, 7)) == "failed"
    largest = np.full_like(v, 65504)
    assert verdict(cqsa.attention, q, k, largest, dtype="float16", spoil=times(np.inf, 7)) == "failed"


def test_a_decay_may_underflow_before_large_products():
    q, k = normal(2, 40, 3) + np.float32(1e4)
    call = cqsa.linear_attention, q, k[:7], normal(7, 2)
    keywords = {"causal": True, "decay": 0.01, "normalize": False, "feature_map": "identity"}
    assert verdict(*call, **keywords) == "passed"
    assert verdict(*call, **keywords, spoil=times(1.001, 20)) == "failed"


def test_a_hidden_layer_overflows_in_one_row():
    x, up, down = normal(3, 16, 16)
    x[3] *= 1e37
    call = cqsa.feed_forward, x, 100 * up, down / 1e6
    assert verdict(*call) == "undetermined"
    assert verdict(*call, spoil=times(np.nan, 7)) == "failed"


def test_a_formula_that_falls_to_minus_infinity_explains_no_nan():
    q, k, v = normal(3, 60, 2)
    k[3] = 1e30
    score = lambda squared_distance: -np.log(1 + squared_distance) - squared_distance  # noqa: E731
    assert verdict(cqsa.attention, q, k, v, score=score) == "passed"
    assert verdict(cqsa.attention, q, k, v, score=score, spoil=times(np.nan)) == "failed"


@pytest.mark.parametrize("place", range(4))
@pytest.mark.parametrize("share", [-1, 1 / 3])
def test_the_largest_float64_fails_no_right_result(place, share):
    arrays = np.random.default_rng(0).random((4, 40, 2))
    arrays[place, 3] = share * np.finfo("f8").max
    assert verdict(cqsa.attention_backward, *arrays) != "failed"
    assert verdict(cqsa.layer_norm, np.tile(arrays[place] * [1, 0.9], 4)) != "failed"
