"""Check that the inputs still have the coordinates that an output has copied from them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ..storage import DiskArray
from ..storage.coordinates.finding import coordinates_of
from ..storage.coordinates.joining import are_equal
from ..storage.coordinates.variable import Variable
from ..storage.metadata.dimensions import own_dimensions
from ..system.errors import StorageError


def all_coordinates(array: DiskArray) -> dict[str, Variable]:
    """Return the coordinates of ``array`` by name."""
    return coordinates_of(array, dict(zip(own_dimensions(array) or (), array.shape, strict=False)))


def check_coordinates(
    output: DiskArray, row_input: str, feature_input: str, originals: Mapping[str, Mapping[str, Variable]]
) -> None:
    """Raise StorageError if a coordinate of ``output`` differs from that of the input which gave it.

    ``originals`` has the coordinates of the input that labels the rows, and of any that labels the last axis.
    """
    last_dimension = (output.stored.dimensions or ())[-1:]
    for name, copy in all_coordinates(output).items():
        candidates = {}
        for owner in filter(None, (row_input, feature_input)):
            original = originals[owner].get(name) or originals[owner].get(name.removesuffix(f"_{owner}"))
            if original is not None and original.shape == copy.shape:
                candidates[owner] = replace(original, dimensions=copy.dimensions)  # the output may have renamed them
        # If both inputs have it, only one that spans the last axis and another may be from either.
        owner = feature_input if copy.dimensions == last_dimension and feature_input else row_input
        is_spanning = len(copy.dimensions) > 1 and last_dimension[0] in copy.dimensions
        if owner in candidates and not is_spanning:
            candidates = {owner: candidates[owner]}
        if candidates and not any(are_equal(original, copy) for original in candidates.values()):
            raise StorageError(
                f"{next(iter(candidates))} has another coordinate {name!r} than {output.stored.label}, so one of them"
                " has changed since the output was computed. To check only the values, leave out the full check."
            )
