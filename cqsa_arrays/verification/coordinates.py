"""Check that the inputs still have the coordinates that an output has copied from them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ..storage import DiskArray
from ..storage.coordinates.finding import coordinates_of
from ..storage.coordinates.joining import are_equal
from ..storage.coordinates.variable import Variable
from ..storage.grids.patches import Patches, cells_of
from ..storage.metadata.dimensions import own_dimensions
from ..system.errors import StorageError


def all_coordinates(array: DiskArray) -> dict[str, Variable]:
    """Return the coordinates of ``array`` by name."""
    return coordinates_of(array, dict(zip(own_dimensions(array) or (), array.shape, strict=False)))


def check_coordinates(
    output: DiskArray | Patches, row_input: str, feature_input: str, originals: Mapping[str, Mapping[str, Variable]]
) -> None:
    """Raise StorageError if a coordinate of ``output`` differs from that of the input which gave it.

    ``originals`` has the coordinates of the input that labels the rows, and of any that labels the features.
    """
    array = cells_of(output)
    row_rank = len(output.geometry.grid) if isinstance(output, Patches) else array.ndim - 1
    feature_dimensions = set((array.stored.dimensions or ())[row_rank:]) if feature_input else set()
    for name, copy in all_coordinates(array).items():
        candidates = {}
        for owner in filter(None, (row_input, feature_input)):
            original = originals[owner].get(name) or originals[owner].get(name.removesuffix(f"_{owner}"))
            if original is not None and original.shape == copy.shape:
                candidates[owner] = replace(original, dimensions=copy.dimensions)  # the output may have renamed them
        if len(candidates) > 1:  # only a coordinate that spans rows and features may be from either
            if feature_dimensions.isdisjoint(copy.dimensions):
                del candidates[feature_input]
            elif feature_dimensions.issuperset(copy.dimensions):
                del candidates[row_input]
        if candidates and not any(are_equal(original, copy) for original in candidates.values()):
            raise StorageError(
                f"{next(iter(candidates))} has another coordinate {name!r} than {array.stored.label}, so one of them"
                " has changed since the output was computed. To check only the values, leave out the full check."
            )
