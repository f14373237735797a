"""Hostile clouds of points, and a way to make small calls skip."""

import numpy as np
import pytest

from cqsa_arrays.skipping import first_pass, points, window

CLOUDS = "uniform", "clusters", "outliers", "duplicates", "grid", "offset", "line", "scales"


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
    return x.astype(dtype)


@pytest.fixture
def verdicts(monkeypatch):
    """Calls of any size skip. The list gets the method of each first pass, and the share of the pairs that it left."""
    monkeypatch.setattr(first_pass, "MIN_TOKEN_PAIRS", dict.fromkeys(first_pass.MIN_TOKEN_PAIRS, 0))
    monkeypatch.setattr(first_pass, "MIN_SAVED_FLOPS", 0)
    monkeypatch.setattr(points, "MIN_FAR_SHARE", 0)
    monkeypatch.setattr(first_pass, "MAX_LIVE_SHARE", 1)
    monkeypatch.setattr(window, "MAX_LIVE_SHARE", 1)
    seen, run = [], first_pass.FirstPass.run

    def recorded(self):
        if (found := run(self)) is not None:
            seen.append((found.method, self._count(found.live) / self._pairs))
        return found

    monkeypatch.setattr(first_pass.FirstPass, "run", recorded)
    return seen


def skipped(verdicts, method, passes=1, share=0.6):
    """Whether the last call has skipped much in all its passes."""
    last, verdicts[:] = list(verdicts), []
    return len(last) == passes and all(name == method and live < share for name, live in last)
