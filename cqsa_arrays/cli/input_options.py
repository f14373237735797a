"""The options for the input arrays, masks and scores."""

from __future__ import annotations

from .suggesting import Parser
from .values import DTYPE, FLOATS, LAYOUT, NUMBER, NUMBERS, PLACE, WHOLE, WINDOW

LAYOUT_DEFAULT = "the data sets' attribute, or by number of dimensions"


def flag_of(name: str) -> str:
    """Return the option for the argument ``name``."""
    return f"--{name.replace('_', '-')}"


def add_inputs(parser: Parser, arrays: tuple[str, ...] = ("q", "k", "v"), lacks: tuple[str, ...] = ()) -> None:
    """Add options for the data sets ``arrays``, and the groups "masks", "scores" and "dtype" that are not in ``lacks``.

    If the command lacks masks or scores, its parsed arguments still get the defaults of these options.
    """
    add = parser.add_option
    names = ", ".join(f"/{name}" for name in arrays)
    parser.set_defaults(arrays=arrays)
    text = f"file with {names} (not needed if options name them all)"
    parser.add_argument("input", nargs="?", metavar="QKV.h5", help=text)
    for name in arrays:
        add(flag_of(name), PLACE, f"data set for {name}", f"/{name} of QKV.h5")
    for group, add_group in {"masks": _add_masks, "scores": _add_scores}.items():
        if group in lacks:
            hidden = Parser()
            add_group(hidden)
            parser.set_defaults(**vars(hidden.parse_args([])))
        else:
            add_group(parser)
    add("--layout", LAYOUT, f"order of the axes: {listed(LAYOUT.words)}", LAYOUT_DEFAULT)
    if "dtype" not in lacks:
        add("--dtype", DTYPE, f"element type of the output: {listed(DTYPE.words)}", "that of the inputs")


def _add_masks(parser: Parser) -> None:
    parser.add_flag("--causal", "query i sees only the keys j <= i")
    text = "segment ids of the tokens: a query sees only the keys of its segment"
    parser.add_option("--segments", PLACE, text, "all keys", dest="query_ids")
    parser.add_option("--key-segments", PLACE, "segment ids of the keys", "those of the queries", dest="key_ids")


def _add_scores(parser: Parser) -> None:
    """Add the options for masks other than --causal, for scores and for biases.

    The arguments of ``add`` are the flag, the kind of its value, its help, and the default as the help shows it.
    """
    add = parser.add_option
    add(
        "--offset", WHOLE, "shift the queries by N tokens, for --causal, --window, --alibi and --relative-bias; without"
        " these, query i sees only the keys j <= i + N", "0",
    )  # fmt: skip
    add("--window", WINDOW, "query i sees only LEFT keys before it and RIGHT after it", "all keys")
    text = "number of keys before the padding, one or one per batch entry, or FILE.h5:/PATH"
    add("--lengths", NUMBERS, text, "all keys", dest="keys")
    add("--mask", PLACE, "booleans or 0/1 (batch, heads, queries, keys), true where a key is seen", "all keys")
    add("--scale", NUMBER, "factor of the scores q.k", "1/sqrt(head dim)")
    add("--softcap", NUMBER, "limit scores to X: a score s becomes X tanh(s / X)", "no limit")
    for name, weight in (("gaussian", "exp(-(distance / H)^2 / 2)"), ("laplacian", "exp(-distance / H)")):
        text = f"weight points by {weight} instead of products: one bandwidth, or one for each coordinate"
        add(f"--{name}", FLOATS._replace(metavar="H,..."), text, "products")
    add(
        "--alibi", FLOATS, "subtract X times the distance of query and key from their score: a number,"
        " one for each head, or FILE.h5:/PATH", "0", dest="slopes",
    )  # fmt: skip
    add(
        "--relative-bias", PLACE, "add a bias by the position of the key relative to the query: 2 r + 1 numbers, from"
        " -r to r, or as many for each head", "none", dest="table",
    )  # fmt: skip
    text = "add an array (batch, heads, queries, keys) to the scores, in which axes of length 1 count for all"
    add("--bias", PLACE, text, "none")
    text = "compute every pair, also those that a distance or ALiBi proves negligible"
    parser.add_argument("--no-skip", dest="skip", action="store_false", help=text)


def listed(names: tuple[str, ...]) -> str:
    """Return ``names`` as a list in a sentence."""
    return f"{', '.join(names[:-1])} or {names[-1]}"
