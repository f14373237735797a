"""The cases of ``cqsa doctor --check``."""

from .. import Case
from .api import feed_forward

CASES = (
    Case(
        "feed-forward", ("float16", "float32"), 64,
        lambda x, up, down: feed_forward.request(x[0], up[0, 0, :256], down[0, 0, :256].T.copy()),
    ),
)  # fmt: skip
