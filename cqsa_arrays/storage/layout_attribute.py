"""The attribute ``layout`` of an array in HDF5 or Zarr.

xarray and NCO copy attributes when they transpose a variable. So an output also records the axes for which its layout
was written, and that layout lapses when they move. A layout without such a record is the user's, and always holds.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from typing import Any

from .layout import DEFAULT_LAYOUTS, Layout

logger = logging.getLogger("cqsa_arrays")

ORIGIN = "layout_origin"


def layout_attributes(layout: str | None, dimensions: Sequence[str], shape: Sequence[int]) -> dict[str, str]:
    """Return the attributes that state the ``layout`` of an output, if it has one. ``dimensions`` may be empty."""
    if layout is None:
        return {}
    if not dimensions and not Layout(layout).tokens_outside_heads:
        return {"layout": layout}
    origin = {"layout": layout, "dimensions": list(dimensions), "shape": list(map(int, shape))}
    return {"layout": layout, ORIGIN: json.dumps(origin)}


def stated_layout(
    attributes: Mapping[str, Any], dimensions: Sequence[str] | None, shape: Sequence[int], location: str
) -> Any:
    """Return the attribute ``layout`` of an array, of any type; None if it has none, or if that has lapsed."""
    layout = attributes.get("layout")
    if layout is None or dimensions is None or ORIGIN not in attributes:
        return layout
    try:
        origin = json.loads(_text(attributes[ORIGIN]))
        written = origin["layout"]
        if written != _text(layout) or not _have_moved(origin["dimensions"], origin["shape"], dimensions, shape):
            return layout
    except (ValueError, TypeError, LookupError, RecursionError):  # another program's attribute of that name
        return layout
    default = DEFAULT_LAYOUTS.get(len(shape))
    if default is not None and len(written) == len(shape) and written != default.name:
        logger.warning(
            "%s was transposed after it got the attribute layout = %r, so its dimensions (%s) are read as %s. To read"
            " them in another way, pass layout, or set that attribute and delete %s",
            location, written, ", ".join(dimensions), default.axes, ORIGIN,
        )  # fmt: skip
    return None


def _have_moved(old_names: list[str], old_shape: list[int], names: Sequence[str], shape: Sequence[int]) -> bool:
    """Whether axes were added, dropped or transposed. If they were also renamed, only their lengths can tell."""
    if len(old_shape) != len(shape):
        return True
    kept = [name for name in names if name in old_names]
    if any(names.index(name) != old_names.index(name) for name in kept):
        return True
    return len(kept) < len(names) - 1 and list(shape) != old_shape and sorted(shape) == sorted(old_shape)


def _text(attribute: Any) -> Any:
    """Return a text that HDF5 may hold as bytes, or in an array."""
    if getattr(attribute, "size", None) == 1:
        attribute = attribute.item()
    return attribute.decode(errors="replace") if isinstance(attribute, bytes) else str(attribute)
