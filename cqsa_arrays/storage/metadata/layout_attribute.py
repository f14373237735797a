"""The attributes that state the layout of an array in HDF5 or Zarr.

The attribute ``layout`` is the user's, and always holds. xarray and NCO copy attributes when they transpose a variable,
so an output has a record of its layout and its axes instead, which lapses when these move. Programs have long read
``layout`` from plain HDF5 outputs, so these also have that attribute, as a copy that lapses with the record.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ...system.errors import ArgumentError
from ..base.layout import DEFAULT_LAYOUTS, Layout
from .coordinate_variable import plain_value

logger = logging.getLogger("cqsa_arrays")

RECORD = "cqsa_layout"


class StatedLayout(NamedTuple):
    """The ``name`` of a layout, of any type, or None. A ``doubt`` says why the default layout would miss the tokens."""

    name: Any = None
    doubt: str = ""


def refuse_doubtful_layout(doubt: str) -> None:
    """Raise ArgumentError if there is a ``doubt``. It matters only to those who read tokens."""
    if doubt:
        remedy = "Say where its tokens are: pass layout."
        raise ArgumentError("layout", "none", "the order of its axes", remedy, sentence=doubt)


def layout_attributes(
    layout: str | None, dimensions: Sequence[str], shape: Sequence[int], *, is_plain_hdf5: bool
) -> dict[str, str]:
    """Return the attributes that state the ``layout`` of an output, if it has one. ``dimensions`` may be empty."""
    if layout is None:
        return {}
    record = {"layout": layout, "dimensions": list(dimensions), "shape": list(map(int, shape))}
    if not is_plain_hdf5:
        return {RECORD: json.dumps(record)}
    if not dimensions and not Layout(layout).tokens_outside_heads:
        return {"layout": layout}
    return {"layout": layout, RECORD: json.dumps({**record, "has_copy": True})}


def stated_layout(
    attributes: Mapping[str, Any], dimensions: Sequence[str] | None, shape: Sequence[int], location: str
) -> StatedLayout:
    """Return the layout that the ``attributes`` of an array state, if it still holds."""
    stated = attributes.get("layout")
    if RECORD not in attributes:
        return StatedLayout(stated)
    try:
        record = json.loads(plain_value(attributes[RECORD]))
        recorded = str(record["layout"])
        is_copy = "has_copy" in record and str(plain_value(stated)) == recorded
        if stated is not None and not is_copy:
            return StatedLayout(stated)
        if not _have_moved(record["dimensions"], record["shape"], dimensions, shape):
            return StatedLayout(recorded)
    except (ValueError, TypeError, LookupError, RecursionError):  # a damaged record
        return StatedLayout(stated)
    default = DEFAULT_LAYOUTS.get(len(shape))
    if default is not None and len(recorded) == len(shape) and recorded != default.name:
        remedy = f"delete the attribute {RECORD} and set layout" if is_copy else "set the attribute layout"
        logger.warning(
            "%s was transposed after it was written in the layout %r, so its dimensions (%s) are read as %s. To read"
            " them in another way, pass layout, or %s",
            location, recorded, ", ".join(dimensions or ()), default.axes, remedy,
        )  # fmt: skip
        if _are_other_tokens(record, default.name.index("n"), dimensions or (), shape):
            return StatedLayout(doubt=f"{location} was transposed after it was written in the layout {recorded!r}")
    return StatedLayout()


def _are_other_tokens(record: Mapping[str, Any], axis: int, names: Sequence[str], shape: Sequence[int]) -> bool:
    """Whether the token axis of the ``record`` is not ``axis``: by its name, or since its length is still in place."""
    old_axis = record["layout"].find("n")
    for name in record["dimensions"][old_axis : old_axis + 1]:
        if name in names:
            return bool(names[axis] != name)
    return bool(record["shape"][old_axis] == shape[old_axis] != shape[axis])


def _have_moved(old_names: list[str], old_shape: list[int], names: Sequence[str] | None, shape: Sequence[int]) -> bool:
    """Whether axes were added, dropped or transposed. If they were also renamed, only their lengths can tell."""
    if len(old_shape) != len(shape):
        return True
    if names is None:  # xarray and NCO name the dimensions of what they write
        return False
    kept = [name for name in names if name in old_names]
    if any(names.index(name) != old_names.index(name) for name in kept):
        return True
    return len(kept) < len(names) - 1 and list(shape) != old_shape and sorted(shape) == sorted(old_shape)
