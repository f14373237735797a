"""Sorted points without any weight get NaN, and hidden queries get 0, in the caller's order."""

import numpy as np
import pytest
from support.cases.empty_row_cases import compact
from support.cases.skipping_cases import skipped, verdicts  # noqa: F401
from test_spilled_points import spill

import cqsa_arrays as cqsa


@pytest.mark.parametrize("spills", [False, True])
@pytest.mark.parametrize(("out", "durable"), [(None, False), ("out.h5", False), ("out.zarr", True)])
def test_a_lake_and_a_background(out, durable, spills, verdicts, tmp_path, monkeypatch, caplog):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    if spills:
        spill(monkeypatch, 1 << 20, 256)
    rng = np.random.default_rng(0)
    q = rng.integers(0, 120, (700, 2, 2)) / 4
    k = rng.integers(0, 120, (900, 2, 2)) / 4
    inside = rng.random((700, 1)) < 0.8
    np.save("inside.npy", inside)
    mask = cqsa.lengths(900, queries=650) & "inside.npy"
    options = cqsa.Options(durable=durable)
    result = cqsa.attention(q, k, k + 1, score=compact, mask=mask, layout="nhd", out=out, options=options)
    assert skipped(verdicts, "sorted", share=1)
    weights = np.maximum(1 - ((q[:, None] - k) ** 2).sum(-1), 0)
    with np.errstate(invalid="ignore"):
        expected = np.einsum("qkh,khd->qhd", weights, k + 1) / weights.sum(1)[..., None]
    expected[~inside[:, 0] | (np.arange(700) >= 650)] = 0
    assert np.isnan(expected).any()
    np.testing.assert_allclose(result[...], expected, equal_nan=True)
    assert "NaN" not in caplog.text
