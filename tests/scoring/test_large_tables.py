"""Tables in any unit: their powers may leave float32, their entries may exceed 2^64, and a 0 is named."""

import numpy as np
import pytest
from support.cases.dense import assert_close

import cqsa_arrays as cqsa

RNG = np.random.default_rng(0)
POINTS = RNG.random((80, 3))
LENGTHS = RNG.uniform(0.3, 0.6, 80)
VALUES = RNG.uniform(1, 2, (80, 1)).astype("f4")
DENSITIES = {
    "cube": lambda weight, h: weight / h**3,
    "negative power": lambda weight, h: weight * h**-3,
    "fractional power": lambda weight, h: weight / h**3.5,
    "sum": lambda weight, h: weight / (h * h + h * h) ** 2,
    "repeated division": lambda weight, h: weight / h / h / h / h,
    "constant": lambda weight, h: weight / (1e20 * h * h),
}


def epanechnikov(h, density):
    return lambda squared_distance, key: np.log(density(np.maximum(1 - squared_distance / h[key] ** 2, 0), h[key]))


@pytest.mark.parametrize("unit", [1e14, 1e-16])
@pytest.mark.parametrize("name", DENSITIES)
def test_a_power_of_a_table_keeps_its_value(name, unit):
    points = (POINTS * unit).astype("f4")
    out = cqsa.attention(points, points, VALUES, score=epanechnikov(cqsa.table(LENGTHS * unit), DENSITIES[name]))
    assert out.dtype == "float32"
    assert_close(
        out, cqsa.attention(POINTS, POINTS, VALUES, score=epanechnikov(cqsa.table(LENGTHS), DENSITIES[name])), 1e-5
    )


def test_a_product_with_a_kernel_matrix_keeps_its_value():
    points = (POINTS * 1e14).astype("f4")
    score = epanechnikov(cqsa.table(LENGTHS * 1e14), DENSITIES["cube"])
    expected = cqsa.kernel_matrix(points.astype("f8"), score=score) @ VALUES
    assert_close(cqsa.kernel_matrix(points, score=score) @ VALUES * 1e42, expected * 1e42, 1e-5)


def test_ordinary_tables_stay_in_float32():
    h = cqsa.table(LENGTHS * 1e10)
    times = cqsa.table(np.arange(80.0) * 100)
    hidden = cqsa.table(np.arange(80) % 2)
    fading = cqsa.table(np.exp(-np.arange(80.0)))
    lowest = float(np.finfo("f4").min)
    for score in (
        epanechnikov(h, DENSITIES["cube"]),
        lambda squared_distance, key: -((squared_distance / h[key] ** 2) ** 4),
        lambda product, query, key: product * np.exp(-abs(times[query] - times[key])),
        lambda product, query, key: product + fading[query] * fading[key],
        lambda product, key: product + lowest * hidden[key],
        lambda product, key: product + cqsa.table(np.arange(80) % 2 * -1e9)[key],
    ):
        assert cqsa.log_sum_exp(POINTS.astype("f4"), POINTS.astype("f4"), score=score).dtype == "float32"


@pytest.mark.parametrize("unit", [3.086e21, 1e100])
def test_entries_may_exceed_2_to_the_64(unit):
    h = cqsa.table(LENGTHS * unit)
    found = cqsa.log_sum_exp(
        POINTS * unit, POINTS * unit, score=lambda squared_distance, key: -squared_distance / h[key] ** 2
    )
    squares = ((POINTS[:, None] - POINTS) ** 2).sum(axis=2)
    assert_close(found, np.log(np.exp(-squares / LENGTHS**2).sum(axis=1)))
    with pytest.raises(cqsa.ArgumentError, match=r"2\^53"):
        cqsa.visible(lambda key: h[key] > 0)


@pytest.mark.parametrize("floor", [0, 1e-3])
def test_a_bandwidth_of_zero_is_named(floor, caplog):
    h = cqsa.table(np.maximum(np.where(np.arange(80) == 7, 0, LENGTHS), floor))

    def kernel(squared_distance, key):
        return -squared_distance / (2 * h[key] ** 2) - np.log(2 * np.pi * h[key] ** 2)

    assert np.isnan(cqsa.log_sum_exp(POINTS + 1, POINTS, score=kernel)).any() == (floor == 0)
    assert ("A table by which the score divides holds 0, first at index 7" in caplog.text) == (floor == 0)
