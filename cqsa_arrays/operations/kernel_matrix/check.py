"""The cases of ``cqsa doctor --check``."""

from typing import Any

import numpy as np

from ...calls.request import Request, describe_arguments
from ...scoring.scores.score import Distance
from .. import Case


def _points_and_columns(x: Any, y: Any, v: Any) -> Request:
    return Request(arguments=describe_arguments(q=x[0, 0], k=y[0, 0], v=v[0, 0]), score=Distance("gaussian", (0.5,)))


def _points_near_a_line(x: Any, y: Any, v: Any) -> Request:
    """Most pairs are negligible. With so many expected products, even a small matrix sorts its points to skip them."""
    stretch = np.array([100, 0.1], x.dtype)
    return _points_and_columns(x * stretch, y * stretch, v).with_state(expected_runs=1 << 30)


CASES = (
    Case("kernel matrix", ("float32", "float64"), 2, _points_and_columns, "matrix"),
    Case("narrow kernel", ("float32",), 2, _points_near_a_line, "matrix", queries=2000, keys=2000),
)
