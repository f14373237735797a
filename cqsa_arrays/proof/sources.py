"""The sources from which references read."""

from __future__ import annotations

from typing import Any

import numpy as np

from ..scoring.ranges import Range
from ..storage import unconverted
from ..storage.converted import ConvertedSource
from ..storage.dtypes import BFLOAT16, SUPPORTED
from ..storage.inputs import Inputs


def read_exactly(source: Any, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
    """Do what ``source.read`` does, but leave the conversion of 16-bit floats to NumPy, not to the code of jobs."""
    source = source.original if type(source) is ConvertedSource else source
    if (dtype := getattr(source, "dtype", out.dtype)) == out.dtype or dtype not in (SUPPORTED["float16"], BFLOAT16):
        source.read(batch, heads, tokens, out)
        return
    source.read(batch, heads, tokens, stored := np.empty(out.shape, dtype))
    with np.errstate(invalid="ignore"):  # signaling NaN
        out[...] = stored


class _ExactSource(ConvertedSource):
    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        read_exactly(self.original, batch, heads, tokens, out)


def exact_sources(inputs: Inputs) -> Inputs:
    """Return ``inputs`` as the caller gave them, in their promoted types. They are read by ``read_exactly``."""
    return Inputs(**{name: _ExactSource(unconverted(one), one.dtype) for name, one in inputs.named.items()})
