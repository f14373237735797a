"""Inputs with grouped heads, and the checks that the tests of such heads and of biases share."""

import re

import numpy as np
import pytest

import cqsa_arrays as cqsa

# Relative to the exact result; the simulated GPU rounds only the result.
TOLERANCE = {"float16": 6e-4, "bfloat16": 4e-3, "float32": 1e-6, "float64": 2e-14}


def qkv(query_heads: int, key_heads: int, *, batch=1, queries=500, keys=641, dtype="f4") -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    shapes = (query_heads, queries, 8), (key_heads, keys, 8), (key_heads, keys, 5)
    return [rng.standard_normal((batch, *shape)).astype(dtype) for shape in shapes]


def close(found, expected: np.ndarray) -> None:
    report = cqsa.compare(np.asarray(found), expected, tolerance=TOLERANCE[np.asarray(found).dtype.name])
    assert report.passed, report


def least(*operands, **call) -> int:
    with pytest.raises(cqsa.BudgetError) as caught:
        cqsa.plan(*operands, **{**call, "memory": 1})
    return int(re.search(r"Pass memory=(\d+)", str(caught.value))[1])
