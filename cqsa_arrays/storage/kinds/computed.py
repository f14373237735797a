"""Arrays that are computed as they are read: those of Dask, and our own patches."""

from __future__ import annotations

from typing import Any

import numpy as np

from ...system.errors import ArgumentError
from ...system.library_internals import dask_prototype
from ..base.layout import Layout
from ..metadata.conventions import has_base, library_of, owner_of_attributes
from ..metadata.encoding import UnappliedType, unapplied_type
from ..sources.source import SourceMaker, TokenSource
from .argument import Argument


class DaskArray(Argument):
    """An array or another collection of Dask."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return library_of(given) == "dask"

    def check_open(self) -> None:
        super().check_open()
        if has_base(self.given, "Delayed"):  # it claims every attribute
            remedy = f"Pass dask.array.from_delayed({self.role}, shape, dtype)."
            raise ArgumentError(self.role, "a delayed value of Dask", "an array with a shape", remedy)

    @property
    def is_copied(self) -> bool:
        return hasattr(self.given, "to_zarr")  # other collections lack it

    def unapplied_types(self, dtype: np.dtype) -> set[UnappliedType | None]:
        """It has no attributes, unlike the array that it slices."""
        if dtype.kind not in "iu":
            return {None}
        return {unapplied_type(owner_of_attributes(dask_prototype(self.given)), dtype, None)}


class MadeSource(Argument):
    """An input that opens its own source, as patches do."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return isinstance(given, SourceMaker)

    def _open_tokens(self, layout: str | Layout | None) -> TokenSource:
        source: TokenSource = self.given.source(self.role, layout)
        return source
