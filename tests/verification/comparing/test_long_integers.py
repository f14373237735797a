"""``compare`` subtracts integers before it rounds them."""

import numpy as np
import pytest

import cqsa_arrays as cqsa


@pytest.mark.parametrize("seed", range(8))
def test_the_differing_element_is_named_and_a_tolerance_applies(seed, tmp_path):
    rng = np.random.default_rng(seed)
    shape = [(300,), (100, 2), (3, 5, 7), (2, 40_000)][seed % 4]
    reference = rng.integers(2**62, 2**63 - 200, shape)
    result = reference.astype("u8" if seed % 3 else "i8")
    index = tuple(int(rng.integers(length)) for length in shape)
    error = int(rng.integers(1, 100))
    result[index] += error
    np.save(tmp_path / "result.npy", result)
    for given in (result, cqsa.open(tmp_path / "result.npy")):
        for tolerance in (None, 0):
            report = cqsa.compare(given, reference, tolerance=tolerance)
            assert report.verdict == "failed"
            assert (report.worst_element.index, report.worst_element.error) == (index, error)
            assert f"got {result[index]}, expected {reference[index]}" in str(report)
            assert report.worst_row.index == index[:-1]
            assert report.frobenius == pytest.approx(error / np.linalg.norm(reference.astype("f8")), 1e-9, 0)
        assert cqsa.compare(given, reference, tolerance=1e-15).passed
    assert cqsa.compare(reference.astype("u8"), reference, tolerance=0).passed


def test_the_farthest_integers_do_not_wrap():
    report = cqsa.compare(np.array([2**63 - 1]), np.array([-(2**63)]))
    assert report.worst_element.error == 2.0**64
