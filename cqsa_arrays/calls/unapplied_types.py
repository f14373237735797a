"""Refuse inputs whose stored numbers may mean something else than a call would make of them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from ..planner import MASKS
from ..storage import MatchedArray, describe_argument, unconverted
from ..storage.arguments.meanings import refuse_missing_entries
from ..storage.grids.patches import cells_of
from ..storage.kinds.memory import is_plain
from ..storage.sources.flags import refuse_added_booleans, refuse_lost_sign
from ..system.errors import ArgumentError
from .arguments import named_array
from .request import Pass


def check_stored_values(checked: Pass, shown_names: Mapping[str, str] | None = None) -> None:
    """Raise ArgumentError for an input whose values are in doubt. Errors use any ``shown_names``."""
    named = checked.inputs.named
    for name in named:
        array = _cells(checked.request.arrays.get(name))
        if array is None or is_plain(array):
            continue
        shown_name = shown_names[name] if shown_names else name
        argument = "mask" if name in MASKS else shown_name
        _refuse_hidden_zeros(array, argument)
        refuse_missing_entries(array, argument)
        if name in MASKS:
            continue
        source = checked.inputs[name]
        dtype = source.innermost.dtype
        if isinstance(array, (str, os.PathLike)) and dtype.kind in "iu":
            array = named_array(array, name, unconverted(source).layout, checked.request.options)
        types = describe_argument(array, name).unapplied_types(dtype)
        refuse_lost_sign(types, shown_name)
        if name == "bias" and "q" in named:  # the bias of a layer is always added
            refuse_added_booleans(types)


def check_vector_values(vectors: Any, argument: str) -> None:
    """Like ``check_stored_values``, for the open ``vectors`` by which a kernel matrix is multiplied."""
    if is_plain(vectors):
        return
    _refuse_hidden_zeros(vectors, argument)
    refuse_missing_entries(vectors, argument)
    dtype = getattr(vectors, "dtype", None)
    if isinstance(dtype, np.dtype):
        refuse_lost_sign(describe_argument(vectors, argument).unapplied_types(dtype), argument)


def _refuse_hidden_zeros(array: Any, argument: str) -> None:
    """Raise ArgumentError for computed floats that have zeros, and a fill value of 0.

    The ratio of two bands inherits that attribute, although its zeros are data.
    """
    attributes = describe_argument(array, argument).doubtful_zero_fills()
    if not attributes:
        return
    found = f"a {' and a '.join(attributes)} of 0"
    sentence = f"it has {found}, which arithmetic may have kept, so its zeros may be data or missing values"
    deletions = "; ".join(f"del array.attrs[{attribute!r}]" for attribute in attributes)
    remedy = f"If they are data, drop that: {deletions}. If they are missing, pass array.where(array != 0)."
    raise ArgumentError(argument, found, "zeros with one meaning", remedy, sentence=sentence)


def _cells(array: Any) -> Any:
    return cells_of(array.array if isinstance(array, MatchedArray) else array)
