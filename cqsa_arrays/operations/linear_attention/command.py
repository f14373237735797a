"""``cqsa linear-attention``."""

from .. import Command

FEATURE_MAPS = ("elu", "relu", "identity")
_FEATURE_MAP = "applied to queries and keys: elu, relu or identity (default: elu, plus 1)"
_DECAY = "with --causal, weight key j by X^(i - j): a number, or one for each head (default: 1)"
_NORMALIZE = "do not divide a row by its sum of weights"
COMMANDS = (
    Command(
        "linear-attention", "linear_attention", ("q", "k", "v"), "/out", "compute linear attention",
        "qkv.h5 --causal --decay 0.99 -o out.h5",
        {
            "--feature-map": {"words": FEATURE_MAPS, "default": "elu", "metavar": "NAME", "help": _FEATURE_MAP},
            "--decay": {"type": "floats", "metavar": "X,...", "help": _DECAY},
            "--no-normalize": {"dest": "normalize", "action": "store_false", "help": _NORMALIZE},
        },
        lacks=("scores",),
    ),
)  # fmt: skip
