"""Numbers of axes that are not the usual ones."""

from __future__ import annotations

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError

Q, K, V = np.random.default_rng(0).standard_normal((3, 2, 3, 4, 50, 8)).astype("f4")


def merged(array: np.ndarray) -> np.ndarray:
    return array.reshape(6, *array.shape[-3:])


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"causal": True},
        {"bias": np.linspace(0, 1, 50).astype("f4")},
        {"mask": np.tri(50, dtype=bool)},
        {"mask": np.random.default_rng(1).random((2, 3, 1, 50, 50)) < 0.5},
    ],
)
def test_several_batch_axes(arguments):
    mask = arguments.get("mask")
    flat = arguments | ({"mask": merged(mask)} if mask is not None and mask.ndim == 5 else {})
    expected = cqsa.attention(merged(Q), merged(K), merged(V), **flat).reshape(Q.shape)
    assert np.array_equal(cqsa.attention(Q, K, V, **arguments), expected)
    assert cqsa.attention(Q, K, V, out=(out := np.empty_like(Q)), **arguments) is out
    assert np.array_equal(out, expected)
    statistics = cqsa.statistics(Q, K, V, **arguments)
    assert statistics.m.shape == Q.shape[:-1]
    assert np.allclose(statistics.output(), expected, atol=1e-6)
    assert cqsa.plan(Q, K, V, **arguments).problem.batch == 6


def test_several_batch_axes_that_do_not_fit():
    with pytest.raises(ArgumentError, match=r"k: it has the batch axes \(3, 2\), but q has the batch axes \(2, 3\)"):
        cqsa.attention(Q, K.swapaxes(0, 1), V)
    swapped = [array.swapaxes(0, 1) for array in (Q, K, V)]
    with pytest.raises(
        ArgumentError,
        match="k: its batch axes are not next to each other in memory, so they cannot be merged without a copy",
    ):
        cqsa.attention(*swapped)


def test_one_number_per_token(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    q, k, v = Q[0, 0, 0], K[0, 0, 0], V[0, 0, 0, :, 0].copy()
    expected = cqsa.attention(q, k, v[:, None])
    assert expected.shape == (50, 1)
    assert np.array_equal(cqsa.attention(q, k, v), expected)
    with h5py.File("in.h5", "w") as file:
        file["q"], file["k"], file["v"] = q, k, v
    opened = cqsa.open("in.h5")
    out = cqsa.attention(opened.q, opened.k, opened.v, out="out.h5", options=cqsa.Options(durable=True))
    assert np.array_equal(out[...], expected)
    assert cqsa.verify("out.h5").passed


def test_conventions_of_hidden_keys():
    """As `docs/guide/conventions.md` has them."""
    q, k, v = (array[0, 0, 0] for array in (Q, K, V))
    spoilt, seen = v.copy(), np.ones((50, 50), bool)
    spoilt[7], seen[:, 7], seen[3] = np.nan, False, False
    assert (cqsa.attention(q, k, v, mask=seen)[3] == 0).all()
    assert np.isfinite(cqsa.attention(q, k, spoilt, mask=seen)).all()
    assert np.isfinite(cqsa.attention(q, k, spoilt, mask=cqsa.lengths(7))).all()
    own = cqsa.statistics(q, k, v, mask=seen)
    assert np.flatnonzero(np.isneginf(own.lse())).tolist() == [3]


@pytest.mark.parametrize("shape", [(5, 4), (3, 2, 5, 4), (2, 1, 1, 5, 4), (2, 3, 2, 5, 4)])
def test_later_arrays_of_a_layer_are_broadcast_to_several_batch_axes(shape):
    rng = np.random.default_rng(0)
    x, residual = rng.standard_normal((2, 3, 2, 5, 4)), rng.standard_normal(shape)
    np.testing.assert_array_equal(cqsa.linear(x, np.eye(4), residual=residual), x + residual)
    np.testing.assert_array_equal(cqsa.map_rows(np.add, x, residual), x + residual)
    joined = x.swapaxes(2, 3).reshape(2, 3, 5, 8)
    np.testing.assert_array_equal(cqsa.linear(x, np.eye(8), join_heads=True, residual=joined), 2 * joined)
