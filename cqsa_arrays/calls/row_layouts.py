"""Pair the rows of a layer's inputs by position if an open Zarr array among them states a layout."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ..storage import DiskArray
from ..storage.base.layout import DEFAULT_LAYOUTS, LAYOUTS
from ..storage.metadata.conventions import library_of
from ..storage.opening.adapters import is_dataset, layout_of_open_zarr
from .request import Request


def with_shared_layout(request: Request, arrays: list[Any]) -> Request:
    """Return ``request`` with the layout of the first of its ``arrays`` for all, if they are meant to be read alike.

    That is so if they have the same axes before the last, and only open Zarr arrays state a layout, all the same one.
    The default layout of the others would pair the tokens of one array with the heads of another.
    """
    if not any(library_of(array) == "zarr" for array in arrays):
        return request
    shapes = {_shape_of(array)[:-1] for array in arrays}
    if len(shapes) > 1 or shapes == {()} or any(map(_states_layout_by_name, arrays)):
        return request
    layouts = list(map(layout_of_open_zarr, arrays))
    stated = {layout.name for layout in layouts if layout is not None}
    if len(stated) != 1 or all(layouts) or not stated <= set(LAYOUTS):
        return request
    first = layouts[0] or DEFAULT_LAYOUTS[len(_shape_of(arrays[0]))]
    return replace(request, layout=first.name)


def _shape_of(array: Any) -> tuple[int, ...]:
    return array.stored.shape if isinstance(array, DiskArray) else tuple(getattr(array, "shape", ()))


def _states_layout_by_name(array: Any) -> bool:
    if isinstance(array, DiskArray):
        return array.layout != DEFAULT_LAYOUTS.get(array.ndim)
    return is_dataset(array) and "layout" in array.attrs
