"""The cases of ``cqsa doctor --check``."""

from typing import Any

import numpy as np

from ...calls.arguments import FLOATS
from ...calls.request import Request
from ...scoring.scores.score import Distance
from .. import Case
from .reduction import SoftmaxAttention


def _request(q: Any, k: Any, v: Any, **scoring: Any) -> Request:
    causal = not scoring and q.shape == k.shape
    return Request(reduction=SoftmaxAttention(), causal=causal, **scoring).with_arrays({"q": q, "k": k, "v": v})


def _distances(q: Any, k: Any, v: Any) -> Request:
    return _request(q, k, v, score=Distance("gaussian", (q.shape[3] ** 0.25,)))


def _padded(q: Any, k: Any, v: Any) -> Request:
    """Pad on the left, so that whole tiles are hidden before the first visible key."""
    return _request(q, k, v, bias=np.where(np.arange(k.shape[2]) < k.shape[2] // 2, -1e9, 0).astype("f4")[None])


CASES = (
    Case("causal", FLOATS, 64, _request),
    Case("long vectors", FLOATS, 192, _request),
    Case("few queries", FLOATS, 64, _request, queries=3, keys=1600),
    Case("distances, 3-D", FLOATS, 3, _distances),
    Case("distances, 40-D", FLOATS, 40, _distances, queries=140, keys=140),
    Case("additive mask", FLOATS, 64, _padded),
    Case("streamed file", ("float16",), 64, _request, "file", queries=400, keys=400),
    Case("resumed job", ("float32",), 64, _request, "resume", queries=400, keys=400),
)
