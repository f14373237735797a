"""Refuse inputs whose stored numbers may mean something else than a call would make of them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ...planner import MASKS
from ...storage import describe_argument, unconverted
from ...storage.arguments.meanings import refuse_missing_entries
from ...storage.sources.flags import refuse_added_booleans, refuse_lost_sign
from ..request import Pass


def check_stored_values(checked: Pass, shown_names: Mapping[str, str] | None = None) -> None:
    """Raise ArgumentError for an input whose values are in doubt. Errors use any ``shown_names``."""
    named = checked.inputs.named
    for name in named:
        array = checked.request.argument(name).cells
        if array.given is None or array.is_plain:
            continue
        shown = describe_argument(array, shown_names[name]) if shown_names else array
        refuse_missing_entries(shown.given, shown.role)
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
    refuse_missing_entries(vectors, argument)
    dtype = getattr(vectors, "dtype", None)
    if isinstance(dtype, np.dtype):
        refuse_lost_sign(array.unapplied_types(dtype), argument)
