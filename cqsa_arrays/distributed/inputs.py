"""Turn the inputs of a call on a cluster into arrays in files, which every worker can open."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import closing, nullcontext
from dataclasses import replace
from typing import Any

import numpy as np

from ..calls.arguments import named_array
from ..calls.input_files import protect_places
from ..calls.masks import with_arrays
from ..calls.open_inputs import with_matched_parameters
from ..calls.parts import takes_call_layout, with_parts_opened
from ..calls.request import Request
from ..calls.untraced_inputs import refusing_untraced_inputs
from ..scoring.masking.condition import Condition
from ..storage import DiskArray, describe_argument
from ..storage.arguments.places import FileRegion, places_behind
from ..storage.base.layout import PAIR_INPUTS, TOKENS_FIRST, Layout, parse_layout
from ..storage.grids.patches import Patches, cells_of
from ..storage.kinds.argument import not_in_a_file
from ..storage.sources.inputs import MASKS
from ..system.errors import ArgumentError
from ..system.wording import type_phrase
from .copies import Copies, check_copyable, is_copied

# Takes an array, the name of its argument and its layout, and returns the array that replaces it.
_Change = Callable[[Any, str, str | Layout | None], Any]


def with_files_opened(request: Request) -> Request:
    """Return ``request`` with a DiskArray for each input that is in a file, and with its labelled parameters matched.

    Arrays of Dask and xarray stay as they are. Raises ArgumentError for inputs that workers cannot reach.
    """

    def open_array(array: Any, argument: str, layout: str | Layout | None) -> Any:
        if is_copied(array):
            check_copyable(array, argument)
            return array
        if argument in PAIR_INPUTS and request.k is not None:
            _refuse_vector_of_queries(array, argument)
        # A place is the name of an array in a file, such as "x.h5:/q".
        place = describe_argument(array, argument).shared_name()
        if place and isinstance(array, np.ndarray):  # a map has no layout, even if its file states one
            layout = layout or parse_layout(None, array.ndim, argument)
        return named_array(place or array, argument, layout, request.options)

    request = _with_changed_inputs(with_parts_opened(request), open_array)
    for spec in request.reduction.all_inputs:
        array = cells_of(request.arrays.get(spec.name))
        if isinstance(array, DiskArray) or is_copied(array):
            continue
        if spec.made_by is None:
            raise not_in_a_file(spec.name, type_phrase(array))
        if array is not None:  # only attention_backward takes these from the caller
            raise not_in_a_file("forward", "statistics in memory", "Pass the file that attention has written.")
    # A mask loses its recipe when its arrays are replaced.
    request = with_matched_parameters(request)
    return _with_changed_pairs(request, open_array)


def with_copies(request: Request, copies: Copies) -> Request:
    """Return a request ``with_files_opened``, with a DiskArray in the place of each array of Dask or xarray."""

    def open_copy(array: Any, argument: str, layout: str | Layout | None) -> Any:
        place = copies.place_of(array, argument, request)
        return named_array(place, argument, layout, request.options) if place else array

    _protect_copied_files(request, _given_arrays(request).values())
    return _with_changed_pairs(_with_changed_inputs(request, open_copy), open_copy)


def with_read_backs(request: Request, copies: Copies) -> Request:
    """Return a request ``with_files_opened``, in which the Dask arrays that have copies read these."""

    def read_back(array: Any, argument: str, layout: str | Layout | None) -> Any:
        return copies.read_back(array, request)

    return _with_changed_pairs(_with_changed_inputs(request, read_back), read_back)


def _with_changed_inputs(request: Request, change: _Change) -> Request:
    """Return ``request`` with ``change`` applied to the inputs of its reduction."""
    inputs = {}
    for spec in request.reduction.all_inputs:
        if spec.name in request.arrays:
            layout = request.layout if takes_call_layout(spec) else None
            inputs[spec.name] = _changed(request.arrays[spec.name], spec.name, layout, change)
    return request.with_arrays(inputs)


def _with_changed_pairs(request: Request, change: _Change) -> Request:
    """Return ``request`` with ``change`` applied to its bias, and to the arrays of its mask."""
    mask = with_arrays(request.mask, lambda array: _changed(array, "mask", None, change))
    return replace(request, mask=mask, bias=_changed(request.bias, "bias", None, change))


def _changed(array: Any, argument: str, layout: str | Layout | None, change: _Change) -> Any:
    if not isinstance(array, Patches):
        return change(array, argument, layout)
    array.open_cells().close()  # raises if its shape has changed
    return array.with_array(change(array.array, argument, TOKENS_FIRST))


def _refuse_vector_of_queries(array: Any, argument: str) -> None:
    """Raise ArgumentError for an open dataset that a local call applies to the queries, but by its name to the keys."""
    described = describe_argument(array, argument)
    if isinstance(array, DiskArray) or not described.may_state_layout:
        return
    described.check_open()
    if len(array.shape or ()) != 1:
        return
    with closing(described.tokens()) as source:
        if "d" in source.layout.name:
            return
    found = "an open vector whose attribute layout puts it along the queries"
    remedy = "To apply it to the keys, pass its name."
    raise ArgumentError(argument, found, "its name, on a cluster", remedy, sentence=f"it is {found}")


def _given_arrays(request: Request) -> dict[str, Any]:
    """Return the arrays of ``request`` by name, with those in its checked mask."""
    parts = request.mask.arrays if isinstance(request.mask, Condition) else []
    return request.arrays | {name: part.array for name, part in zip(MASKS, parts, strict=False)}


def _protect_copied_files(request: Request, arrays: Iterable[Any]) -> None:
    """Raise ArgumentError if the output may not replace a file behind a copied array. Workers see only the copies."""
    if not os.path.exists(request.out):
        return
    places: list[FileRegion] = []
    with refusing_untraced_inputs() if request.options.overwrite else nullcontext():
        for array in map(cells_of, arrays):
            if is_copied(array):
                places += places_behind(array)
    protect_places(request, places)
