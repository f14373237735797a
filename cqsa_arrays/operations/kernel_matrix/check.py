"""The cases of ``cqsa doctor --check``."""

from typing import Any

from ...calls.request import Request
from ...scoring.scores.score import Distance
from .. import Case


def _points_and_columns(x: Any, y: Any, v: Any) -> Request:
    return Request(q=x[0, 0], k=y[0, 0], v=v[0, 0], score=Distance("gaussian", (0.5,)))


CASES = (Case("kernel matrix", ("float32", "float64"), 2, _points_and_columns, "matrix"),)
