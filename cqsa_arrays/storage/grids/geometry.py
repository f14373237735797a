"""Which elements of an array are in the row of each cell."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from ...system.pickles import defaults_for_new_fields
from ..base.dtypes import SUPPORTED

Shape = tuple[int, ...]
EDGES = ("reflect", "wrap")


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class PatchGeometry:
    """The patches of an array of ``array_shape``.

    ``axes`` are the numbers of the axes of the grid, in ascending order; the others are channels. ``sizes`` and
    ``edges`` have an entry for each of these. ``dtype`` is the name of the type to which elements are rounded, if any.
    ``fill`` is the number that replaces missing elements, if any. With ``is_presence``, the row of a cell is only a
    flag that is true unless the cell is missing.
    """

    array_shape: Shape
    axes: tuple[int, ...]
    sizes: Shape
    edges: tuple[str, ...]
    dtype: str | None = None
    fill: float | None = None
    is_presence: bool = False

    @classmethod
    def of_cells(cls, array_shape: Shape, grid_rank: int) -> PatchGeometry:
        """Return patches of size 1 over the first axes: the rows of a result that keeps its grid."""
        return cls(array_shape, tuple(range(grid_rank)), (1,) * grid_rank, (EDGES[0],) * grid_rank)

    @property
    def presence(self) -> PatchGeometry:
        """The mask that shows the cells of this grid which are not missing."""
        rank = len(self.axes)
        return PatchGeometry(self.array_shape, self.axes, (1,) * rank, (EDGES[0],) * rank, is_presence=True)

    @property
    def channel_axes(self) -> tuple[int, ...]:
        return tuple(axis for axis in range(len(self.array_shape)) if axis not in self.axes)

    @property
    def grid(self) -> Shape:
        return tuple(self.array_shape[axis] for axis in self.axes)

    @property
    def channels(self) -> Shape:
        return tuple(self.array_shape[axis] for axis in self.channel_axes)

    @property
    def cell_count(self) -> int:
        return math.prod(self.grid)

    @property
    def row_length(self) -> int:
        return math.prod(self.sizes) * math.prod(self.channels)

    @property
    def is_single_cell(self) -> bool:
        """Whether a row holds only the channels of its own cell."""
        return math.prod(self.sizes) == 1

    def padded_shape(self, box_shape: Shape) -> Shape:
        """Return the shape of a box of cells with its margins, and with all channels joined into a last axis."""
        lengths = (length + size - 1 for length, size in zip(box_shape, self.sizes, strict=True))
        return *lengths, math.prod(self.channels)

    def __str__(self) -> str:
        if self.is_presence:
            return f"the cells that are not missing in a grid of {shape_text(self.grid)}"
        text = f"patches of {shape_text(self.sizes)} in a grid of {shape_text(self.grid)}"
        if self.channels:
            text += f" with {shape_text(self.channels)} channels"
        return text if self.fill is None else f"{text}, filled with {self.fill:g}"

    def to_dict(self) -> dict[str, Any]:
        """Return the fields for JSON. The last two are left out unless they are set."""
        stored: dict[str, Any] = {
            "shape": list(self.array_shape), "axes": list(self.axes), "size": list(self.sizes),
            "edges": list(self.edges), "dtype": self.dtype,
        }  # fmt: skip
        if self.fill is not None:
            stored["fill"] = self.fill
        if self.is_presence:
            stored["presence"] = True
        return stored

    @classmethod
    def from_dict(cls, stored: object) -> PatchGeometry:
        """The inverse of ``to_dict``. Raises ValueError for anything else."""
        match stored:
            case {
                "shape": list(shape), "axes": list(axes), "size": list(sizes), "edges": list(edges), "dtype": dtype,
                **optional,
            }:  # fmt: skip
                fill: Any = optional.get("fill")
                is_presence: Any = optional.get("presence", False)
                geometry = cls(tuple(shape), tuple(axes), tuple(sizes), tuple(edges), dtype, fill, is_presence)
                if geometry._is_valid():
                    return geometry
        raise ValueError(f"not patches: {stored!a:.80}")

    def _is_valid(self) -> bool:
        if not all(type(number) is int for number in (*self.array_shape, *self.axes, *self.sizes)):
            return False
        return (
            0 < len(self.axes) == len(self.sizes) == len(self.edges)
            and list(self.axes) == [axis for axis in range(len(self.array_shape)) if axis in self.axes]
            and all(length > 0 for length in self.array_shape)
            and all(size > 0 and size % 2 == 1 for size in self.sizes)
            and all(edge in EDGES for edge in self.edges)
            and self.dtype in (None, *SUPPORTED)
            and (self.fill is None or (type(self.fill) is float and math.isfinite(self.fill)))
            and (self.is_presence is False or self == self.presence)
        )


def shape_text(shape: Shape) -> str:
    """Return a shape for plans and errors.

    >>> shape_text((3, 40, 50))
    '3 x 40 x 50'
    """
    return " x ".join(map(str, shape))
