"""A change that should not matter at most doubles the share of the pairs that a drawn call computes."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
from support.cases.skipping_cases import without_trees

import cqsa_arrays as cqsa
from cqsa_arrays.skipping import first_pass

TOKENS = 16_000


def _spline(u):
    return np.where(u < 0.5, 1 - 6 * u**2 + 6 * u**3, np.where(u < 1, 2 * (1 - u) ** 3, 0))


def _clipped_spline(u):
    return 2 * np.maximum(1 - u, 0) ** 3 - 8 * np.maximum(0.5 - u, 0) ** 3


def _wendland(u):
    return np.maximum(1 - u, 0) ** 4 * (1 + 4 * u)


# The spellings of each kernel, as functions of the squared distance and the radius.
KERNELS = {
    "gaussian": [
        lambda s, h: -50 * s / h**2,
        lambda s, h: -0.5 * (10 * np.sqrt(s) / h) ** 2,
        lambda s, h: s * (-50 / (h * h)),
        lambda s, h: -50 * s / h / h,
    ],
    "exponential": [lambda s, h: -50 * np.sqrt(s) / h, lambda s, h: -np.sqrt(2500 * s / h**2)],
    "epanechnikov": [
        lambda s, h: np.log(np.maximum(1 - s / h**2, 0)),
        lambda s, h: np.log(np.where(s < h * h, 1 - s / (h * h), 0)),
        lambda s, h: np.log(1 - np.minimum(s / h**2, 1)),
        lambda s, h: np.log(np.maximum(h * h - s, 0) / (h * h)),
        lambda s, h: np.where(s < h * h, np.log(np.maximum(1 - s / (h * h), 0)), -np.inf),
    ],
    "wendland": [
        lambda s, h: np.log(_wendland(np.sqrt(s) / h)),
        lambda s, h: 4 * np.log(np.maximum(1 - np.sqrt(s / h**2), 0)) + np.log(1 + 4 * np.sqrt(s) / h),
        lambda s, h: np.log(np.where(np.sqrt(s) < h, (1 - np.sqrt(s) / h) ** 4 * (1 + 4 * np.sqrt(s) / h), 0)),
    ],
    "spline": [
        lambda s, h: np.log(_spline(np.sqrt(s) / h)),
        lambda s, h: np.log(_spline(np.sqrt(s / (h * h)))),
        lambda s, h: np.log(_clipped_spline(np.sqrt(s) / h)),
    ],
}
OWNERS = "nobody", "query", "key", "mean", "larger"


@dataclass(frozen=True)
class Call:
    """``queries`` is None if they are the keys. The radii belong to the ``owner``."""

    operation: str
    dtype: str
    keys: np.ndarray
    queries: np.ndarray | None
    radius: float
    key_radii: np.ndarray
    query_radii: np.ndarray
    values: np.ndarray
    kernel: str
    spelling: int
    owner: str
    folds: np.ndarray | None
    fold_rule: str
    is_visible: np.ndarray | None = None
    heads: int = 1

    def score(self):
        formula = KERNELS[self.kernel][self.spelling]
        a, b = cqsa.table(self.query_radii), cqsa.table(self.key_radii)
        return {
            "nobody": lambda squared_distance: formula(squared_distance, self.radius),
            "query": lambda squared_distance, query: formula(squared_distance, a[query]),
            "key": lambda squared_distance, key: formula(squared_distance, b[key]),
            "mean": lambda squared_distance, query, key: formula(squared_distance, (a[query] + b[key]) / 2),
            "larger": lambda squared_distance, query, key: formula(squared_distance, np.maximum(a[query], b[key])),
        }[self.owner]

    def run(self):
        def of_heads(array):
            return np.broadcast_to(array.astype(self.dtype), (self.heads, *array.shape))

        k = of_heads(self.keys)
        q = k if self.queries is None else of_heads(self.queries)
        mask = cqsa.window(None, None)
        if self.folds is not None:
            mask = cqsa.segments(self.folds) if self.fold_rule == "within" else ~cqsa.segments(self.folds)
        if self.is_visible is not None:
            mask &= self.is_visible
        more = {"attention": [of_heads(self.values)], "top_k": [8]}.get(self.operation, [])
        getattr(cqsa, self.operation)(q, k, *more, score=self.score(), mask=mask, device="cpu")


def drawn_call(rng):
    dim = rng.integers(1, 4)
    keys, queries = rng.random((2, TOKENS, dim))
    if rng.random() < 0.3:
        keys, queries = keys**2, queries**2
    radius = (rng.uniform(10, 40) / TOKENS) ** (1 / dim) / 2
    key_radii, query_radii = radius * rng.choice([1.2, 2, 4]) ** rng.uniform(-0.5, 0.5, (2, TOKENS))
    is_square = rng.random() < 0.6
    kernel = rng.choice(list(KERNELS))
    return Call(
        operation=rng.choice(["log_sum_exp", "attention", "top_k"]),
        dtype=rng.choice(["float32", "float64"]),
        keys=keys,
        queries=None if is_square else queries,
        radius=radius,
        key_radii=key_radii,
        query_radii=key_radii if is_square else query_radii,
        values=rng.uniform(1, 2, (TOKENS, 2)),
        kernel=kernel,
        spelling=rng.integers(len(KERNELS[kernel])),
        owner=rng.choice(OWNERS),
        folds=np.arange(TOKENS) * 2 // TOKENS if rng.random() < 0.25 else None,
        fold_rule=rng.choice(["within", "between"]),
    )


def with_points(call, change):
    return replace(call, keys=change(call.keys), queries=None if call.queries is None else change(call.queries))


def other_unit(call, rng):
    unit = 10 ** rng.uniform(-5, 5)
    radii = {"radius": call.radius * unit, "key_radii": call.key_radii * unit, "query_radii": call.query_radii * unit}
    return replace(with_points(call, lambda points: points * unit), **radii)


def other_origin(call, rng):
    origin = rng.uniform(-1, 1, call.keys.shape[1]) * (10 if call.dtype == "float32" else 1e6)
    return with_points(call, lambda points: points + origin)


def other_order(call, rng):
    order = rng.permutation(TOKENS) if rng.random() < 0.5 else call.keys[:, 0].argsort()
    arrays = {name: getattr(call, name) for name in ("key_radii", "query_radii", "values", "folds")}
    arrays = {name: array[order] for name, array in arrays.items() if array is not None}
    return replace(with_points(call, lambda points: points[order]), **arrays)


def other_spelling(call, rng):
    count = len(KERNELS[call.kernel])
    return replace(call, spelling=(call.spelling + rng.integers(1, count)) % count)


def more_heads(call, rng):
    return replace(call, heads=rng.integers(2, 4))


def few_changed(array, rng, value):
    """Return a copy in which a few tokens have this ``value``. One of them is the first, which every sample has."""
    changed = array.copy()
    changed[[0, *rng.integers(TOKENS, size=4)]] = value
    return changed


def hidden_points(call, rng):
    keys = few_changed(call.keys, rng, rng.choice([0, 1e6, np.nan]))
    return replace(call, keys=keys, is_visible=(keys == call.keys).all(axis=1))


def duplicate_points(call, rng):
    return with_points(call, lambda points: few_changed(points, rng, points[1]))


def far_points(call, rng):
    return with_points(call, lambda points: few_changed(points, rng, rng.choice([-1, 1]) * 10 ** rng.uniform(1, 12)))


def nan_points(call, rng):
    return with_points(call, lambda points: few_changed(points, rng, np.nan))


def nan_values(call, rng):
    return replace(call, values=np.where(rng.random(call.values.shape) < [0.3, 0], np.nan, call.values))


def zero_radii(call, rng):
    key_radii = few_changed(call.key_radii, rng, 0)
    query_radii = key_radii if call.queries is None else few_changed(call.query_radii, rng, 0)
    return replace(call, key_radii=key_radii, query_radii=query_radii)


CHANGES = (
    other_unit, other_origin, other_order, other_spelling, more_heads, hidden_points, duplicate_points, far_points,
    nan_points, nan_values, zero_radii,
)  # fmt: skip


class SearchedError(Exception):
    """Ends a call after its first pass, with the number of pairs that it would compute."""


@pytest.fixture
def share_of(monkeypatch):
    """Return a function that gives the share of all pairs that a ``Call`` would compute. It computes none."""
    run = first_pass.FirstPass.run

    def stop(self):
        raise SearchedError(self._count(run(self).live))

    def all_pairs(*_):
        raise SearchedError(np.inf)

    def share(call):
        with pytest.raises(SearchedError) as searched:
            call.run()
        return min(searched.value.args[0] / (call.heads * TOKENS**2), 1)

    without_trees(monkeypatch)
    monkeypatch.setattr(first_pass.FirstPass, "run", stop)
    monkeypatch.setattr("cqsa_arrays.calls.run.make_ready", all_pairs)
    monkeypatch.setattr("cqsa_arrays.calls.run.plan_whole", all_pairs)
    return share


@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(12, 40))])
def test_a_harmless_change_at_most_doubles_the_pairs(share_of, seed):
    rng = np.random.default_rng(seed)
    call = drawn_call(rng)
    share = share_of(call)
    shares = {}
    for change in CHANGES:
        try:
            shares[change.__name__] = share_of(change(call, rng))
        except cqsa.ArgumentError:  # such as top_k with a NaN in a key
            continue
    described = call.operation, call.dtype, call.kernel, call.spelling, call.owner
    assert share < 0.2, f"{described}: {share}"
    assert len(shares) >= len(CHANGES) - 2
    assert not {name: changed for name, changed in shares.items() if changed > 2 * share}, f"{described}: {share}"
