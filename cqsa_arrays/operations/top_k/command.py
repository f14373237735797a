"""``cqsa top-k``."""

from .. import Command

_COUNT = "number of keys to find for each query (required)"
_EXCLUDE_SELF = "hide key i from query i, so that a point is not its own nearest neighbour"
COMMANDS = (
    Command(
        name="top-k",
        function="top_k",
        arrays=("q", "k"),
        outputs="the scores as /scores, highest first, and the positions of their keys as /indices",
        summary="find the highest-scoring keys of each query",
        description="For each query, find the N keys with the highest scores. With --laplacian 1, these are its nearest"
        " neighbours, and each score is minus the Euclidean distance.",
        example="qkv.h5 --count 10 --laplacian 1 -o neighbours.h5",
        options={
            "--count": {"type": "whole", "required": True, "metavar": "N", "help": _COUNT},
            "--exclude-self": {"action": "store_true", "help": _EXCLUDE_SELF},
        },
        lacks=("dtype",),
    ),
)
