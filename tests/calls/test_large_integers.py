"""Integer points beyond 2^53 are rounded, which matters under a narrow bandwidth."""

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa

OFFSETS = 10 * np.arange(300)
TIMES = 1_700_000_000_000_000_000 + OFFSETS  # float64 has steps of 256 here
VALUES = np.sin(np.arange(300) / 9)
DURABLE = cqsa.Options(durable=True)


@pytest.fixture
def warnings_of(caplog):
    def run(q, k, score, operation=cqsa.log_sum_exp):
        caplog.clear()
        operation(q, k, score=score)
        return [message for message in caplog.messages if "2^53" in message]

    return run


@pytest.mark.parametrize("score", [cqsa.gaussian, cqsa.laplacian])
def test_the_limit_is_a_thousandth_of_the_bandwidth(warnings_of, score):
    [message] = warnings_of(TIMES, TIMES, score(255_000))
    assert "multiples of 256" in message
    assert "Subtract one reference value" in message
    assert not warnings_of(TIMES, TIMES, score(257_000))


def test_a_cached_call_looks_at_its_own_points(warnings_of):
    counts = [len(warnings_of(x, x, cqsa.gaussian(30))) for x in (OFFSETS, TIMES, OFFSETS, -TIMES)]
    assert counts == [0, 1, 0, 1]


def test_each_coordinate_has_its_own_bandwidth(warnings_of):
    points = np.stack([OFFSETS, TIMES], axis=1)
    assert not warnings_of(points, points, cqsa.gaussian([1e-3, 1e9]))
    assert warnings_of(points, points, cqsa.gaussian([1e9, 30]))


def test_points_that_the_call_does_not_round_are_not_reported(warnings_of):
    for points in (TIMES.astype("float64"), 2**53 - OFFSETS):
        assert not warnings_of(points, points, cqsa.gaussian(30))


def test_either_input_in_any_form(warnings_of, tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("late", data=np.append(np.arange(5000), TIMES[0] + np.arange(5000)), compression="gzip")
    one_head = np.stack([OFFSETS, TIMES])[:, :, None]
    for keys in (TIMES.astype(">u8"), TIMES.tolist(), f"{tmp_path}/x.h5:/late"):
        [message] = warnings_of(np.zeros(3), keys, cqsa.gaussian(30))
        assert message.startswith("k ")
    [message] = warnings_of(one_head, OFFSETS, cqsa.gaussian(30))
    assert message.startswith("q ")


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
def test_other_operations_warn_once(warnings_of, operation, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert len(warnings_of(TIMES, TIMES, cqsa.gaussian(30), operation)) == 1


def test_a_kernel_matrix_warns_once_and_names_its_own_argument(warnings_of):
    def two_products(x, y, score):
        matrix = cqsa.kernel_matrix(x, y, score=score)
        return matrix @ (matrix @ VALUES)

    [message] = warnings_of(OFFSETS, TIMES, cqsa.gaussian(30), two_products)
    assert message.startswith("y ")
