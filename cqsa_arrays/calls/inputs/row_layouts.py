"""Pair the rows of a layer's inputs by position if an open Zarr array among them states a layout."""

from __future__ import annotations

from dataclasses import replace

from ...storage import Argument
from ...storage.base.layout import DEFAULT_LAYOUTS, LAYOUTS
from ..request import Request


def with_shared_layout(request: Request, arguments: list[Argument]) -> Request:
    """Return ``request`` with the layout of the first of its ``arguments`` for all, if they should be read alike.

    That is so if they have the same axes before the last, and only open Zarr arrays state a layout, all the same one.
    The default layout of the others would pair the tokens of one array with the heads of another.
    """
    layouts = [argument.optional_layout for argument in arguments]
    if not any(layouts):
        return request
    shapes = {argument.stated_shape[:-1] for argument in arguments}
    if len(shapes) > 1 or shapes == {()} or any(argument.has_binding_layout for argument in arguments):
        return request
    stated = {layout.name for layout in layouts if layout is not None}
    if len(stated) != 1 or all(layouts) or not stated <= set(LAYOUTS):
        return request
    first = layouts[0] or DEFAULT_LAYOUTS[len(arguments[0].stated_shape)]
    return replace(request, layout=first.name)
