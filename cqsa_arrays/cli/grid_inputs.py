"""Turn the options for grids into patches of the inputs, and into the mask of a window."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable
from typing import Any, NamedTuple

from .. import grids
from ..calls.arguments import compute_dtype, resolve_dtype
from ..calls.options import Options
from ..scoring.masking.base import Mask
from ..storage import SUPPORTED, DiskArray, describe_argument
from ..storage.base.layout import TOKENS_FIRST
from ..storage.grids.geometry import Shape, shape_text
from ..storage.grids.patches import Patches
from ..storage.opening.named import refuse_joined_slices
from ..system.errors import ArgumentError
from .parser import mask_references


class GridInputs(NamedTuple):
    """The patches of q, k and v by name, those of the masks and of any bias, and the mask of any window."""

    arrays: dict[str, Patches]
    masks: list[Patches]
    bias: Patches | None
    window: Mask | None


def has_grid(arguments: Namespace) -> bool:
    """Whether the inputs of a command are grids. Raises ArgumentError for options that only apply to those."""
    given = vars(arguments)
    if given.get("size") is not None or given.get("radius") is not None:
        return True
    for name in ("axes", "edges", "fill"):
        if given.get(name) is not None:
            sentence = "it applies only to a grid"
            remedy = "Pass --patch or --grid-window, too."
            raise ArgumentError(name, "no grid", "--patch or --grid-window beside it", remedy, sentence=sentence)
    return False


def grid_inputs(arguments: Namespace, options: Options) -> GridInputs:
    """Open the inputs of a command that ``has_grid``. The input file names one array, which is q, k and v."""
    if arguments.layout is not None:
        remedy = "Leave it out. --grid-axes chooses the axes of the grid."
        sentence = "it does not apply to a grid"
        raise ArgumentError("layout", repr(arguments.layout), "none for a grid", remedy, sentence=sentence)
    opened: dict[str, DiskArray] = {}

    def open_array(reference: str, name: str) -> DiskArray:
        if reference not in opened:
            opened[reference] = describe_argument(reference, name).opened(TOKENS_FIRST, options).given
        return opened[reference]

    dtype = None  # the patches have the type of the arithmetic, even if the output has 16 bits
    if arguments.dtype is not None:
        dtype = compute_dtype(resolve_dtype(arguments.dtype, SUPPORTED["float32"]))
    arrays = {}
    for name in arguments.arrays:
        array = open_array(getattr(arguments, name) or arguments.input, name)
        arrays[name] = grids.patches(array, 1, axes=arguments.axes, dtype=dtype)
    masks = [grids.patches(open_array(reference, "mask"), 1) for reference in mask_references(arguments)]
    bias = None if arguments.bias is None else grids.patches(open_array(arguments.bias, "bias"), 1, dtype=dtype)
    inputs = [*arrays.items(), *(("mask", mask) for mask in masks), ("bias", bias)]
    _check_grids(inputs, arrays["k"].grid, has_window=arguments.radius is not None)

    for argument in ("size", "radius"):
        refuse_joined_slices(arrays["k"].array, len(getattr(arguments, argument) or ()), argument)
    grid = arrays["k"].grid
    edges = _edges(arrays["k"], arguments.edges or [])
    sizes = _for_each_axis(arguments.size or [1], "size", len(grid))
    patch_edges = [edge if edge == "wrap" else "reflect" for edge in edges]
    for name in ("q", "k"):
        arrays[name] = grids.patches(
            arrays[name].array, sizes, axes=arguments.axes, edges=patch_edges, dtype=dtype, fill=arguments.fill
        )
    window = None
    if arguments.radius is not None:
        window = grids.grid_window(grid, _for_each_axis(arguments.radius, "radius", len(grid)), edges=edges)
    return GridInputs(arrays, masks, bias, window)


def _check_grids(inputs: Iterable[tuple[str, Patches | None]], key_grid: Shape, *, has_window: bool) -> None:
    """Raise ArgumentError for an input whose grid does not fit that of the keys. A call would advise Python code."""
    for name, patches in inputs:
        if patches is None or patches.grid == key_grid:
            continue
        if name == "q" and not has_window and len(patches.grid) == len(key_grid):
            continue
        expected = f"the grid of the keys, {shape_text(key_grid)}"
        remedy = "Name an array with an element for each cell of the keys."
        sentence = f"it has the grid {shape_text(patches.grid)}, but the keys have the grid {shape_text(key_grid)}"
        raise ArgumentError(name, f"a grid of {shape_text(patches.grid)}", expected, remedy, sentence=sentence)


def _for_each_axis(values: list[Any], argument: str, rank: int) -> list[Any]:
    """Return the value of an option for each axis of the grid. Raises ArgumentError."""
    if len(values) == 1:
        return values * rank
    if len(values) != rank:
        expected = "one value" if rank == 1 else f"one value, or one for each of the {rank} axes of the grid"
        remedy = "All axes belong to the grid, unless --grid-axes names some."
        raise ArgumentError(argument, f"{len(values)} values", expected, remedy)
    return values


def _edges(keys: Patches, wrapped_axes: list[int | str]) -> list[str]:
    """Return "wrap" or "clip" for each axis of the grid. Raises ArgumentError if --wrap names another axis."""
    axes = keys.geometry.axes
    wrapped: set[int] = set()
    for given in wrapped_axes:
        wrapped.update(grids.axis_numbers(keys.array, keys.array.ndim, given, "edges"))
    for axis in wrapped - set(axes):
        remedy = "Leave it out, or add it to --grid-axes."
        expected = f"one of the axes of the grid, {axes}"
        sentence = f"the axis {axis} is not one of the axes of the grid, {axes}"
        raise ArgumentError("edges", f"the axis {axis}", expected, remedy, sentence=sentence)
    return ["wrap" if axis in wrapped else "clip" for axis in axes]
