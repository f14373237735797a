"""The cases of ``cqsa doctor --check``."""

from dataclasses import replace
from typing import Any

from .. import Case
from .api import linear_attention


def _three_chunks(q: Any, k: Any, v: Any) -> Any:
    """With three chunks or more, all passes run."""
    request: Any = linear_attention.request(q, k, v, causal=True, decay=0.99)
    chunk = min(request.reduction.chunk, 1 << (k.shape[2].bit_length() - 2))
    return replace(request, reduction=replace(request.reduction, chunk=chunk))


CASES = (Case("linear attention", ("float16", "float32"), 16, _three_chunks),)
