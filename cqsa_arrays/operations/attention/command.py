"""``cqsa log-sum-exp``. ``cqsa attend`` has more options, which are in ``cli``."""

from .. import Command

COMMANDS = (
    Command(
        name="log-sum-exp",
        function="log_sum_exp",
        arrays=("q", "k"),
        outputs="the result as /lse",
        summary="compute the log-sum-exp of the scores of each query",
        description="For each query, compute log(sum(exp(score))) over the keys that it sees. With --gaussian, this is"
        " the logarithm of a kernel density estimate, up to an additive constant.",
        example="qkv.h5 --gaussian 0.1 -o density.h5",
        lacks=("dtype",),
    ),
)
