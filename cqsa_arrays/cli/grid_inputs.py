"""Turn the options for grids into patches of the inputs, and into the mask of a window."""

from __future__ import annotations

from argparse import Namespace
from typing import Any, NamedTuple

from .. import grids
from ..calls.arguments import compute_dtype, named_array, resolve_dtype
from ..calls.options import Options
from ..scoring.masking.base import Mask
from ..storage import SUPPORTED, DiskArray
from ..storage.grids.patches import Patches
from ..storage.layout import TOKENS_FIRST
from ..system.errors import ArgumentError


class GridInputs(NamedTuple):
    """The patches of q, k and v by name, those of a mask and a bias (None without one), and the mask of the window."""

    arrays: dict[str, Patches]
    mask: Patches | None
    bias: Patches | None
    window: Mask | None


def has_grid(arguments: Namespace) -> bool:
    """Whether the inputs of a command are grids. Raises ArgumentError for options that only apply to those."""
    given = vars(arguments)
    if given.get("size") is not None or given.get("radius") is not None:
        return True
    for name in ("axes", "edges"):
        if given.get(name) is not None:
            raise ArgumentError(name, "no grid", "--patch or --grid-window beside it", "Pass one of them.")
    return False


def grid_inputs(arguments: Namespace, options: Options) -> GridInputs:
    """Open the inputs of a command that ``has_grid``. The input file names one array, which is q, k and v."""
    if arguments.layout is not None:
        remedy = "Leave it out. --grid-axes chooses the axes of the grid."
        raise ArgumentError("layout", repr(arguments.layout), "none for a grid", remedy)
    opened: dict[str, DiskArray] = {}

    def open_array(reference: str, name: str) -> DiskArray:
        if reference not in opened:
            opened[reference] = named_array(reference, name, TOKENS_FIRST, options)
        return opened[reference]

    dtype = None  # the patches have the type of the arithmetic, even if the output has 16 bits
    if arguments.dtype is not None:
        dtype = compute_dtype(resolve_dtype(arguments.dtype, SUPPORTED["float32"]))
    size = 1 if arguments.size is None else _one_or_each(arguments.size)
    cells = {name: open_array(getattr(arguments, name) or arguments.input, name) for name in arguments.arrays}
    edges = _edges(cells["k"], arguments)
    patch_edges = [edge if edge == "wrap" else "reflect" for edge in edges]
    arrays = {
        name: grids.patches(array, 1 if name == "v" else size, axes=arguments.axes, edges=patch_edges, dtype=dtype)
        for name, array in cells.items()
    }
    mask = None if arguments.mask is None else grids.patches(open_array(arguments.mask, "mask"), 1)
    bias = None if arguments.bias is None else grids.patches(open_array(arguments.bias, "bias"), 1, dtype=dtype)
    window = None
    if arguments.radius is not None:
        grid = arrays["k"].grid
        radius = arguments.radius * len(grid) if len(arguments.radius) == 1 else arguments.radius
        window = grids.grid_window(grid, radius, edges=edges)
    return GridInputs(arrays, mask, bias, window)


def _one_or_each(values: list[Any]) -> Any:
    return values[0] if len(values) == 1 else values


def _edges(array: DiskArray, arguments: Namespace) -> list[str]:
    """Return "wrap" or "clip" for each axis of the grid. Raises ArgumentError if --wrap names another axis."""
    axes = grids.patches(array, 1, axes=arguments.axes).geometry.axes
    wrapped: tuple[int, ...] = ()
    if arguments.edges is not None:
        wrapped = grids.axis_numbers(array, array.ndim, list(dict.fromkeys(arguments.edges)), "edges")
    for axis in set(wrapped) - set(axes):
        remedy = "Leave it out, or add it to --grid-axes."
        raise ArgumentError("edges", f"the axis {axis}", f"one of the axes of the grid, {axes}", remedy)
    return ["wrap" if axis in wrapped else "clip" for axis in axes]
