"""Open the inputs of a call that consist of parts, once: that takes long, and a pattern may match more files later."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from ...planner.groups import WHOLE
from ...planner.reduction import Input
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition, GivenArray
from ...scoring.recipes import nested_operands, recipe_of
from ...storage import Argument, dataset, describe_argument
from ...storage.kinds.memory import is_plain
from ...storage.opening.named import Opener, refuse_parts
from ...storage.opening.references import split_reference
from ...storage.parts.patterns import is_pattern, matches
from ...storage.sources.stored_array import JOINED
from ...system.errors import CqsaError
from ..masks import with_arrays
from ..request import Request
from .row_layouts import with_shared_layout


def takes_call_layout(spec: Input) -> bool:
    """Whether the argument ``layout`` of a call describes this input."""
    return not (spec.scalars or spec.layouts or spec.along == WHOLE)


def with_parts_opened(request: Request) -> Request:
    """Return ``request`` with a DiskArray for each pattern and virtual dataset. Raises as ``dataset``."""
    if not all(array.is_plain or array.is_matched for array in request.arguments.values()):
        request = _with_bias_opened(_with_inputs_opened(request))
    if request.mask is not None and not is_plain(request.mask):
        request = _with_mask_opened(request)
    return request


def _with_inputs_opened(request: Request) -> Request:
    """Do that for the inputs that the reduction lists."""
    arrays: dict[str, Any] = {}
    row_arrays = []
    opened: dict[object, Any] = {}  # q, k and v are often the same
    for spec in request.reduction.all_inputs:
        array = request.argument(spec.name)
        layout = request.layout if takes_call_layout(spec) else None
        key = (os.fspath(array.given) if array.is_name else id(array.given)), layout
        if not array.is_matched:
            if key not in opened:
                opened[key] = _opened(array, layout, request)
            array = describe_argument(opened[key], spec.name)
        if takes_call_layout(spec):
            row_arrays.append(array)
        if array.stored is None or not array.stored.has_parts or array.is_matched:
            continue
        if spec.along == WHOLE:
            refuse_parts(array.stored, spec.name)
        arrays[spec.name] = array
    if "k" not in request.arguments and request.layout is None:
        request = with_shared_layout(request, row_arrays)
    for name, array in request.arguments.items():
        cells = array.cells
        if array.is_patches and cells.stored is not None and cells.stored.has_parts:
            parts = _opened(cells, None, request)
            if parts is not cells.given:
                arrays[name] = array.given.with_array(parts)
    return request.with_arrays(arrays) if arrays else request


def _with_bias_opened(request: Request) -> Request:
    bias = request.argument("bias")
    if "k" not in request.arguments or not _is_joined(bias):  # the bias of a layer belongs to no keys
        return request
    return request.with_arrays({"bias": _opened(bias, None, request)})


def _with_mask_opened(request: Request) -> Request:
    mask = request.mask
    arrays = [] if isinstance(mask, Mask) else [mask]
    if isinstance(mask, Condition):
        arrays = [part.array for part in mask.arrays if isinstance(part, GivenArray)]
    if not any(_is_joined(describe_argument(array)) for array in arrays if not is_plain(array)):
        return request

    def opened(array: Any) -> Any:
        argument = describe_argument(array, "mask")
        return _opened(argument, None, request) if _is_joined(argument) else array

    return replace(request, mask=_with_arrays_and_labels(mask, opened))


def _with_arrays_and_labels(mask: Any, change: Callable[[Any], Any]) -> Any:
    """Like ``with_arrays``, but a mask with labelled parameters keeps its recipe, from which it is made again later."""
    if recipe_of(mask) is None:
        return with_arrays(mask, change)
    rebuilt: dict[int, Any] = {}  # by the id of the original

    def changed(argument: Any) -> Any:
        if recipe_of(argument):
            return rebuilt[id(argument)]
        return with_arrays(argument, change) if isinstance(argument, Condition) else argument

    for operand in nested_operands([mask]):
        recipe = recipe_of(operand)
        assert recipe is not None
        rebuilt[id(operand)] = recipe.function(**{name: changed(value) for name, value in recipe.arguments.items()})
    return rebuilt[id(mask)]


def _is_joined(array: Argument) -> bool:
    """Whether ``array`` is a pattern, or the open parts of a pattern or a list."""
    if array.is_name:
        reference = os.fspath(array.given)
        return isinstance(reference, str) and is_pattern(split_reference(reference)[0])
    return array.stored is not None and array.stored.kind == JOINED


def _opened(argument: Argument, layout: str | None, request: Request) -> Any:
    """Return the DiskArray that ``argument`` names, or that has its sources. Otherwise return what was given."""
    array = argument.given
    options = request.options
    output = os.fspath(request.out) if isinstance(request.out, (str, os.PathLike)) else None
    if argument.stored is not None:
        array = Opener(argument=argument.role, output=output).without_output(array)
        return array if layout is None else array.with_given_layout()
    virtual = argument.as_parts(layout, follow_links=options.follow_links)
    if virtual is not None:
        return virtual
    if not argument.is_name or not isinstance(os.fspath(array), str):
        return array
    reference = os.fspath(array)
    try:
        return dataset(
            reference, layout=layout, locking=options.locking, argument=argument.role,
            follow_links=options.follow_links, output=output,
        )  # fmt: skip
    except CqsaError:
        path, _ = split_reference(reference)
        if is_pattern(path) and matches(path).files:
            raise
        return array  # the error is raised when the name is opened again, in the order of the other checks
