"""``cqsa backward`` and ``cqsa column-sums``."""

from .. import Command

_FORWARD = 'reuse this output of "cqsa attend" with the same inputs and options (default: compute attention first)'
COMMANDS = (
    Command(
        name="backward",
        function="attention_backward",
        arrays=("q", "k", "v", "grad_output"),
        outputs="the gradients as /dq, /dk and /dv",
        summary="compute the gradients of attention",
        description="Compute the gradients of a loss with respect to q, k and v. The input grad_output is the gradient"
        " of that loss with respect to the output of attention, and has the shape of that output.",
        example="qkv.h5 --grad-output grad.npy --causal -o grads.h5",
        options={"--forward": {"metavar": "FILE.h5", "help": _FORWARD}},
        lacks=("grids",),
    ),
    Command(
        name="column-sums",
        function="column_sums",
        arrays=("q", "k"),
        outputs="the result as /sums",
        summary="compute the total attention that each key receives",
        description="For each key, compute the sum of its softmax weights over all queries. These are the column sums"
        " of the attention matrix.",
        example="qkv.h5 --causal -o sums.h5",
        lacks=("dtype", "grids"),
    ),
)
