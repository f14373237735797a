"""``cqsa linear-attention``."""

from .. import Command

FEATURE_MAPS = ("elu", "relu", "identity")
_FEATURE_MAP = "the function phi, applied to each element: elu (meaning elu(x) + 1), relu or identity (default: elu)"
_DECAY = (
    "multiply the weight of key j for query i by X^(i - j); give one X in (0, 1], such as 0.99, or one per head;"
    " requires --causal (default: no decay)"
)
_NORMALIZE = "do not divide each row by the sum of its weights"
COMMANDS = (
    Command(
        name="linear-attention",
        function="linear_attention",
        arrays=("q", "k", "v"),
        outputs="the result as /out",
        summary="compute linear attention",
        description="Compute attention with the weights dot(phi(q[i]), phi(k[j])) instead of a softmax. The time grows"
        " linearly with the number of tokens.",
        example="qkv.h5 --causal --decay 0.99 -o linear.h5",
        options={
            "--feature-map": {"words": FEATURE_MAPS, "default": "elu", "metavar": "NAME", "help": _FEATURE_MAP},
            "--decay": {"type": "floats", "metavar": "X,...", "help": _DECAY},
            "--no-normalize": {"dest": "normalize", "action": "store_false", "help": _NORMALIZE},
        },
        lacks=("scores", "grids"),
    ),
)
