"""``cqsa log-sum-exp``. ``cqsa attend`` has more options, which are in ``cli``."""

from .. import Command

COMMANDS = (
    Command(
        "log-sum-exp", "log_sum_exp", ("q", "k"), "/lse", "compute the log-sum-exp of the scores of each query",
        "qkv.h5 --gaussian 0.1 -o density.h5", lacks=("dtype",),
    ),
)  # fmt: skip
