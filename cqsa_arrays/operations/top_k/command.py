"""``cqsa top-k``."""

from .. import Command

COMMANDS = (
    Command(
        "top-k", "top_k", ("q", "k"), "/scores and /indices", "find the best keys of each query",
        "qkv.h5 --count 10 --gaussian 1 -o neighbours.h5",
        {
            "--count": {"type": "whole", "required": True, "metavar": "N", "help": "keys for each query (required)"},
            "--exclude-self": {"action": "store_true", "help": "query i does not see key i, which is the point itself"},
        },
        lacks=("dtype",),
    ),
)  # fmt: skip
