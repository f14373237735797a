"""Layouts: the order of the axes of a caller's array, and its view as (batch, heads, tokens, head_dim)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from operator import itemgetter
from typing import Any

import numpy as np

from ...system.errors import ArgumentError
from ...system.units import counted
from ...system.wording import Choice, Phrase

LOGICAL_AXES = "bhnd"
LAYOUTS = ("bhnd", "bnhd", "hnd", "nhd", "nd")
LSE_LAYOUTS = ("bhn", "hn", "n")
MAX_FILE_RANK = len(LOGICAL_AXES)
# A grid in one HDF5 or Zarr file may have this many axes, like (t, c, z, y, x) of OME-Zarr.
MAX_GRID_RANK = 5
# A one-dimensional array of these arguments has a number for each key, which all queries share. For other arguments,
# it has a number for each token.
PAIR_INPUTS = ("mask", "bias")
LETTERS = "The letters stand for the batch (b), the heads (h), the tokens (n) and the elements of a vector (d)."
_AXIS_NAMES = {"b": "batch", "h": "heads", "n": "tokens", "d": "head_dim"}

Shape4 = tuple[int, int, int, int]


@dataclass(frozen=True, slots=True)
class Layout:
    """An order of the axes b = batch, h = heads, n = tokens and d = head_dim; axes left out have length 1.

    Users name one of LAYOUTS. The names of dimensions may give an input any other order.
    """

    name: str

    @property
    def tokens_outside_heads(self) -> bool:
        """Whether the token axis comes before the head axis (bnhd, nhd)."""
        return "nh" in self.name

    @property
    def axes(self) -> str:
        """The axes by name: "heads x tokens x head_dim"."""
        return " x ".join(_AXIS_NAMES[axis] for axis in self.name)

    @property
    def lse_name(self) -> str:
        """Layout of the log-sum-exp for an output in this layout: bhn, hn or n, with tokens always last."""
        return "".join([axis for axis in "bhn" if axis in self.name])

    @property
    def of_result(self) -> Layout:
        """Layout of the output for queries in this layout."""
        if self.name in LAYOUTS:
            return self
        if "b" in self.name:
            return Layout("bhnd")
        return Layout("hnd" if "h" in self.name else "nd")

    @property
    def has_rows(self) -> bool:
        """Whether the axes are in the order of one of LAYOUTS, so that C order keeps the data of a token together."""
        return any(self.name == "".join(axis for axis in order if axis in self.name) for order in LAYOUTS)

    def logical(self, array: np.ndarray) -> np.ndarray:
        """View of ``array`` (in this layout) as (batch, heads, tokens, head_dim); nothing is copied.

        >>> Layout("nhd").logical(np.zeros((10, 2, 64))).shape
        (1, 2, 10, 64)
        """
        if self.name == LOGICAL_AXES:
            return array
        order, pick_lengths = _to_logical(self.name)
        return array.transpose(order).reshape(pick_lengths((*array.shape, 1)))

    def physical(self, block: np.ndarray) -> np.ndarray:
        """View of ``block``, (batch, heads, tokens, head_dim), in this layout: the inverse of ``logical``."""
        kept = [axis for axis in LOGICAL_AXES if axis in self.name]
        dropped = tuple(i for i, axis in enumerate(LOGICAL_AXES) if axis not in self.name)
        return block.squeeze(dropped).transpose([kept.index(axis) for axis in self.name])

    def logical_shape(self, shape: tuple[int, ...]) -> Shape4:
        """(batch, heads, tokens, head_dim) of an array of ``shape`` in this layout."""
        _, pick_lengths = _to_logical(self.name)
        return pick_lengths((*shape, 1))

    def physical_shape(self, logical_shape: Shape4) -> tuple[int, ...]:
        """Shape, in this layout, of an array with the given ``logical_shape``.

        Raises ArgumentError if an axis that this layout leaves out is longer than 1.

        >>> Layout("nhd").physical_shape((1, 2, 10, 64))
        (10, 2, 64)
        """
        if self.name == LOGICAL_AXES:
            return logical_shape
        for axis, length in zip(LOGICAL_AXES, logical_shape, strict=True):
            if length != 1 and axis not in self.name:
                found = f"{self.name!r} for {length} {_AXIS_NAMES[axis]}"
                expected = f"a layout with the axis {axis!r}"
                sentence = f"{self.name!r} has no {_AXIS_NAMES[axis]} axis, but the data need one of length {length}"
                raise ArgumentError("layout", found, expected, "Use 'bhnd' or 'bnhd'.", sentence=sentence)
        return self.order(logical_shape)

    def order[T](self, values: tuple[T, T, T, T]) -> tuple[T, ...]:
        """Reorder ``values``, one per logical axis, to this layout. Drops those of axes that it leaves out.

        >>> Layout("nhd").order((0, 3, 5, 0))
        (5, 3, 0)
        """
        return tuple([values[LOGICAL_AXES.index(axis)] for axis in self.name])

    def __str__(self) -> str:
        return self.name


DEFAULT_LAYOUTS = {4: Layout("bhnd"), 3: Layout("hnd"), 2: Layout("nd")}
# That of an array whose axes are not batch, heads, tokens and head_dim. It can only be read as a grid.
NO_LAYOUT = Layout("")
# Asks for the tokens along the first axis, whatever the rank of an array.
TOKENS_FIRST = Layout("n...")
_TOKENS_FIRST_BY_RANK = {4: Layout("nbhd"), 3: Layout("nhd"), 2: Layout("nd"), 1: Layout("n")}


@cache
def _to_logical(name: str) -> tuple[tuple[int, ...], Any]:
    """Return the transposition from the layout ``name`` to logical order, and a function that gives the logical shape.

    That function takes ``(*shape, 1)``. An axis that the layout leaves out has the index -1, and so gets the length 1.
    """
    places = [name.find(axis) for axis in LOGICAL_AXES]
    return tuple(place for place in places if place >= 0), itemgetter(*places)


def parse_layout(text: str | Layout | None, rank: int, argument: str) -> Layout:
    """The layout named ``text``, or the default one for ``rank`` dimensions if ``text`` is None.

    Raises ArgumentError, naming ``argument``, for an unknown layout and for one that does not fit ``rank``.

    >>> parse_layout(None, 3, "q").name
    'hnd'
    """
    if text is None and rank in DEFAULT_LAYOUTS:
        return DEFAULT_LAYOUTS[rank]
    if text is TOKENS_FIRST or text == NO_LAYOUT:
        if rank not in _TOKENS_FIRST_BY_RANK:
            raise file_rank_error(rank, argument)
        return _TOKENS_FIRST_BY_RANK[rank] if text is TOKENS_FIRST else NO_LAYOUT
    if isinstance(text, Layout):
        if len(text.name) == rank:
            return text
        text = text.name  # it may still fit a vector; else its name goes into the error
    # A mask or bias has its keys on the axis "d". Other vectors have a number for each token.
    vector_axis = "d" if argument in PAIR_INPUTS else "n"
    if rank == 1 and text in (None, "nd", vector_axis):
        return Layout(vector_axis)
    if text is None:
        remedy = "The axes are (batch, heads, tokens, head_dim), and the first two may be missing."
        raise ArgumentError(argument, f"{rank} dimensions", "1 to 4", remedy)
    if text not in LAYOUTS:
        remedy = LETTERS
        raise ArgumentError(argument, f"the layout {text!r}", f"one of {', '.join(LAYOUTS)}", remedy)
    if len(text) != rank:
        expected = f"{len(text)}, for layout {text!r}"
        sentence = f"it has {counted(rank, 'dimension')}, but the layout {text!r} has {len(text)}"
        raise ArgumentError(argument, f"{rank} dimensions", expected, _rank_advice(text, rank), sentence=sentence)
    return Layout(text)


def _rank_advice(name: str, rank: int) -> Phrase:
    """Return what to do for an array whose ``rank`` is not that of the layout ``name``."""
    if rank > len(LOGICAL_AXES) and "h" in name:
        layout = Choice("layout", "b" + name.removeprefix("b"))
        return Phrase.of(
            "No layout has several axes of batch entries or of heads. Merge the axes of each kind into one, such as"
            " groups with heads, but never the tokens with another, and pass ", layout, ".",
        )  # fmt: skip
    fitting = [layout for layout in LAYOUTS if len(layout) == rank]
    if not fitting:
        return Phrase.of(f"Reshape it to {len(name)} dimensions.")
    # The layout of a call applies to all inputs, whose ranks are not known here.
    return Phrase.of(
        f"If all inputs have {rank} dimensions, name their layout: {' or '.join(fitting)}. Otherwise reshape it to"
        f" {len(name)} dimensions."
    )


def file_rank_error(rank: int, argument: str) -> ArgumentError:
    """Return the error for a grid of more axes than its file may have."""
    expected = f"1 to {MAX_FILE_RANK} in a file, or {MAX_GRID_RANK} in a single HDF5 or Zarr file"
    sentence = (
        f"it has {rank} dimensions, but an array in a file may have 1 to {MAX_FILE_RANK}, or {MAX_GRID_RANK} in a"
        " single HDF5 or Zarr file"
    )
    remedy = "Store it with some of its axes merged."
    return ArgumentError(argument, f"{rank} dimensions", expected, remedy, sentence=sentence)


def is_grid_only(asked: str | Layout | None, rank: int) -> bool:
    """Whether an array of HDF5 or Zarr is opened with NO_LAYOUT, because only a grid can have its ``rank``."""
    return rank == MAX_GRID_RANK and asked in (None, TOKENS_FIRST, NO_LAYOUT)


def stored_layout(name: str | Layout | None, rank: int, argument: str) -> Layout:
    """The layout ``name``, which may be that of a log-sum-exp, or the default for ``rank`` axes."""
    if isinstance(name, str) and name in LSE_LAYOUTS and len(name) == rank:
        return Layout(name)
    return parse_layout(name, rank, argument)


def transposing_advice(reference: str) -> str:
    """Return the end of a sentence on how to reverse the axes of the array in a file that ``reference`` names."""
    by_array = "the .T of its array from cqsa.open"
    return f"name it {reference}.T, or pass {by_array}" if reference else f"pass {by_array}"
