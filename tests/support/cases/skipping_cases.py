"""Hostile clouds of points, and a way to make small calls skip."""

import inspect
from dataclasses import replace

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.skipping import accounting, first_pass, forecast, point_search, tree_pass, window_pass
from cqsa_arrays.skipping.accounting import Account, Spill
from cqsa_arrays.skipping.search import near_keys
from cqsa_arrays.skipping.segments import token_segments

CLOUDS = "uniform", "clusters", "outliers", "duplicates", "grid", "offset", "line", "scales", "skewed"


def epanechnikov(squared_distance):
    return np.where(squared_distance < 4e-4, np.log(np.maximum(1 - squared_distance / 4e-4, 1e-30)), -np.inf)


def matern(squared_distance):
    r = np.sqrt(squared_distance) / 5e-4
    return np.log(1 + r + r * r / 3) - r


# Functions of the distance for the unit square.
FORMULAS = {
    "epanechnikov": epanechnikov,
    "triangular": lambda squared_distance: np.log(np.maximum(1 - np.sqrt(squared_distance) / 0.03, 0)),
    "top hat": lambda squared_distance: np.where(squared_distance <= 1 / 256, 0.0, -np.inf),
    "matern": matern,
    "ring": lambda squared_distance: -(((np.sqrt(squared_distance) - 0.05) / 0.003) ** 2),
    "second peak": lambda squared_distance: np.where(abs(squared_distance - 0.02) < 1e-4, 9, -1e6 * squared_distance),
    "pole": lambda squared_distance: np.log(squared_distance) - 1e5 * squared_distance,
    "nan nearby": lambda squared_distance: np.sqrt(squared_distance - 1e-6) - 1e5 * squared_distance,
    "by head": lambda squared_distance, head: -squared_distance * 1e6 / (1 + 9 * head),
}


def cloud(kind, rng, points, dim, dtype="float32"):
    x = rng.random((points, dim))
    if kind == "clusters":
        x = x[rng.integers(7, size=points)] + 1e-3 * rng.standard_normal(x.shape)
    elif kind == "outliers":
        x[rng.integers(points, size=9)] *= 10.0 ** rng.integers(1, 9, (9, 1))
    elif kind == "duplicates":
        x = x[rng.integers(points // 20, size=points)]
    elif kind == "grid":
        x = np.round(x * 16) / 16
    elif kind == "offset":  # only some hundred numbers differ
        x += 2**-9 / np.finfo(dtype).eps
    elif kind == "line":
        x = x[:, :1] * np.arange(dim)[::-1].clip(dim == 1)
    elif kind == "scales":  # squares underflow
        x *= 10.0 ** rng.integers(-25, 1, (points, 1))
    elif kind == "skewed":
        x = rng.lognormal(size=x.shape) / 20
    return x.astype(dtype)


def log_weights(rng, shape):
    """Return logarithms of weights that are alike or span many orders of magnitude. Some weights may be 0."""
    weights = rng.standard_normal(shape) * rng.choice([0.3, 30, 300])
    weights[rng.random(shape) < rng.choice([0, 0.1, 0.9])] = -np.inf
    return weights


def without_trees(patch):
    """Let ``top_k`` compute panels of near keys, as it does for formulas and in more dimensions."""
    patch.setattr(tree_pass, "MAX_DIM", 0)


@pytest.fixture
def verdicts(monkeypatch):
    """Calls of any size skip. The list gets the method of each first pass, and the share of the pairs that it left."""
    without_trees(monkeypatch)
    monkeypatch.setattr(first_pass, "MIN_TOKEN_PAIRS", dict.fromkeys(first_pass.MIN_TOKEN_PAIRS, 0))
    monkeypatch.setattr(first_pass, "MIN_SAVED_FLOPS", 0)
    monkeypatch.setattr(forecast, "MIN_FAR_SHARE", 0)
    monkeypatch.setattr(near_keys, "COSTLY_KEYS", 50)
    monkeypatch.setattr(point_search, "RUN_FLOPS", 0)
    monkeypatch.setattr(token_segments, "MIN_SEARCHED_LABEL_PAIRS", 2500)
    monkeypatch.setattr(token_segments, "MIN_SEARCHED_PAIRS", 2500)
    monkeypatch.setattr(first_pass, "MAX_LIVE_SHARE", 1)
    monkeypatch.setattr(window_pass, "MAX_LIVE_SHARE", 1)
    seen, run = [], first_pass.FirstPass.run

    def recorded(self):
        verdict = run(self)
        seen.append((verdict.method, self._count(verdict.live) / self.pairs))
        return verdict

    monkeypatch.setattr(first_pass.FirstPass, "run", recorded)
    return seen


def spill(patch, spare_bytes, strip_rows):
    """Let a small call work as a large one does in a small budget."""
    table_of = Account.table

    def table(self, settings):
        table = table_of(self, settings)
        return replace(table, tree=table.tree._replace(in_file=True), max_runs=100) if table.may_spill else table

    patch.setattr(
        Account, "spill", property(lambda self: Spill.POINTS if self.may_spill else Spill.VALUES), raising=False
    )
    patch.setattr(Account, "_spare_bytes", spare_bytes, raising=False)
    patch.setattr(Account, "table", table)
    patch.setattr(accounting, "strip_rows", lambda *_: strip_rows)


def skipped(verdicts, method, passes=1, share=0.6):
    """Whether the last call has skipped much in all its passes."""
    last, verdicts[:] = list(verdicts), []
    return len(last) == passes and all(name == method and live < share for name, live in last)


def _wendland(u):
    return np.maximum(1 - u, 0) ** 4 * (1 + 4 * u)


# Functions of the squared distance and of a radius, for NumPy's arrays and for symbols.
RADIUS_FORMULAS = {
    "gaussian": lambda s, h: -50 * s / h**2 - 2 * np.log(h),
    "wendland": lambda s, h: np.log(_wendland(np.sqrt(s) / h) / h**2),
    "guarded": lambda s, h: np.where(s < h * h, -s / (h * h), -np.inf),
    "ring": lambda s, h: -(((np.sqrt(s) - h) * 30 / h) ** 2),
    "pole": lambda s, h: np.where(s > 0, -0.5 * np.log(s) - 60 * np.sqrt(s) / h, -np.inf),
    "peaked": lambda s, h: -50 * s / h**2 - 30 * np.log(h),
    "offset": lambda s, h: -2e4 * s + 9 * np.log(h),
}


def radius_score(formula, of_queries=None, of_keys=None):
    """Return the score with a radius for each query, for each key, or with the geometric mean of both."""
    a, b = (None if radii is None else cqsa.table(radii) for radii in (of_queries, of_keys))
    if b is None:
        return lambda squared_distance, query: formula(squared_distance, a[query])
    if a is None:
        return lambda squared_distance, key: formula(squared_distance, b[key])
    return lambda squared_distance, query, key: formula(squared_distance, np.sqrt(a[query] * b[key]))


@np.errstate(all="ignore")
def dense_scores(score, q, k):
    """Return all scores of a ``radius_score`` in float64, by NumPy alone."""
    variables = {
        "squared_distance": np.square(q[:, None].astype("f8") - k).sum(axis=2),
        "query": np.arange(len(q))[:, None],
        "key": np.arange(len(k)),
    }
    return score(*(variables[name] for name in inspect.signature(score).parameters))
