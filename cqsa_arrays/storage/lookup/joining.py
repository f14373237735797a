"""Join the descriptions of parts to that of one array, and check that they fit. Does no input or output."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from ...system.errors import ArgumentError
from ...system.units import counted
from ...system.wording import Choice, Phrase
from ..base.dtypes import BFLOAT16, common_dtype
from ..base.layout import LAYOUTS, transposing_advice
from ..base.placement import Placement, Runs, whole
from ..metadata.encoding import Encoding
from ..metadata.quantities import check_units
from ..sources.stored_array import JOINED, StoredArray
from .origins import conversion_advice, counted_from, shared_time_unit


class Span(NamedTuple):
    """``length`` tokens of part number ``part``, from its token ``first`` on."""

    part: int
    first: int
    length: int


def joined(
    parts: Sequence[StoredArray], folder: str, pattern: str, argument: str, *, is_grid: bool = False
) -> StoredArray:
    """Return the array of ``parts``, which are in or below ``folder``. ``pattern`` is empty for a list.

    Raises ArgumentError, naming a part, if no layout could join them. ``check_fit`` decides for the final layout.
    """
    filled = [part for part in parts if 0 not in part.shape]
    if not filled:
        found = f"{pattern or parts[0].place}, whose parts have no elements"
        sentence = f"the parts of {pattern or parts[0].place} have no elements"
        raise ArgumentError(argument, found, "an array", sentence=sentence)
    model = _usual_part(filled)
    for part in filled:
        _check_alike(part, model, argument)
    _refuse_unmarked_bits(filled, argument)
    time_unit = shared_time_unit(filled, argument)
    units = common_units(filled, argument) if time_unit is None else filled[0].units
    parts = [counted_from(part, time_unit) for part in parts]
    filled = [part for part in parts if 0 not in part.shape]
    array = StoredArray(
        path=folder, name=model.name, shape=model.shape, layout=model.layout, dtype=_joined_dtype(filled), kind=JOINED,
        chunks=None, filters=(), offset=None, not_mapped="in parts", file_size=sum(part.file_size for part in parts),
        file_mtime_ns=0, opaque=any(part.opaque for part in filled), unreadable=unreadable_part(filled),
        dimensions=filled[0].dimensions, units=units, parts=tuple(parts), pattern=pattern, is_grid=is_grid,
        time_unit=time_unit,
    ).in_layout(model.layout)  # fmt: skip
    array = replace(array, reversed_by=next((part.reversed_by for part in filled if part.reversed_by), ""))
    varying_axes = {axis for part in filled for axis, length in enumerate(part.shape) if length != model.shape[axis]}
    if len(varying_axes) > 1:
        check_fit(array, argument)
    return array


def _usual_part(parts: Sequence[StoredArray]) -> StoredArray:
    """Return the first part of the most frequent rank and layout, so that errors name the odd one."""
    [(layout, _)] = Counter(part.layout for part in parts).most_common(1)
    return next(part for part in parts if part.layout == layout)


def _check_alike(part: StoredArray, model: StoredArray, argument: str) -> None:
    """Raise ArgumentError unless both parts have the same axes."""
    if len(part.shape) != len(model.shape):
        expected = f"{len(model.shape)} dimensions, as {model.place} has"
        found = f"the part {part.place} of shape {part.shape}"
        sentence = (
            f"the part {part.place} has the shape {part.shape}, but {model.place} has"
            f" {counted(len(model.shape), 'dimension')}"
        )
        raise ArgumentError(argument, found, expected, "Leave it out.", sentence=sentence)
    if part.layout != model.layout:
        remedy = Phrase.of("Leave it out, or pass ", Choice("layout", ...), " for all parts.")
        expected = f"{model.layout}, as {model.place} has"
        found = f"the part {part.place} in the layout {part.layout}"
        sentence = f"the part {part.place} has the layout {part.layout}, but {model.place} has {model.layout}"
        raise ArgumentError(argument, found, expected, remedy, sentence=sentence)


def _refuse_unmarked_bits(parts: Sequence[StoredArray], argument: str) -> None:
    """Raise ArgumentError for 16-bit integers beside bfloat16, which most formats store as such integers."""
    marked = next((part for part in parts if part.dtype == BFLOAT16), None)
    unmarked = next((part for part in parts if part.dtype.name in ("uint16", "int16")), None)
    if marked is not None and unmarked is not None:
        found = f"the part {unmarked.place} of type {unmarked.dtype.name}"
        sentence = f"the part {unmarked.place} has the type {unmarked.dtype.name}, but {marked.place} has bfloat16"
        remedy = "If it holds the bits of bfloat16, add the attribute dtype='bfloat16'. Otherwise store it as floats."
        raise ArgumentError(argument, found, "bfloat16 in all parts", remedy, sentence=sentence)


def _joined_dtype(parts: Sequence[StoredArray]) -> np.dtype:
    """Return the narrowest type that holds the values of all parts."""
    dtypes = {part.value_dtype for part in parts}
    if len(dtypes) == 1:
        return dtypes.pop()
    return np.result_type(*dtypes) if all(dtype.kind in "biu" for dtype in dtypes) else common_dtype(dtypes)


def with_encodings(array: StoredArray, change: Callable[[Encoding], Encoding]) -> StoredArray:
    """Return ``array`` with ``change`` applied to its encoding, or to those of its parts."""
    if array.kind != JOINED:
        return array if array.encoding is None else replace(array, encoding=change(array.encoding))
    parts = tuple(with_encodings(part, change) for part in array.parts)
    return replace(array, parts=parts, dtype=_joined_dtype([part for part in parts if 0 not in part.shape]))


def unreadable_part(parts: Sequence[StoredArray]) -> str | None:
    """Return why the first unreadable part cannot be read; None if all can."""
    return next((f"in {part.place}, {part.unreadable}" for part in parts if part.unreadable), None)


def common_units(parts: Sequence[StoredArray], argument: str) -> str | None:
    """Return the units that most parts state. Raises ArgumentError for a part whose units are known to differ."""
    counts = Counter(part.units for part in parts if part.units is not None)
    if not counts:
        return None
    first_by_units = {part.units: part for part in reversed(parts)}
    usual, *others = (units for units, _ in counts.most_common())
    for units in others:
        part = first_by_units[units]
        model = first_by_units[usual]
        check_units(units, usual, f"{argument}, part {part.place}", model.place, conversion_advice(part, model))
    return usual


def check_fit(array: StoredArray, argument: str) -> None:
    """Raise ArgumentError, naming a part, unless the parts of a pattern or list differ only in their tokens."""
    if array.kind != JOINED:
        return
    axis = array.token_axis
    shapes = {number: part.shape for number, part in enumerate(array.parts) if array.part_tokens(part)}
    others = {number: shape[:axis] + shape[axis + 1 :] for number, shape in shapes.items()}
    counts = Counter(others.values())
    if len(counts) == 1:
        return
    [(usual, _)] = counts.most_common(1)
    model = next(array.part(number) for number in others if others[number] == usual)
    odd = next(array.part(number) for number in others if others[number] != usual)
    found = f"the part {odd.place} of shape {odd.shape}"
    free_axis = f"in the number of tokens (the axes are {array.layout.axes})"
    if array.is_grid:
        shown_axis = repr(model.dimensions[axis]) if model.dimensions else f"axis {axis}"
        free_axis = f"along {shown_axis}"
    varying_axes = [other for other, lengths in enumerate(zip(*shapes.values(), strict=True)) if len(set(lengths)) > 1]
    remedy = Phrase.of("Leave it out.")  # no layout or transposition helps if several axes vary
    if len(varying_axes) == 1:
        remedy = Phrase.of(
            "Leave it out, unless the parts continue along the axis that differs. ", layout_advice(array, *varying_axes)
        )
    expected = f"the shape {model.shape} of {model.place}, except {free_axis}"
    sentence = (
        f"the part {odd.place} has the shape {odd.shape}, but {model.place} has {model.shape}. They may differ only"
        f" {free_axis}"
    )
    raise ArgumentError(argument, found, expected, remedy, sentence=sentence)


def layout_advice(array: StoredArray, axis: int) -> Phrase:
    """Return a sentence on how to join the parts along ``axis``, counted as they are stored."""
    rank = len(array.shape)
    by_token_axis = {name.index("n"): name for name in LAYOUTS if len(name) == rank}
    shown_axis = rank - 1 - axis if array.transposed else axis
    begin = "To join them along it, "
    if array.is_grid:
        return Phrase.of(begin, "take the patches of the array that xarray or Dask has joined.")
    if shown_axis in by_token_axis:
        return Phrase.of(begin, "pass ", Choice("layout", by_token_axis[shown_axis]), ".")
    reversed_layout = by_token_axis.get(rank - 1 - shown_axis)
    if reversed_layout is None:
        return Phrase.of(begin, "open them with xarray.open_mfdataset and transpose: no layout has the tokens there.")
    reversal = "leave out .T" if array.transposed else transposing_advice(array.reference)
    return Phrase.of(begin, reversal, ", with ", Choice("layout", reversed_layout), ".")


def parts_fit(array: StoredArray) -> bool:
    """Whether ``check_fit`` accepts ``array``. If not, its shape has no meaning."""
    try:
        check_fit(array, "array")
    except ArgumentError:
        return False
    return True


def placements_of(array: StoredArray) -> Sequence[Placement]:
    """Return where the parts lie, on the axes as they are stored."""
    if array.virtual is not None:
        return array.virtual.placements
    axis = array.token_axis
    placements = []
    start = 0
    for number, part in enumerate(array.parts):
        tokens = array.part_tokens(part)
        if tokens:
            origin = whole(part.shape)
            placements.append(Placement(number, (*origin[:axis], Runs(start, tokens), *origin[axis + 1 :]), origin))
            start += tokens
    return placements


def token_spans(array: StoredArray) -> list[Span] | None:
    """Return the spans of which the token axis consists, in order; None if the parts lie in any other way."""
    if array.virtual is None:
        lengths = map(array.part_tokens, array.parts)
        return [Span(number, 0, length) for number, length in enumerate(lengths) if length]
    if "n" not in array.layout.name:
        return None
    axis = array.token_axis
    shape = array.as_stored.shape
    spans = []
    end = 0
    for placement in sorted(array.virtual.placements, key=lambda placement: placement.target[axis].start):
        part = array.parts[placement.part]
        if not (_is_along(placement.target, shape, axis) and _is_along(placement.origin, part.shape, axis)):
            return None
        is_same_shape = list(map(len, placement.target)) == list(map(len, placement.origin))
        if not (is_same_shape and placement.target[axis].start == end and np.can_cast(part.value_dtype, array.dtype)):
            return None
        origin = placement.origin[axis]
        spans.append(Span(placement.part, origin.start, len(origin)))
        end += len(origin)
    return spans if spans and end == shape[axis] else None


def _is_along(selection: Sequence[Runs], shape: Sequence[int], axis: int) -> bool:
    """Whether ``selection`` has consecutive indices of ``axis``, and all of the other axes."""
    if axis >= len(shape) or not selection[axis].is_consecutive:
        return False
    return all(len(runs) == shape[other] for other, runs in enumerate(selection) if other != axis)
