"""Check that the inputs still have the coordinates that an output has copied from them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from ...storage import DiskArray, describe_argument
from ...storage.arguments.coordinates import coordinates_of
from ...storage.coordinates.joining import are_equal
from ...storage.grids.patches import Patches, cells_of
from ...storage.metadata.coordinate_variable import Variable
from ...storage.metadata.times import NOT_A_TIME, counts_time, may_be_xarray_time
from ...system.errors import StorageError


def all_coordinates(array: DiskArray) -> dict[str, Variable]:
    """Return the coordinates of ``array`` by name."""
    return coordinates_of(array, dict(zip(describe_argument(array).own_dimensions or (), array.shape, strict=False)))


def check_coordinates(
    output: DiskArray | Patches, row_input: str, feature_input: str, originals: Mapping[str, Mapping[str, Variable]],
    *, may_be_miscopied: bool,
) -> None:  # fmt: skip
    """Raise StorageError if a coordinate of ``output`` differs from that of the input which gave it.

    ``originals`` has the coordinates of the input that labels the rows, and of any that labels the features.
    If the release that began the output has the quirk ``miscopies_coordinates``, the error names it for its traces.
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
            if feature_dimensions.isdisjoint(copy.axes):
                del candidates[feature_input]
            elif feature_dimensions.issuperset(copy.axes):
                del candidates[row_input]
        if not candidates or any(are_equal(original, copy) for original in candidates.values()):
            continue
        difference = f"{next(iter(candidates))} has another coordinate {name!r} than {array.stored.label}"
        if may_be_miscopied and (_has_gaps(copy) or _has_other_word_than_since(copy)):
            raise StorageError(
                f"{difference}. Release 0.7.0 copied some such coordinates wrongly: compute the output again, or use"
                " that of the input. To check only the values, leave out the full check."
            )
        raise StorageError(
            f"{difference}, so one of them has changed since the output was computed. To check only the values,"
            " leave out the full check."
        )


def _has_gaps(variable: Variable) -> bool:
    if variable.dtype.kind not in "if":
        return False
    return any((np.isnan(block) | (block == NOT_A_TIME)).any() for block in map(variable.read, variable.blocks()))


def _has_other_word_than_since(variable: Variable) -> bool:
    return counts_time(variable.attributes) and not may_be_xarray_time(variable.attributes)
