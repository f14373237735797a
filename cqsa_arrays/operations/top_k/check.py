"""The cases of ``cqsa doctor --check``."""

from .. import Case
from .api import top_k

CASES = (Case("top-k", ("float16", "float32"), 64, lambda q, k, v: top_k.request(q, k, 10, causal=True)),)
