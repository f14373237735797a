"""Inputs with fill values, which become NaN block by block."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ..scoring.ranges import Range
from .conventions import decode_missing
from .converted import ConvertedSource
from .source import TokenSource


class MissingAsNan(ConvertedSource):
    """A TokenSource that applies ``decode_missing`` to the blocks of ``original``."""

    def __init__(self, original: TokenSource, marks: Mapping[str, Any], label: str) -> None:
        super().__init__(original, original.dtype)
        self._marks, self._label, self.description = marks, label, original.description

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """That of the original: the flags of a box are smaller, and are made after its buffer is freed."""
        return self.original.staging_bytes(compute_dtype)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        self.original.read(batch, heads, tokens, out)
        for _, target in self._grid.targets(batch, heads, tokens, out):
            decode_missing(target, self.dtype, self._marks, self._label)


def with_missing(source: TokenSource, marks: Mapping[str, Any], label: str) -> TokenSource:
    """Return ``source`` with the attributes ``marks``, from ``missing_marks``, applied."""
    return MissingAsNan(source, marks, label) if marks else source
