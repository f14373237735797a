"""Check the patches among the inputs of a call, and give its results their grid."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ..engine import Inputs
from ..planner.reduction import Reduction
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import windows_in
from ..storage import Argument, Output, TokenSource
from ..storage.arguments.dimensions import is_generated
from ..storage.arguments.pairing import Axis, axes_of, check_axes, check_labels
from ..storage.base.layout import MAX_FILE_RANK, MAX_GRID_RANK
from ..storage.coordinates.column_names import check_column_names
from ..storage.coordinates.labels import WINDOW, comparing, first_difference
from ..storage.grids.geometry import PatchGeometry, shape_text
from ..storage.grids.overflow import OverflowWatch, largest_number, refuse_overflow
from ..storage.grids.patches import Patches
from ..storage.grids.source import geometry_of, patches_in
from ..storage.kinds.column import ResultOfUfunc
from ..storage.sources.inputs import MASKS, PAIRS
from ..storage.sources.stored_array import GridAxes
from ..storage.writing.creation import extension_of
from ..system.errors import ArgumentError
from .request import Request

_LIKE_KEYS = "Transpose or reverse the array like that of k first. To compare them as they are, pass its .values."


def has_patches(inputs: Inputs) -> bool:
    """Whether any of the ``inputs`` is patches."""
    return any(map(patches_in, inputs.named.values()))


def check_patches(request: Request, inputs: Inputs) -> None:
    """Raise ArgumentError for patches in an operation that takes none, or beside values that lack their grid."""
    if not has_patches(inputs):
        return
    geometries = {name: geometry_of(source) for name, source in inputs.named.items()}
    if not request.reduction.takes_patches:
        name = next(name for name, geometry in geometries.items() if geometry)
        raise patches_refusal("mask" if name in MASKS else name)
    keys = geometries["k"]
    if keys is None:
        return
    if "v" in geometries and geometries["v"] is None:
        _check_plain_values(inputs.v, keys)
    for name in ("v", *PAIRS):
        geometry = geometries.get(name)
        if geometry is not None and geometry.grid != keys.grid:
            raise _other_grid_error("mask" if name in MASKS else name, geometry, keys)


def patches_refusal(argument: str) -> ArgumentError:
    """Return the error of an operation that takes no patches."""
    conversion = "np.ravel" if argument in ("mask", "bias") else "np.asarray"  # a column would apply to the queries
    remedy = "Only attention, log_sum_exp and top_k do."
    remedy += f" If they fit in memory, pass {conversion}({argument})."
    return ArgumentError(argument, "patches", "an array", remedy, sentence="this operation does not take patches")


def _check_plain_values(values: TokenSource, keys: PatchGeometry) -> None:
    if values.shape[:3] != (1, 1, keys.cell_count):
        found = f"an array of shape {values.layout.physical_shape(values.shape)}"
        expected = f"a row for each cell of the grid of k, {shape_text(keys.grid)}"
        raise ArgumentError("v", found, expected, f"Pass {_cells_call('v', keys)}.")


def check_plain_pairs(source: TokenSource, argument: str, inputs: Inputs) -> None:
    """Raise ArgumentError if a mask or bias that does not fit the pairs has the shape of the grid of the keys."""
    keys = geometry_of(inputs.k)
    if keys is None:
        return
    geometry = geometry_of(source)
    if geometry is not None:
        raise _other_grid_error(argument, geometry, keys)
    if source.layout.physical_shape(source.shape) == keys.grid:
        found = f"an array with the shape of the grid, {shape_text(keys.grid)}"
        raise ArgumentError(argument, found, "an element for each key", f"Pass cqsa.patches({argument}, 1).")


def refuse_column_from_patches(array: Argument) -> None:
    """Raise ArgumentError if a mask or bias is the result of a ufunc on patches, which would apply to the queries."""
    if isinstance(array, ResultOfUfunc) and array.given.is_from_patches:
        argument = array.role
        example = "np.isfinite(x)" if argument == "mask" else "np.log(x)"
        remedy = f"For the keys, apply it to the array first, as in cqsa.patches({example}, 1)."
        remedy += f" For the queries, pass {example}.reshape(-1, 1)."
        expected = "patches, or an array that is laid out for the keys or for the queries"
        sentence = (
            "it is the result of a ufunc on patches, which does not show whether it applies to the keys or to the"
            " queries"
        )
        raise ArgumentError(argument, "the result of a ufunc on patches", expected, remedy, sentence=sentence)


def presence_of_keys(request: Request, inputs: Inputs) -> Patches | None:
    """Return the mask that hides the missing cells of k, if it is patches with a fill."""
    keys = patches_in(inputs.k)
    if keys is None or not keys.fills_cells:
        return None
    return Patches(request.argument("k").cells.given, keys.geometry.presence)


def share_missing_cells(inputs: Inputs) -> None:
    """Let k and its mask share one search for missing cells; q too, if it has a fill and the same array."""
    queries = patches_in(inputs.q)
    keys = patches_in(inputs.k)
    for mask in filter(None, map(patches_in, inputs.masks)):
        if keys is None or not mask.geometry.is_presence:
            continue
        mask.hide_missing_cells_of(keys)
        if queries is not None and queries.fills_cells:
            mask.share_missing_cells(queries)


def watch_overflow(inputs: Inputs, outputs: list[Output]) -> None:
    """Make patches of integers refuse cells that overflow in a call, and those of v warn if the result may."""
    for name, source in inputs.named.items():
        patches = patches_in(source)
        if patches is None or patches.dtype == np.bool_:
            continue
        if patches.dtype.kind in "iu":
            patches.checks.append(partial(refuse_overflow, source.dtype))
        if name == "v" and largest_number(outputs[0].dtype) < largest_number(source.dtype):
            patches.checks.append(OverflowWatch(outputs[0].dtype).check)


def _cells_call(argument: str, keys: PatchGeometry) -> str:
    """Return the call that makes each cell of an array like that of the keys a row."""
    axes = f", axes={keys.axes}" if keys.channels else ""
    return f"cqsa.patches({argument}, 1{axes})"


def _other_grid_error(argument: str, geometry: PatchGeometry, keys: PatchGeometry) -> ArgumentError:
    remedy = f"Pass cqsa.patches(array, 1), with an array or axes= that give the grid {keys.grid}."
    if len(geometry.grid) < len(keys.grid):
        remedy += f" To repeat it along other axes, take np.broadcast_to(array, {keys.grid})."
    found = f"patches of the grid {shape_text(geometry.grid)}"
    sentence = (
        f"its patches have the grid {shape_text(geometry.grid)}, but those of k have the grid {shape_text(keys.grid)}"
    )
    return ArgumentError(argument, found, f"the grid of k, {shape_text(keys.grid)}", remedy, sentence=sentence)


def check_windows(mask: Mask, inputs: Inputs) -> None:
    """Raise ArgumentError if ``mask`` has the window of another grid than that of patches that are q or k."""
    for name in ("q", "k"):
        geometry = geometry_of(inputs[name])
        if geometry is None:
            continue
        for window in windows_in(mask):
            if window.shape != geometry.grid:
                found = f"a window in a grid of {shape_text(window.shape)}"
                expected = f"the grid of {name}, {shape_text(geometry.grid)}"
                sentence = (
                    f"the window is for a grid of {shape_text(window.shape)}, but {name} has the grid"
                    f" {shape_text(geometry.grid)}"
                )
                remedy = f"Pass cqsa.grid_window({geometry.grid}, radius)."
                raise ArgumentError("mask", found, expected, remedy, sentence=sentence)


def check_grid_labels(arrays: Mapping[str, Argument], mask: Mask) -> None:
    """Raise ArgumentError if the names or labels of patches contradict those of the keys, with which they are paired.

    The queries may be other cells, such as those of a later time, so their labels must agree only under a window.
    """
    keys = arrays["k"]
    if not keys.is_patches:
        return
    for name, array in arrays.items():
        if not array.is_patches or has_same_cells(array, keys):
            continue
        if name != "q":
            _check_axes(_grid_axes(array), _grid_axes(keys), array.role, of_channels=False)
        elif windows_in(mask):
            check_axes(_grid_axes(array), _grid_axes(keys), name, "k", _LIKE_KEYS)
            _check_orientation(_grid_axes(array), _grid_axes(keys))
        else:
            _check_orientation(_axes_within_patches(array), _axes_within_patches(keys))


def _axes_within_patches(patches: Argument) -> list[Axis]:
    """Return the axes along which a patch has several cells. The others do not affect the order of its elements."""
    sizes = patches.given.geometry.sizes
    return [axis for axis, size in zip(_grid_axes(patches), sizes, strict=False) if size > 1]


def _check_orientation(axes: list[Axis], key_axes: list[Axis]) -> None:
    """Raise ArgumentError if the grid of q is that of k transposed or mirrored, whichever cells they have."""
    if len(axes) != len(key_axes):
        return
    names = [Axis(axis.name) for axis in axes]  # without their labels
    key_names = [Axis(axis.name) for axis in key_axes]
    check_axes(names, key_names, "q", "k", _LIKE_KEYS)
    for axis, key_axis in zip(axes, key_axes, strict=True):
        with comparing("q", "k"):
            is_mirrored = _are_opposed(axis.labels, key_axis.labels)
        if is_mirrored:
            sentence = f"the labels of {axis.name!r} run in opposite directions in q and k, so their grids are mirrored"
            raise ArgumentError("q", "a mirrored grid", "the directions of k", _LIKE_KEYS, sentence=sentence)


def _are_opposed(labels: Any, key_labels: Any) -> bool:
    if labels is None or key_labels is None:
        return False
    if len(labels) == len(key_labels) and first_difference(labels, key_labels) is None:
        return False
    return _direction(labels) * _direction(key_labels) < 0


def _direction(labels: Any) -> int:
    """Return 1 if numbers or times rise, -1 if they fall, and else 0. They may jump back once, as longitudes do."""
    values = np.asarray(labels[:WINDOW])
    if values.dtype.kind not in "iufmM":
        return 0
    rises = np.count_nonzero(values[1:] > values[:-1])
    falls = np.count_nonzero(values[1:] < values[:-1])
    if min(rises, falls) > 1 or rises == falls:
        return 0
    return 1 if rises > falls else -1


def check_channel_labels(matched: Mapping[str, Argument], inputs: Inputs, trusts_files: Callable[[], bool]) -> None:
    """Raise ArgumentError if the names or labels of the channels of q contradict those of k.

    If only one of the two is patches, the vectors of the other count as one axis of channels.
    """
    q = matched["q"]
    k = matched["k"]
    if not (q.is_patches or k.is_patches) or has_same_cells(q, k):
        return
    axes = _channel_axes(q, inputs.q)
    key_axes = _channel_axes(k, inputs.k)
    if len(axes) != len(key_axes):  # some were flattened, and no axis stands for another
        return
    _check_axes(axes, key_axes, "q", of_channels=True)
    for axis, key_axis in zip(axes, key_axes, strict=True):
        if axis.name is None or key_axis.name is None:
            continue
        if axis.is_comparable_with(key_axis):  # unlike channels of 4 x 3 beside channels of 12
            check_column_names(axis.labels, key_axis.labels, "q", "k", trusts_files)


def _channel_axes(array: Argument, source: TokenSource) -> list[Axis]:
    """Return the names and labels of the axes within a row; nothing if the array has none.

    An axis of length 1 may stand anywhere, so it is left out beside longer ones.
    """
    axes = axes_of(array.cells)
    if array.is_patches:
        geometry = array.given.geometry
        long_axes = [axis for axis in geometry.channel_axes if geometry.array_shape[axis] > 1]
        return [axes[axis] for axis in long_axes or geometry.channel_axes] if axes else []
    return [axis for axis, letter in zip(axes, source.layout.name, strict=False) if letter == "d"]


def has_same_cells(array: Argument, other: Argument) -> bool:
    """Whether both are patches of the same array, with the same axes as their grid."""
    if not (array.is_patches and other.is_patches):
        return False
    return array.given.geometry.axes == other.given.geometry.axes and array.cells.identity == other.cells.identity


def _grid_axes(patches: Argument) -> list[Axis]:
    """Return the names and labels of the axes of the grid; nothing if its array has none."""
    axes = axes_of(patches.cells)
    return [axes[axis] for axis in patches.given.geometry.axes] if axes else []


def _check_axes(axes: list[Axis], key_axes: list[Axis], argument: str, *, of_channels: bool) -> None:
    part, unit = ("channels", "channel") if of_channels else ("grid", "cell")
    remedy = f"Patches are paired {unit} by {unit}. Transpose or reindex the array like that of k first."
    remedy += " To pair them by position, pass its .values."
    names = tuple(axis.name for axis in axes)
    key_names = tuple(axis.name for axis in key_axes)
    for axis, key_axis in zip(axes, key_axes, strict=False):
        if axis.name != key_axis.name and axis.name in key_names and not is_generated(axis.name):
            expected = f"the order of k, {key_names}"
            sentence = f"the axes of its {part} are {names}, but k has them in the order {key_names}"
            raise ArgumentError(argument, f"the axes {names} of its {part}", expected, remedy, sentence=sentence)
        if axis.name is None or key_axis.name is None:
            continue
        check_labels(axis, key_axis, argument, "k", remedy, of_features=of_channels)


def with_grid(output: Output, inputs: Inputs, reduction: Reduction) -> Output:
    """Return an ``output`` whose rows are patches with the axes of their grid."""
    row_input, feature_input = reduction.labelled_like(output.name)
    geometry = geometry_of(inputs[row_input])
    assert geometry is not None
    vector: tuple[int, ...] = output.shape[3:] if "d" in output.layout.name else ()
    features = geometry_of(inputs.named.get(feature_input))
    if features is not None and features.is_single_cell:
        vector = features.channels
    return replace(output, grid=GridAxes(geometry.grid, vector))


class AxisOrigin(NamedTuple):
    """The axis ``number`` of the array of an ``input``, which is "" if no input has that axis.

    ``letter`` is "n" for an axis of the grid, and else "d". One that ``is_of_cells`` belongs to the array of patches.
    """

    letter: str
    input: str = ""
    number: int = 0
    is_of_cells: bool = False


def axis_origins(output: Output, inputs: Inputs, reduction: Reduction) -> list[AxisOrigin]:
    """Return where each axis of an ``output`` with a grid comes from."""
    assert output.grid is not None
    row_input, feature_input = reduction.labelled_like(output.name)
    geometry = geometry_of(inputs[row_input])
    assert geometry is not None
    origins = [AxisOrigin("n", row_input, axis, is_of_cells=True) for axis in geometry.axes]
    source = inputs.named.get(feature_input)
    features = geometry_of(source)
    if features is not None and features.is_single_cell:
        return origins + [AxisOrigin("d", feature_input, axis, is_of_cells=True) for axis in features.channel_axes]
    if source is not None and features is None and "d" in source.layout.name:
        return [*origins, AxisOrigin("d", feature_input, source.layout.name.index("d"))]
    return origins + [AxisOrigin("d")] * len(output.grid.vector)


def max_file_rank(out: str) -> int:
    """Return the largest number of axes with which a grid in a file of this name can be read."""
    return MAX_FILE_RANK if extension_of(out) in (".npy", ".safetensors") else MAX_GRID_RANK


def check_file_rank(output: Output, out: str) -> None:
    """Raise ArgumentError if an output with a grid has more axes than an array in the file ``out`` may have."""
    shape = output.physical_shape
    max_rank = max_file_rank(out)
    if len(shape) > max_rank:
        found = f"a path for {output.name} of shape {shape}"
        remedy = "Leave it out, or pass an array of that shape, such as a memory map or an h5py dataset."
        if len(shape) == MAX_GRID_RANK:
            remedy = f"Name an HDF5, netCDF or Zarr file, which can hold {MAX_GRID_RANK}."
        sentence = f"the result has the shape {shape}, but such a file can hold at most {max_rank} dimensions"
        raise ArgumentError("out", found, f"at most {max_rank} dimensions in a new file", remedy, sentence=sentence)
