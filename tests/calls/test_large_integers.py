"""Integer points beyond 2^53 are refused if a narrow bandwidth would show their rounding."""

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa

OFFSETS = 10 * np.arange(300)
TIMES = 1_700_000_000_000_000_000 + OFFSETS  # float64 has steps of 256 here
VALUES = np.sin(np.arange(300) / 9)
DURABLE = cqsa.Options(durable=True)


def refusal(q, k, score, operation=cqsa.log_sum_exp):
    """Return the message with which the call refuses its points, or "" if it runs."""
    try:
        operation(q, k, score=score)
    except cqsa.ArgumentError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("score", [cqsa.gaussian, cqsa.laplacian])
def test_the_limit_is_a_thousandth_of_the_bandwidth(score):
    message = refusal(TIMES, TIMES, score(255_000))
    assert "multiples of 256" in message
    assert "Subtract one reference value" in message
    assert not refusal(TIMES, TIMES, score(257_000))


def test_the_advice_gives_the_exact_result():
    points = TIMES - TIMES[0]
    weights = np.exp(-0.5 * ((TIMES[:, None] - TIMES) / 30) ** 2)
    result = cqsa.attention(points, points, VALUES, score=cqsa.gaussian(30))
    np.testing.assert_allclose(result[:, 0], weights @ VALUES / weights.sum(1), atol=1e-12)


@pytest.mark.parametrize("dtype", ["<i8", ">u8"])
@pytest.mark.parametrize("is_in_file", [False, True])
def test_large_integers_that_float64_holds_are_accepted(dtype, is_in_file, tmp_path):
    offsets = 256 * np.arange(300)
    points = (TIMES[0] + offsets).astype(dtype)
    if is_in_file:
        np.save(tmp_path / "x.npy", points)
        points = tmp_path / "x.npy"
    result = cqsa.attention(points, points, VALUES, score=cqsa.gaussian(900))
    np.testing.assert_allclose(result, cqsa.attention(offsets, offsets, VALUES, score=cqsa.gaussian(900)), atol=1e-12)


def test_the_sample_meets_the_rounded_ones_of_regular_times():
    times = TIMES[0] + 8 * np.arange(2048)
    assert "2^53" in refusal(times, OFFSETS, cqsa.gaussian(30))


def test_points_with_gaps_are_refused_too(tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["times"] = np.append(TIMES, -1)
        file["times"].attrs["_FillValue"] = -1
    assert "2^53" in refusal(f"{tmp_path}/x.h5:/times", OFFSETS, cqsa.gaussian(30))


def test_a_cached_call_looks_at_its_own_points():
    refused = ["2^53" in refusal(x, x, cqsa.gaussian(30)) for x in (OFFSETS, TIMES, OFFSETS, -TIMES)]
    assert refused == [False, True, False, True]


def test_each_coordinate_has_its_own_bandwidth():
    points = np.stack([OFFSETS, TIMES], axis=1)
    assert not refusal(points, points, cqsa.gaussian([1e-3, 1e9]))
    assert "2^53" in refusal(points, points, cqsa.gaussian([1e9, 30]))


def test_points_that_the_call_does_not_round_are_accepted():
    for points in (TIMES.astype("float64"), 2**53 - OFFSETS):
        assert not refusal(points, points, cqsa.gaussian(30))


def test_either_input_in_any_form(tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("late", data=np.append(np.arange(5000), TIMES[0] + np.arange(5000)), compression="gzip")
    one_head = np.stack([OFFSETS, TIMES])[:, :, None]
    for keys in (TIMES.astype(">u8"), TIMES.tolist(), f"{tmp_path}/x.h5:/late"):
        message = refusal(np.zeros(3), keys, cqsa.gaussian(30))
        assert message.startswith("k: its integers")
    message = refusal(one_head, OFFSETS, cqsa.gaussian(30))
    assert message.startswith("q: its integers")


@pytest.mark.parametrize(
    "operation",
    [
        lambda q, k, score: cqsa.top_k(q, k, 3, score=score),
        lambda q, k, score: cqsa.attention_backward(q, k, VALUES, VALUES, score=score),
        lambda q, k, score: cqsa.attention_backward(q, k, VALUES, VALUES, score=score, out="out.h5"),
        lambda q, k, score: cqsa.attention_backward(q, k, VALUES, VALUES, score=score, out="out.h5", options=DURABLE),
    ],
    ids=["top_k", "backward", "backward to a file", "durable backward"],
)
def test_other_operations_refuse_before_they_write(operation, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "2^53" in refusal(TIMES, TIMES, cqsa.gaussian(30), operation)
    assert not list(tmp_path.iterdir())


def test_a_kernel_matrix_names_its_own_argument():
    def two_products(x, y, score):
        matrix = cqsa.kernel_matrix(x, y, score=score)
        return matrix @ (matrix @ VALUES)

    message = refusal(OFFSETS, TIMES, cqsa.gaussian(30), two_products)
    assert message.startswith("y: its integers")
