"""``cqsa top-k``."""

from .. import Command

COMMANDS = (
    Command(
        "top-k", "top_k", ("q", "k"), "/scores and /indices", "find the best keys of each query",
        "qkv.h5 --count 10 --gaussian 1 -o neighbours.h5",
        {"--count": {"type": "whole", "required": True, "metavar": "N", "help": "keys for each query (required)"}},
        lacks=("dtype",),
    ),
)  # fmt: skip
