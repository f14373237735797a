"""The cases of ``cqsa doctor --check``."""

from ...calls.arguments import FLOATS
from .. import Case
from .api import attention_backward, column_sums

CASES = (
    Case("gradients", FLOATS, 64, lambda q, k, v: attention_backward.request(q, k, v, v[:, ::-1].copy(), causal=True)),
    Case("column sums", ("float16", "float32"), 64, lambda q, k, v: column_sums.request(q, k, causal=True)),
)
