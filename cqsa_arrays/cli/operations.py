"""The commands of the operations besides attention. Each runs a public function as a durable job."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from . import values
from .input_options import listed
from .suggesting import Parser

FEATURE_MAPS = ("elu", "relu", "identity")


@dataclass(frozen=True, slots=True)
class OperationCommand:
    """A command that calls ``function`` with the data sets ``arrays``. Options set the arguments of their ``dest``."""

    function: str
    arrays: tuple[str, ...]
    outputs: str
    summary: str
    example: str
    add_options: Callable[[Parser], None] = lambda parser: None
    has_scores: bool = True
    has_dtype: bool = True


def _backward(parser: Parser) -> None:
    text = "output of cqsa attend with the same inputs and options (default: compute it first)"
    parser.add_argument("--forward", metavar="FILE.h5", help=text)


def _top_k(parser: Parser) -> None:
    parser.add_argument("--count", type=values.whole, required=True, metavar="N", help="keys for each query (required)")


def _linear_attention(parser: Parser) -> None:
    add, text = parser.add_argument, f"applied to queries and keys: {listed(FEATURE_MAPS)} (default: elu, plus 1)"
    add("--feature-map", words=FEATURE_MAPS, default="elu", metavar="NAME", help=text)
    text = "with --causal, weight key j by X^(i - j): a number, or one for each head (default: 1)"
    add("--decay", type=values.floats, metavar="X,...", help=text)
    add("--no-normalize", dest="normalize", action="store_false", help="do not divide a row by its sum of weights")


OPERATIONS = {
    "backward": OperationCommand(
        "attention_backward", ("q", "k", "v", "grad_output"), "/dq, /dk and /dv", "compute the gradients of attention",
        "cqsa backward qkv.h5 --grad-output grad.h5:/out --causal -o gradients.h5", _backward,
    ),
    "column-sums": OperationCommand(
        "column_sums", ("q", "k"), "/sums", "compute the attention that each key receives",
        "cqsa column-sums qkv.h5 --causal -o sums.h5", has_dtype=False,
    ),
    "top-k": OperationCommand(
        "top_k", ("q", "k"), "/scores and /indices", "find the best keys of each query",
        "cqsa top-k qkv.h5 --count 10 --gaussian 1 -o neighbours.h5", _top_k, has_dtype=False,
    ),
    "log-sum-exp": OperationCommand(
        "log_sum_exp", ("q", "k"), "/lse", "compute the log-sum-exp of the scores of each query",
        "cqsa log-sum-exp qkv.h5 --gaussian 0.1 -o density.h5", has_dtype=False,
    ),
    "linear-attention": OperationCommand(
        "linear_attention", ("q", "k", "v"), "/out", "compute linear attention",
        "cqsa linear-attention qkv.h5 --causal --decay 0.99 -o out.h5", _linear_attention, has_scores=False,
    ),
}  # fmt: skip
