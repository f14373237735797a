"""The annotations of a score or mask function may have names that only a type checker imports."""

import sys
from functools import partial

import numpy as np
import pytest

import cqsa_arrays as cqsa

POINTS = np.random.default_rng(0).random((20, 2))
SOURCE = """
def cauchy(squared_distance: NDArray[np.float64], width: Missing | None = 1.0) -> np.missing:
    return -np.log(width + squared_distance)

class Earlier:
    def __call__(self, query: NDArray, key: typing.Any) -> NDArray:
        return key <= query
"""


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated with the definition")
def test_annotations_are_not_needed():
    names = {"np": np}
    exec(SOURCE, names)
    squares = np.square(POINTS[:, None] - POINTS).sum(axis=-1)
    for width, score in ((1, names["cauchy"]), (2, partial(names["cauchy"], width=2))):
        result = cqsa.log_sum_exp(POINTS, POINTS, score=score, mask=cqsa.visible(names["Earlier"]()))
        np.testing.assert_allclose(result, np.log(np.tril(1 / (width + squares)).sum(axis=1)))
