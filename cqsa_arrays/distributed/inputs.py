"""Turn the inputs of a call on a cluster into arrays in files, which every worker can open."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, nullcontext
from dataclasses import replace
from typing import Any

from ..calls.checks.input_files import protect_places
from ..calls.checks.untraced_inputs import refusing_untraced_inputs
from ..calls.inputs.open_inputs import with_matched_parameters
from ..calls.inputs.parts import takes_call_layout, with_parts_opened
from ..calls.masks import with_arrays
from ..calls.request import Request
from ..scoring.masking.condition import Condition
from ..storage import Argument, describe_argument
from ..storage.arguments.places import places_behind
from ..storage.base.layout import PAIR_INPUTS, TOKENS_FIRST, Layout, parse_layout
from ..storage.kinds.argument import not_in_a_file
from ..storage.kinds.regions import FileRegion
from ..system.errors import ArgumentError
from ..system.wording import type_phrase
from .copies import Copies, check_copyable

# Takes an argument and its layout, and returns the array that replaces it.
_Change = Callable[[Argument, str | Layout | None], Any]


def with_files_opened(request: Request) -> Request:
    """Return ``request`` with a DiskArray for each input that is in a file, and with its labelled parameters matched.

    Arrays of Dask and xarray stay as they are. Raises ArgumentError for inputs that workers cannot reach.
    """

    def open_array(array: Argument, layout: str | Layout | None) -> Any:
        if array.is_copied:
            check_copyable(array.given, array.role)
            return array.given
        if array.role in PAIR_INPUTS and "k" in request.arguments:
            _refuse_vector_of_queries(array)
        # A place is the name of an array in a file, such as "x.h5:/q".
        place = array.shared_name()
        if place and array.is_of_numpy:  # a map has no layout, even if its file states one
            layout = layout or parse_layout(None, array.given.ndim, array.role)
        return describe_argument(place or array, array.role).opened(layout, request.options).given

    request = _with_changed_inputs(with_parts_opened(request), open_array)
    for spec in request.reduction.all_inputs:
        array = request.argument(spec.name).cells
        if array.stored is not None or array.is_copied:
            continue
        if spec.made_by is None:
            raise not_in_a_file(spec.name, type_phrase(array.given))
        if array.given is not None:  # only attention_backward takes these from the caller
            raise not_in_a_file("forward", "statistics in memory", "Pass the file that attention has written.")
    # A mask loses its recipe when its arrays are replaced.
    request = with_matched_parameters(request)
    return _with_changed_pairs(request, open_array)


def with_copies(request: Request, copies: Copies) -> Request:
    """Return a request ``with_files_opened``, with a DiskArray in the place of each array of Dask or xarray."""

    def open_copy(array: Argument, layout: str | Layout | None) -> Any:
        place = copies.place_of(array.given, array.role, request)
        return describe_argument(place or array, array.role).opened(layout, request.options).given

    _protect_copied_files(request)
    return _with_changed_pairs(_with_changed_inputs(request, open_copy), open_copy)


def with_read_backs(request: Request, copies: Copies) -> Request:
    """Return a request ``with_files_opened``, in which the Dask arrays that have copies read these."""

    def read_back(array: Argument, layout: str | Layout | None) -> Any:
        return copies.read_back(array.given, request)

    return _with_changed_pairs(_with_changed_inputs(request, read_back), read_back)


def _with_changed_inputs(request: Request, change: _Change) -> Request:
    """Return ``request`` with ``change`` applied to the inputs of its reduction."""
    inputs = {}
    for spec in request.reduction.all_inputs:
        array = request.argument(spec.name)
        if array.given is not None and not array.is_matched:
            layout = request.layout if takes_call_layout(spec) else None
            inputs[spec.name] = _changed(array, layout, change)
    return request.with_arrays(inputs)


def _with_changed_pairs(request: Request, change: _Change) -> Request:
    """Return ``request`` with ``change`` applied to its bias, and to the arrays of its mask."""
    mask = with_arrays(request.mask, lambda array: _changed(describe_argument(array, "mask"), None, change))
    bias = _changed(request.argument("bias"), None, change)
    return replace(request, mask=mask).with_arrays({"bias": bias})


def _changed(array: Argument, layout: str | Layout | None, change: _Change) -> Any:
    if not array.is_patches:
        return change(array, layout)
    array.given.open_cells().close()  # raises if its shape has changed
    return array.given.with_array(change(array.cells, TOKENS_FIRST))


def _refuse_vector_of_queries(array: Argument) -> None:
    """Raise ArgumentError for an open dataset that a local call applies to the queries, but by its name to the keys."""
    if array.stored is not None or not array.may_state_layout:
        return
    array.check_open()
    if len(array.stated_shape) != 1:
        return
    with closing(array.tokens()) as source:
        if "d" in source.layout.name:
            return
    found = "an open vector whose attribute layout puts it along the queries"
    remedy = "To apply it to the keys, pass its name."
    raise ArgumentError(array.role, found, "its name, on a cluster", remedy, sentence=f"it is {found}")


def _protect_copied_files(request: Request) -> None:
    """Raise ArgumentError if the output may not replace a file behind a copied array. Workers see only the copies."""
    if not os.path.exists(request.out):
        return
    parts = request.mask.arrays if isinstance(request.mask, Condition) else []
    arrays = [*request.arrays.values(), *(part.array for part in parts)]
    places: list[FileRegion] = []
    with refusing_untraced_inputs() if request.options.overwrite else nullcontext():
        for array in (describe_argument(array).cells for array in arrays):
            if array.is_copied:
                places += places_behind(array.given)
    protect_places(request, places)
