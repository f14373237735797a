"""Options that several commands share: the input and output files, masks, scores and biases."""

from __future__ import annotations

from ..system.wording import joined_words
from . import values
from .groups import Option, OptionGroup, SingleValue, flag, option, positional

_CONTENTS = {"q": "the queries", "k": "the keys", "v": "the values"}


def flag_of(name: str) -> str:
    """Return the option for the argument ``name``."""
    return f"--{name.replace('_', '-')}"


def input_file(arrays: tuple[str, ...]) -> Option:
    """Return the positional argument for the file that contains ``arrays``."""
    names = ", ".join(f"/{name}" for name in arrays)
    text = f"input file with the arrays {names}; not needed if each array is given by its option"
    return positional("input", "QKV.h5", text, nargs="?")


def input_array(name: str) -> Option:
    """Return the option that names the input ``name`` by itself."""
    text = f"read {_CONTENTS.get(name, name)} from this array"
    return option(OptionGroup.FILES, flag_of(name), values.PLACE, text, f"/{name} of the input file")


def output_file(**settings: object) -> Option:
    """Return the option -o. ``settings`` give it a default, or make it required."""
    return option(
        OptionGroup.FILES, "-o --out", values.OUT, "output file; its extension selects the format", "", **settings
    )


OVERWRITE = flag(OptionGroup.FILES, "--overwrite", "replace the output file if it exists")
AS_MATCHED = flag(
    OptionGroup.ADVANCED, "--as-matched",
    "join the files of each pattern in the order of their names, even if names or labels speak against that, as in"
    " an ensemble; leave out files that lack the array; pair columns of q and k that have other names by position",
)  # fmt: skip


def layout(default_text: str, **settings: object) -> Option:
    """Return the option --layout."""
    layouts = joined_words(values.LAYOUT.words, "or")
    letters = "b is the batch, h the heads, n the tokens and d the elements of a token"
    text = f"order of the axes: {layouts}, where {letters}"
    return option(OptionGroup.FILES, "--layout", values.LAYOUT, text, default_text, **settings)


def dtype(default_text: str, kind: values.Kind = values.DTYPE, **settings: object) -> Option:
    """Return the option --dtype."""
    text = f"dtype of the output: {joined_words(values.DTYPE.words, 'or')}"
    return option(OptionGroup.FILES, "--dtype", kind, text, default_text, **settings)


LAYOUT = layout('the attribute "layout" of the array, or else bhnd, hnd or nd by its number of axes')
DTYPE = dtype("the dtype of the inputs")

# ---- shapes

SHAPE_NAMES = ("tokens", "heads", "head_dim", "batch", "key_tokens", "key_heads", "value_dim")


def shapes(tokens_default: str = "") -> tuple[Option, ...]:
    """Return the options for ``SHAPE_NAMES``. Without the text ``tokens_default``, --tokens is required."""
    group = OptionGroup.SHAPES
    return (
        option(
            group, "--tokens", values.WHOLE, "number of queries, such as 5000, 100k or 1e9", tokens_default,
            required=not tokens_default,
        ),
        option(group, "--heads", values.WHOLE, "number of query heads", "1"),
        option(group, "--head-dim", values.WHOLE, "number of elements in each query and key", "64"),
        option(group, "--batch", values.WHOLE, "batch size", "1"),
        option(group, "--key-tokens", values.WHOLE, "number of keys and of values", "the same as --tokens"),
        option(
            group, "--key-heads", values.WHOLE, "number of key and value heads, which must divide --heads",
            "the same as --heads",
        ),
        option(group, "--value-dim", values.WHOLE, "number of elements in each value", "the same as --head-dim"),
    )  # fmt: skip


# ---- masks

CAUSAL = flag(OptionGroup.MASKS, "--causal", "query i sees only the keys j <= i")
WINDOW = option(
    OptionGroup.MASKS, "--window", values.WINDOW,
    'query i sees only the keys from i - LEFT to i + RIGHT, such as 127,0; either number may be "all"', "no window",
    action=SingleValue,
)  # fmt: skip
OFFSET = option(
    OptionGroup.MASKS, "--offset", values.WHOLE,
    "place query i at position i + N for --causal, --window, --alibi and --relative-bias; without any of these,"
    " --offset implies --causal", "0",
)  # fmt: skip
LENGTHS = option(
    OptionGroup.MASKS, "--lengths", values.NUMBERS,
    "hide padding: queries see only the first N keys; give one number, one per batch entry such as 512,300, or an"
    " array as FILE.h5:/PATH; the rows of padded queries are still computed", "no padding", dest="keys",
    action=SingleValue,
)  # fmt: skip
SEGMENTS = option(
    OptionGroup.MASKS, "--segments", values.PLACE,
    "array with an integer id for each token, such as its document; a query sees only the keys with the same id",
    "no segments", dest="query_ids", action=SingleValue,
)  # fmt: skip
KEY_SEGMENTS = option(
    OptionGroup.MASKS, "--key-segments", values.PLACE, "array with separate ids for the keys", "the ids of --segments",
    dest="key_ids", action=SingleValue,
)  # fmt: skip
MASK = option(
    OptionGroup.MASKS, "--mask", values.PLACE,
    "boolean or 0/1 array that broadcasts to (batch, heads, queries, keys); true means that the query sees the key;"
    " may be repeated", "none", action="append",
)  # fmt: skip
MASKS = (CAUSAL, WINDOW, OFFSET, LENGTHS, SEGMENTS, KEY_SEGMENTS, MASK)

# ---- grids

GRIDS = (
    option(
        OptionGroup.GRIDS, "--patch", values.SIZES,
        "compare the cells of a grid by the patches of N cells around them, along all axes or each such as 1,5,5; the"
        " values are the cells themselves, and --mask and --bias have an element for each cell",
        "1 with --grid-window, and else no grid", dest="size",
    ),
    option(
        OptionGroup.GRIDS, "--grid-window", values.RADII,
        "a cell sees only the cells within R of it, along all axes or each such as 1,3,3; R may be BEFORE:AFTER",
        "no window", dest="radius", action=SingleValue,
    ),
    option(
        OptionGroup.GRIDS, "--grid-axes", values.AXES, "axes of the grid, by number or name; the others are channels",
        "all", dest="axes",
    ),
    option(
        OptionGroup.GRIDS, "--wrap", values.AXIS,
        "patches and the window continue at the other end of this axis, as for longitudes; may be repeated",
        "patches are reflected, and the window is clipped", dest="edges", action="append",
    ),
    option(
        OptionGroup.GRIDS, "--fill", values.NUMBER,
        "missing cells, such as land, count as X in patches; no cell sees them, and they are missing in the result",
        "they are NaN, which spreads to the cells around them",
    ),
)  # fmt: skip

# ---- scores and biases

_BANDWIDTHS = values.FLOATS._replace(metavar="H,...")
SCORES = (
    option(
        OptionGroup.SCORES, "--scale", values.NUMBER,
        "multiply the dot products of queries and keys by X, such as 0.125", "1/sqrt(d) for queries of d elements",
    ),
    option(
        OptionGroup.SCORES, "--gaussian", _BANDWIDTHS,
        "score by distance, so that a key has the weight exp(-(distance / H)^2 / 2); give one bandwidth H, or one per"
        " coordinate such as 0.5,2", "score by dot product",
    ),
    option(
        OptionGroup.SCORES, "--laplacian", _BANDWIDTHS, "like --gaussian, with the weight exp(-distance / H)",
        "score by dot product",
    ),
    option(
        OptionGroup.SCORES, "--softcap", values.NUMBER,
        "keep scores between -X and X: a score s becomes X * tanh(s / X)", "no limit",
    ),
    option(
        OptionGroup.SCORES, "--bias", values.PLACE,
        "add this array to the scores; it must broadcast to (batch, heads, queries, keys)", "none",
        action=SingleValue,
    ),
    option(
        OptionGroup.SCORES, "--alibi", values.FLOATS,
        "subtract X * |i - j| from the score of query i and key j (ALiBi); give one slope X, one per head such as"
        " 0.5,0.25, or an array as FILE.h5:/PATH", "none", dest="slopes", action=SingleValue,
    ),
    option(
        OptionGroup.SCORES, "--relative-bias", values.PLACE,
        "add a bias that depends on j - i to the score of query i and key j; the array lists it for j - i from -r to r,"
        " and has the shape (2r + 1,) or (heads, 2r + 1)", "none", dest="table", action=SingleValue,
    ),
    flag(
        OptionGroup.ADVANCED, "--no-skip",
        "compute every query-key pair, even where --gaussian, --laplacian or --alibi makes its weight negligible",
        dest="skip", action="store_false",
    ),
)  # fmt: skip

# The options that an operation omits, for each word in ``Command.lacks``.
LACKING = {
    "masks": (CAUSAL, SEGMENTS, KEY_SEGMENTS),
    "scores": (WINDOW, OFFSET, LENGTHS, MASK, *SCORES),
    "dtype": (DTYPE,),
    "grids": GRIDS,
}
