"""The options that say what is computed from which arrays."""

from __future__ import annotations

from . import values
from .suggesting import Parser

FLOATS = ("float16", "bfloat16", "float32", "float64")
LAYOUTS = ("bhnd", "bnhd", "hnd", "nhd", "nd")
LAYOUT_DEFAULT = "the data sets' attribute, or by number of dimensions"


def flag_of(name: str) -> str:
    """Return the option for the argument ``name``."""
    return f"--{name.replace('_', '-')}"


def add_inputs(parser: Parser, arrays: tuple[str, ...], lacks: tuple[str, ...] = ()) -> None:
    """Options for the data sets ``arrays``, and for "masks", "scores" and "dtype" unless the command ``lacks`` them."""
    add, names = parser.add_argument, ", ".join(f"/{name}" for name in arrays)
    parser.set_defaults(arrays=arrays)
    add("input", nargs="?", metavar="QKV.h5", help=f"file with {names} (not needed if options name them all)")
    for name in arrays:
        add(flag_of(name), metavar="FILE.h5:/PATH", help=f"data set for {name} (default: /{name} of QKV.h5)")
    for group, add_some in {"masks": _add_masks, "scores": _add_scores}.items():
        add_some(offered := Parser() if group in lacks else parser)
        if group in lacks:
            parser.set_defaults(**vars(offered.parse_args([])))
    add(
        "--layout", words=LAYOUTS, metavar="LAYOUT",
        help=f"order of the axes: {listed(LAYOUTS)} (default: {LAYOUT_DEFAULT})",
    )  # fmt: skip
    if "dtype" not in lacks:
        add(
            "--dtype", words=FLOATS, type=values.dtype, metavar="TYPE",
            help=f"element type of the output: {listed(FLOATS)} (default: that of the inputs)",
        )  # fmt: skip


def _add_masks(parser: Parser) -> None:
    add = parser.add_argument
    add("--causal", action="store_true", help="query i sees only the keys j <= i")
    add(
        "--segments", dest="query_ids", metavar="FILE.h5:/PATH",
        help="segment ids of the tokens: a query sees only the keys of its segment (default: all keys)",
    )  # fmt: skip
    add(
        "--key-segments", dest="key_ids", metavar="FILE.h5:/PATH",
        help="segment ids of the keys (default: those of the queries)",
    )  # fmt: skip


def _add_scores(parser: Parser) -> None:
    """Options for the other masks, for scores and for biases."""
    add = parser.add_argument
    add(
        "--offset", type=values.whole, metavar="N",
        help="shift the queries by N tokens, for --causal, --window, --alibi and --relative-bias; without these, "
        "query i sees only the keys j <= i + N (default: 0)",
    )  # fmt: skip
    add(
        "--window", type=values.window, metavar="LEFT,RIGHT",
        help="query i sees only LEFT keys before it and RIGHT after it (default: all keys)",
    )  # fmt: skip
    add(
        "--lengths", dest="keys", type=values.numbers, metavar="N,...",
        help="number of keys before the padding, one or one per batch entry, or FILE.h5:/PATH (default: all keys)",
    )  # fmt: skip
    add(
        "--mask", metavar="FILE.h5:/PATH",
        help="booleans or 0/1 (batch, heads, queries, keys), true where a key is seen (default: all keys)",
    )  # fmt: skip
    add("--scale", type=values.number, metavar="X", help="factor of the scores q.k (default: 1/sqrt(head dim))")
    add(
        "--softcap", type=values.number, metavar="X",
        help="limit scores to X: a score s becomes X tanh(s / X) (default: no limit)",
    )  # fmt: skip
    for kind, falls in (("gaussian", "exp(-(distance / H)^2 / 2)"), ("laplacian", "exp(-distance / H)")):
        add(
            f"--{kind}", type=values.floats, metavar="H,...",
            help=f"weight points by {falls} instead of products: one bandwidth, or one for each coordinate "
            "(default: products)",
        )  # fmt: skip
    add(
        "--alibi", dest="slopes", type=values.floats, metavar="X,...",
        help="subtract X times the distance of query and key from their score: a number, one for each head, or "
        "FILE.h5:/PATH (default: 0)",
    )  # fmt: skip
    add(
        "--relative-bias", dest="table", metavar="FILE.h5:/PATH",
        help="add a bias by the position of the key relative to the query: 2 r + 1 numbers, from -r to r, or as many "
        "for each head (default: none)",
    )  # fmt: skip
    add(
        "--bias", metavar="FILE.h5:/PATH",
        help="add an array (batch, heads, queries, keys) to the scores, in which axes of length 1 count for all "
        "(default: none)",
    )  # fmt: skip
    add(
        "--no-skip", dest="skip", action="store_false",
        help="compute every pair, also those that a distance or ALiBi proves negligible",
    )  # fmt: skip


def listed(names: tuple[str, ...]) -> str:
    """Return ``names`` as a list in a sentence."""
    return f"{', '.join(names[:-1])} or {names[-1]}"
