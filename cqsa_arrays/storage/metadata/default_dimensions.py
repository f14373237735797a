"""Names for the axes of outputs whose inputs have none. In netCDF and Zarr, xarray needs a name for each axis."""

from __future__ import annotations

from collections.abc import Sequence

_NAME_BY_AXIS = {"b": "batch", "h": "head", "n": "token", "d": "value_dim"}


def completed_dimensions(
    named: Sequence[Sequence[str]], forms: Sequence[tuple[str, Sequence[int]]]
) -> list[tuple[str, ...]]:
    """Return the dimensions of arrays of these (layout, shape): those in ``named``, or defaults where that is empty.

    A default name gets the length appended if it is in ``named``, or if an earlier array has it with another length.

    >>> completed_dimensions([[], []], [("nd", (5, 2)), ("nd", (7, 2))])
    [('token', 'value_dim'), ('token_7', 'value_dim')]
    """
    first_lengths: dict[str, int | None] = {name: None for names in named for name in names}
    dimensions = []
    for given, (layout, shape) in zip(named, forms, strict=True):
        defaults = []
        if not given:
            for axis, length in zip(layout, shape, strict=True):
                name = _NAME_BY_AXIS[axis]
                defaults.append(name if first_lengths.setdefault(name, length) == length else f"{name}_{length}")
        dimensions.append(tuple(given or defaults))
    return dimensions
