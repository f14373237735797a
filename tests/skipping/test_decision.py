"""A call searches where that pays, also for close keys and beside fill values, and not where it would be useless."""

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import epanechnikov, matern, without_trees

import cqsa_arrays as cqsa
from cqsa_arrays.skipping import point_pass

DISTANCE = cqsa.laplacian(1.0)


class SearchedError(Exception):
    """Ends a call after its search, with the share of the pairs that is left."""


@pytest.fixture
def live_share(monkeypatch):
    """Return a function that makes a call, and gives the share of the pairs that its search left; None without one."""
    decide = point_pass.PointPass._decide

    def stop(self):
        raise SearchedError(self._count(decide(self).live) / self.pairs)

    def share_of(function, *arguments, **keywords):
        try:
            function(*arguments, **keywords)
        except SearchedError as searched:
            return searched.args[0]
        return None

    monkeypatch.setattr(point_pass.PointPass, "_decide", stop)
    without_trees(monkeypatch)
    return share_of


def copies(dim, noise, tokens=16_000):
    rng = np.random.default_rng(dim)
    k = rng.standard_normal((tokens, dim), "f")
    return rng.permutation(k + noise * rng.standard_normal(k.shape, "f")), k


@pytest.mark.parametrize(("dim", "share"), [(6, 0.1), (10, 0.1), (20, 0.4)])
def test_the_key_next_to_each_query_is_seen(live_share, dim, share):
    q, k = copies(dim, 1e-3)
    assert live_share(cqsa.top_k, q, k, 1, score=DISTANCE) < share
    assert live_share(cqsa.log_sum_exp, q, k, score=cqsa.gaussian(1e-3)) < share


def test_close_keys_are_seen_in_a_file(live_share, tmp_path):
    path = tmp_path / "points.h5"
    with h5py.File(path, "w") as file:
        file["q"], k = copies(10, 1e-3)
        file.create_dataset("k", data=k, chunks=(5000, 10))
    assert live_share(cqsa.top_k, f"{path}:/q", f"{path}:/k", 1, score=DISTANCE, memory="32MiB") < 0.1


@pytest.mark.parametrize("clusters", [200, 800])
def test_small_clusters_are_seen(live_share, clusters):
    rng = np.random.default_rng(clusters)
    centres = rng.standard_normal((clusters, 10), "f")
    q, k = centres[rng.integers(clusters, size=(2, 16_000))] + 0.005 * rng.standard_normal((2, 16_000, 10), "f")
    assert live_share(cqsa.top_k, q, k, 5, score=DISTANCE) < 0.1
    assert live_share(cqsa.top_k, k, k, 5, score=DISTANCE, mask=~cqsa.window(0, 0)) < 0.1


def test_close_keys_that_do_not_help_start_no_search(live_share):
    q, k = copies(10, 1e-3)
    assert live_share(cqsa.top_k, q, k, 2, score=DISTANCE) is None
    assert live_share(cqsa.top_k, k, k, 1, score=DISTANCE, mask=~cqsa.window(0, 0)) is None
    assert live_share(cqsa.top_k, q, k, 1, score=DISTANCE, mask=np.arange(len(k)) % 10 == 0) is None
    assert live_share(cqsa.log_sum_exp, q, k, score=cqsa.gaussian(0.5)) is None


@pytest.mark.parametrize(("dim", "bandwidth"), [(3, 0.2), (10, 0.03)])
def test_a_small_call_makes_no_doubtful_search(live_share, dim, bandwidth):
    _, k = copies(dim, 0)
    assert live_share(cqsa.log_sum_exp, k, k, score=cqsa.gaussian(bandwidth)) is None


@pytest.mark.parametrize("formula", [epanechnikov, matern])
@pytest.mark.parametrize(
    ("dtype", "fill"),
    [("f", -9999), ("f", 1e14), ("f", 9.97e36), ("d", 1e20), ("d", -1e20), ("d", 9.97e36), ("d", 1e300)],
)
def test_fill_values_cost_a_formula_little(live_share, formula, dtype, fill):
    rng = np.random.default_rng(0)
    x = rng.random((16_000, 2), dtype)
    filled = x.copy()
    filled[rng.integers(len(x), size=5)] = fill
    filled[0, 0] = fill  # the sample has this key
    clean = live_share(cqsa.log_sum_exp, x, x, score=formula)
    for q, k in ((filled, x), (x, filled), (filled, filled)):
        assert live_share(cqsa.log_sum_exp, q, k, score=formula) < 2 * clean < 0.1


@pytest.mark.parametrize("dim", [2, 3])
@pytest.mark.parametrize(("dtype", "few"), [("f", 3000), ("d", 1500)])
def test_many_points_skip_beside_a_few(live_share, dim, dtype, few):
    rng = np.random.default_rng(dim)
    many = rng.random((150_000, dim), dtype)
    stations = rng.random((few, dim), dtype)
    assert live_share(cqsa.log_sum_exp, many, stations, score=cqsa.gaussian(0.002)) < 0.25
    assert live_share(cqsa.log_sum_exp, many, stations[: few // 3], score=cqsa.gaussian(0.002)) is None
    assert live_share(cqsa.log_sum_exp, many, stations, score=cqsa.gaussian(0.1)) is None
