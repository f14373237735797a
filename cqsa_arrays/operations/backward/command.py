"""``cqsa backward`` and ``cqsa column-sums``."""

from .. import Command

_FORWARD = "output of cqsa attend with the same inputs and options (default: compute it first)"
COMMANDS = (
    Command(
        "backward", "attention_backward", ("q", "k", "v", "grad_output"), "/dq, /dk and /dv",
        "compute the gradients of attention", "qkv.h5 --grad-output grad.h5:/out --causal -o gradients.h5",
        {"--forward": {"metavar": "FILE.h5", "help": _FORWARD}},
    ),
    Command(
        "column-sums", "column_sums", ("q", "k"), "/sums", "compute the attention that each key receives",
        "qkv.h5 --causal -o sums.h5", lacks=("dtype",),
    ),
)  # fmt: skip
