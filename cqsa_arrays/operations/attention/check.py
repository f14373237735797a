"""The cases of ``cqsa doctor --check``."""

from typing import Any

import numpy as np

from ...calls.arguments import FLOATS
from ...calls.request import Request, describe_arguments
from ...scoring.masking.condition import as_mask
from ...scoring.masking.grid import GridWindow
from ...scoring.masking.intervals import Causal, Window
from ...scoring.masking.patterns import visible_blocks
from ...scoring.scores.score import Distance
from ...system.arithmetic import ceil_div
from .. import Case
from .reduction import SoftmaxAttention

# Along each axis. A mask limits the ranges of keys that a row sees, and near that limit planning takes seconds.
MAX_BLOCKS = 216


def _request(q: Any, k: Any, v: Any, **scoring: Any) -> Request:
    causal = not scoring and q.shape == k.shape
    arguments = describe_arguments(q=q, k=k, v=v, bias=scoring.pop("bias", None))
    return Request(reduction=SoftmaxAttention(), arguments=arguments, causal=causal, **scoring)


def _distances(q: Any, k: Any, v: Any) -> Request:
    return _request(q, k, v, score=Distance("gaussian", (q.shape[3] ** 0.25,)))


def _padded(q: Any, k: Any, v: Any) -> Request:
    """Pad on the left, so that whole tiles are hidden before the first visible key."""
    return _request(q, k, v, bias=np.where(np.arange(k.shape[2]) < k.shape[2] // 2, -1e9, 0).astype("f4")[None])


def _blocks(q: Any, k: Any, v: Any) -> Request:
    """Show every other block, as on a chessboard, up to the diagonal. Blocks have 20 tokens, or more in a long case."""
    size = max(20, ceil_div(k.shape[2], MAX_BLOCKS))
    numbers = np.arange(ceil_div(k.shape[2], size))
    blocks = (numbers[:, None] + numbers) % 2 == 0
    return _request(q, k, v, mask=visible_blocks(np.nonzero(blocks), blocks.shape, (size, size)) & Causal())


def _strided(q: Any, k: Any, v: Any) -> Request:
    return _request(q, k, v, mask=as_mask(lambda query, key: (query - key) % 3 == 0))


def _decoding(q: Any, k: Any, v: Any) -> Request:
    """Align the last query with the last key."""
    return _request(q, k, v, mask=Causal(k.shape[2] - q.shape[2]))


def _grid(q: Any, k: Any, v: Any) -> Request:
    """Show 3 x 5 cells of an image with 18 columns, which wrap around."""
    return _request(q, k, v, mask=GridWindow((k.shape[2] // 18, 18), (1, 2), (1, 2), (False, True)))


def _grid_distances(q: Any, k: Any, v: Any) -> Request:
    """Show 3 x 3 x 3 cells of a volume with planes of 3 x 6, without the centre."""
    window = GridWindow((k.shape[2] // 18, 3, 6), (1, 1, 1), (1, 1, 1), (False, False, True))
    return _request(q, k, v, mask=window & ~Window(0, 0), score=Distance("gaussian", (q.shape[3] ** 0.25,)))


CASES = (
    Case("causal", FLOATS, 64, _request),
    Case("long vectors", FLOATS, 192, _request),
    Case("few queries", FLOATS, 64, _request, queries=3, keys=1600),
    Case("distances, 3-D", FLOATS, 3, _distances),
    Case("distances, 40-D", FLOATS, 40, _distances, queries=140, keys=140),
    Case("additive mask", FLOATS, 64, _padded),
    Case("scattered blocks", ("float16", "float32"), 64, _blocks),
    Case("condition", ("float16",), 64, _strided),
    Case("grid window", ("float32",), 64, _grid),
    Case("grid window, distances", FLOATS, 27, _grid_distances),
    Case("growing keys", ("float16",), 64, _decoding, queries=3, keys=1600, added_keys=1),
    Case("streamed file", ("float16",), 64, _request, "file", queries=400, keys=400),
    Case("resumed job", ("float32",), 64, _request, "resume", queries=400, keys=400),
)
