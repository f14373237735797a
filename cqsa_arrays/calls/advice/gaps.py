"""Advice for missing values that have made NaN of a result. The inputs with gaps decide which remedies can help."""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, auto
from typing import NamedTuple

FILL_ADVICE = (
    "They spoil every patch that contains them. To leave them out, pass patches(..., fill=NUMBER) as q and k, or --fill"
    " NUMBER to the command, with a typical value of the cells"
)
REPLACE_ADVICE = "Replace them with numbers"

_MASK = "To leave them out, hide their keys with a mask"
_UNEVEN_VALUES = "The gaps in v differ from column to column, so one mask would also hide valid values, or all keys"
_COLUMNS_AS_HEADS = (
    "Make the columns heads: pass v with the shape (columns, keys, 1), broadcast q and k to (columns, tokens,"
    " dimensions), and pass a mask of the shape (columns, 1, keys) that is false in the gaps. The result then has the"
    " shape (columns, queries, 1)"
)
_COLUMN_BY_COLUMN = "Pass one column of v at a time, and hide its own gaps with a mask"
_ALSO_KEYS = "Each mask must also hide the keys with gaps in k"
_NO_KEY = "A query that then sees no key gets 0, or NaN with a score of distances"
_NO_VALUES = "All of v is missing, so no mask can help"
_NO_COMPLETE_KEY = (
    "Every key has a gap in k, so a mask would hide them all. Drop the columns of q and k that have the most gaps, or"
    " replace the missing values with numbers"
)
_QUERIES = "A mask of the keys does not help the queries with gaps: drop them, or replace their gaps with numbers"
_BIAS = "Replace the gaps in the bias with -inf to hide their pairs, or with 0 to keep them"


class GapPattern(Enum):
    """How the gaps of an input lie in its tokens."""

    SOME_TOKENS = auto()  # a mask of the keys removes the gaps, and leaves all that can be used
    ALL_TOKENS = auto()  # nothing can be used
    UNEVEN = auto()  # a token of v has both gaps and values that can be used


class KeyGaps(NamedTuple):
    """The gaps of k or v, which has this many ``entries`` in its batch, and this many ``heads``."""

    pattern: GapPattern
    entries: int
    heads: int
    is_patches: bool


def gap_advice(names: Collection[str], keys: KeyGaps | None, values: KeyGaps | None) -> str:
    """Return the remedies for gaps in the inputs ``names`` of a call that takes mask arrays, without the final period.

    ``keys`` and ``values`` describe the gaps of k and v. Each is None if it has none, and ``values`` also if v is k.
    """
    lacks_complete_keys = keys is not None and keys.pattern is GapPattern.ALL_TOKENS
    sentences = []
    has_uneven_values = values is not None and values.pattern is GapPattern.UNEVEN
    if lacks_complete_keys:
        sentences.append(_NO_COMPLETE_KEY)
    elif keys is not None and not has_uneven_values:
        sentences.append(_MASK + _mask_shape(keys))
    if values is not None:
        sentences += _value_advice(values)
    if keys is not None and has_uneven_values and not lacks_complete_keys:
        sentences.append(_ALSO_KEYS)
    if "q" in names and not lacks_complete_keys:  # that advice covers q
        sentences.append(_QUERIES)
    if "bias" in names:
        sentences.append(_BIAS)
    for name in names:
        if name not in ("q", "k", "v", "bias"):
            sentences.append(f"Replace the gaps in {name} with numbers")
    return ". ".join(dict.fromkeys(sentences))  # k and v may need the same mask


def _value_advice(values: KeyGaps) -> list[str]:
    if values.pattern is GapPattern.ALL_TOKENS:
        return [_NO_VALUES]
    if values.pattern is GapPattern.SOME_TOKENS:
        return [_MASK + _mask_shape(values), _NO_KEY]
    if values.entries == values.heads == 1 and not values.is_patches:
        return [_UNEVEN_VALUES, _COLUMNS_AS_HEADS, _NO_KEY]
    return [_UNEVEN_VALUES, _COLUMN_BY_COLUMN + _mask_shape(values), _NO_KEY]


def _mask_shape(gaps: KeyGaps) -> str:
    """Ask for a mask for each head. One mask for all would hide a key wherever any head lacks it."""
    if gaps.entries > 1:
        return " of the shape (batch, heads, 1, keys)"
    if gaps.heads > 1:
        return " of the shape (heads, 1, keys)"
    return ""
