"""Refuse inputs whose stored numbers may mean something else than a call would make of them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ...planner import MASKS
from ...storage import Argument, describe_argument, unconverted
from ...storage.arguments.meanings import refuse_missing_entries
from ...storage.sources.flags import refuse_added_booleans, refuse_lost_sign
from ...system.errors import ArgumentError
from ..request import Pass


def check_stored_values(checked: Pass, shown_names: Mapping[str, str] | None = None) -> None:
    """Raise ArgumentError for an input whose values are in doubt. Errors use any ``shown_names``."""
    named = checked.inputs.named
    for name in named:
        array = checked.request.argument(name).cells
        if array.given is None or array.is_plain:
            continue
        shown = describe_argument(array, shown_names[name]) if shown_names else array
        _refuse_doubtful_elements(shown)
        if name in MASKS:
            continue
        source = checked.inputs[name]
        dtype = source.innermost.dtype
        if array.is_name and dtype.kind in "iu":
            array = array.opened(unconverted(source).layout, checked.request.options)
        types = array.unapplied_types(dtype)
        refuse_lost_sign(types, shown.role)
        if name == "bias" and "q" in named:  # the bias of a layer is always added
            refuse_added_booleans(types)


def check_vector_values(vectors: Any, argument: str) -> None:
    """Like ``check_stored_values``, for the open ``vectors`` by which a kernel matrix is multiplied."""
    array = describe_argument(vectors, argument)
    if array.is_plain:
        return
    _refuse_doubtful_elements(array)
    dtype = getattr(vectors, "dtype", None)
    if isinstance(dtype, np.dtype):
        refuse_lost_sign(array.unapplied_types(dtype), argument)


def _refuse_doubtful_elements(array: Argument) -> None:
    _refuse_hidden_zeros(array)
    refuse_missing_entries(array.given, array.role)


def _refuse_hidden_zeros(array: Argument) -> None:
    """Raise ArgumentError for computed floats that have zeros, and a fill value of 0.

    The ratio of two bands inherits that attribute, although its zeros are data.
    """
    attributes = array.doubtful_zero_fills()
    if not attributes:
        return
    found = f"a {' and a '.join(attributes)} of 0"
    sentence = f"it has {found}, which arithmetic may have kept, so its zeros may be data or missing values"
    deletions = "; ".join(f"del array.attrs[{attribute!r}]" for attribute in attributes)
    remedy = f"If they are data, pass array.values, or {deletions}. If they are missing, pass array.where(array != 0)."
    raise ArgumentError(array.role, found, "zeros with one meaning", remedy, sentence=sentence)
