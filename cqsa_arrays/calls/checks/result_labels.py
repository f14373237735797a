"""Refuse an array that stands for a result, if its labels contradict those that the inputs give the result."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...planner.protocols import Reshaping
from ...storage import Output
from ...storage.arguments.pairing import Axis, axes_of, check_axes
from ..grids import AxisOrigin, axis_origins
from ..request import Pass


def check_result_labels(passes: Sequence[Pass], arrays: Mapping[str, Any], argument: str) -> None:
    """Raise ArgumentError if the dimensions or labels of ``arrays``, by the names of outputs, contradict the inputs."""
    remedy = "Give both the same order, with transpose() or reindex(). To pair by position, pass the inputs' .values."
    producers = {output.name: (checked, output) for checked in passes for output in checked.outputs}
    for name in filter(producers.__contains__, arrays):
        axes = axes_of(arrays[name])
        if axes:
            check_axes(axes, _result_axes(*producers[name]), argument, "the input", remedy)


def _result_axes(checked: Pass, output: Output) -> list[Axis]:
    """Return the axes that a labelled result has: those of the input of its rows, and of that of its features."""
    reduction = checked.request.reduction
    if output.grid is not None:
        return [_origin_axis(checked, origin) for origin in axis_origins(output, checked.inputs, reduction)]
    row_input, feature_input = reduction.labelled_like(output.name)
    axes = _input_axes(checked, row_input)
    axes["d"] = _input_axes(checked, feature_input).get("d", Axis()) if feature_input else Axis()
    if Reshaping.of(reduction).mixed_heads:
        axes["h"] = Axis()
    return [axes.get(letter, Axis()) for letter in output.layout.name]


def _origin_axis(checked: Pass, origin: AxisOrigin) -> Axis:
    """Return the axis of an input that an output with a grid has."""
    if not origin.input:
        return Axis()
    if not origin.is_of_cells:
        return _input_axes(checked, origin.input).get("d", Axis())
    axes = axes_of(checked.request.argument(origin.input).cells)
    return axes[origin.number] if axes else Axis()


def _input_axes(checked: Pass, name: str) -> dict[str, Axis]:
    """Return the axes of an input by their letters."""
    request = checked.request
    layout = checked.inputs[name].layout
    array = request.argument(name).opened(None, request.options).joined_in(layout)
    return dict(zip(layout.name, axes_of(array), strict=False))
