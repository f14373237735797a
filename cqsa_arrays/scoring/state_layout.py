"""The layout of states in memory and files, the same for all kernels, so that one can continue another's work."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

import ml_dtypes  # noqa: F401 - registers the name "bfloat16" with NumPy
import numpy as np

from ..system.arithmetic import round_up
from ..system.caches import lazy_attribute

Array = Any  # numpy.ndarray or cupy.ndarray
# Arrays by the names of their fields: (batch, heads, rows), with a fourth axis for a field that has a width.
State = dict[str, Array]


@dataclass(frozen=True, slots=True)
class Field:
    """One array of a state or an output. Each row has ``width`` elements, or a scalar if ``width`` is None.

    A row that has seen no key holds the value ``empty``. If that is None, kernels do not read the field of such a row.
    """

    name: str
    width: int | None
    dtype: str
    empty: float | None = 0

    @property
    def shape(self) -> tuple[int, ...]:
        return () if self.width is None else (self.width,)

    @property
    def itemsize(self) -> int:
        return np.dtype(self.dtype).itemsize

    @property
    def row_bytes(self) -> int:
        return math.prod(self.shape) * self.itemsize


def part_of_state(state: State, *index: Any) -> State:
    """Return the same ``index`` of each field."""
    return {name: array[index] for name, array in state.items()}


def rows_of_state(state: State, rows: Any) -> State:
    """Return some ``rows`` of all heads."""
    return part_of_state(state, slice(None), slice(None), rows)


@dataclass(frozen=True)
class StateLayout:
    """Packs the state of some rows into one flat array of ``dtype``.

    The fields follow each other, each with all rows, and wider types come first.
    No field has a narrower type than ``dtype``.

    >>> StateLayout((Field("score", None, "float32"), Field("index", None, "int64")), "float32").row_bytes
    16
    """

    fields: tuple[Field, ...]
    dtype: str

    @lazy_attribute
    def row_bytes(self) -> int:
        """Bytes of one row, padded so that a state is aligned at whichever row it begins."""
        unit = max(field.itemsize for field in self.fields)
        return round_up(sum(field.row_bytes for field in self.fields), unit)

    @property
    def row_elements(self) -> int:
        """Number of elements of one row."""
        return self.row_bytes // np.dtype(self.dtype).itemsize

    @lazy_attribute
    def without_first(self) -> StateLayout:
        """The layout if the first field is stored elsewhere."""
        return StateLayout((replace(self.fields[0], width=0), *self.fields[1:]), self.dtype)

    def flat(self, memory: Array, shape: tuple[int, ...]) -> Array:
        """Return the part at the start of ``memory`` that holds the state of rows of ``shape``."""
        return memory.reshape(-1)[: math.prod(shape) * self.row_elements]

    def view(self, memory: Array, shape: tuple[int, ...], first: Array | None = None) -> State:
        """Return the state of rows of ``shape`` at the start of ``memory``; ``first`` replaces the first field."""
        flat = self.flat(memory, shape)
        state = {}
        start = 0
        for field in sorted(self.fields, key=lambda field: -field.itemsize):
            stop = start + math.prod(shape) * field.row_bytes // flat.itemsize
            elements = flat[start:stop]
            typed = elements if field.dtype == self.dtype else elements.view(field.dtype)
            state[field.name] = typed.reshape(*shape, *field.shape)
            start = stop
        return state if first is None else state | {self.fields[0].name: first}

    def clear(self, state: State, *, whole: bool = False) -> None:
        """Reset ``state`` to that of rows that saw no key. With ``whole``, also zero the fields no kernel reads."""
        for field in self.fields:
            if whole or field.empty is not None:
                state[field.name][...] = field.empty or 0
