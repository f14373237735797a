"""Inputs of which only the form is known, so that a call can be planned before its file is written."""

from __future__ import annotations

import os
from dataclasses import dataclass

import numpy as np

from ...scoring.ranges import Range
from ...system.disks import absolute_path
from ...system.errors import StorageError
from ..base.layout import Layout
from ..sources.source import MapSupport, SourceMaker, TokenSource
from ..sources.stored_array import Output, place_of
from .contiguous import map_support, row_window_bytes


@dataclass(frozen=True)
class DeclaredArray(SourceMaker):
    """The contiguous ``array`` that a file named ``path`` would hold. It can be planned for, but not read."""

    path: str
    array: Output

    def source(self, argument: str, layout: str | Layout | None) -> TokenSource:
        """Return its source, which has the layout of ``array``."""
        return DeclaredSource(self.path, self.array)


class DeclaredSource(TokenSource):
    """Tells the planner what a ``ContiguousSource`` of the same array would."""

    def __init__(self, path: str, array: Output) -> None:
        self._array = array
        self._folder = os.path.dirname(absolute_path(path))
        self._label = place_of(os.path.basename(path), f"/{array.name}")
        self.shape = array.shape
        self.dtype = array.dtype
        self.layout = array.layout
        self.cell = 1, array.rows(0).row_shape[0], 1, array.shape[3]
        self.description = f"{self._label}, contiguous"
        self.identity = {"shape": list(array.physical_shape), "dtype": array.dtype.name}

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return self._array.staging_bytes

    def mapping(self) -> MapSupport:
        return map_support(self._folder, row_window_bytes(self._array.rows(0)))

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        raise StorageError(f"{self._label} has not been written, so it can only be planned for.")
