"""The sources from which references read."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..storage import LazyArray, TokenSource, as_source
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
    """Return ``inputs`` as sources that are read by ``read_exactly``."""
    return Inputs(**{name: _ExactSource(one, one.dtype) for name, one in inputs.named.items()})


class Patch(NamedTuple):
    """The ``values`` (batch, heads, R, dim) of some ascending ``rows`` of an array."""

    batch: Range
    heads: Range
    rows: np.ndarray
    values: np.ndarray


def patched(
    name: str, shape: tuple[int, ...], patches: Sequence[Patch], base: TokenSource | None = None
) -> TokenSource:
    """Return the source of an array that has the ``patches``, and elsewhere the elements of ``base`` or 0."""
    dtype = base.dtype if base else patches[0].values.dtype if patches else np.dtype(np.float32)

    def read(key: tuple[slice, ...]) -> np.ndarray:
        batch, heads, tokens = (Range(part.start, part.stop) for part in key[:3])
        block = np.zeros((len(batch), len(heads), len(tokens), shape[3]), dtype)
        if base is not None:
            base.read(batch, heads, tokens, block)
        for patch in patches:
            b, h = batch & patch.batch, heads & patch.heads
            rows = slice(*patch.rows.searchsorted((tokens.start, tokens.stop)))
            if len(b) and len(h):
                values = patch.values[b.within(patch.batch), h.within(patch.heads), rows]
                block[b.within(batch), h.within(heads), patch.rows[rows] - tokens.start] = values
        return block[..., key[3]]

    return as_source(LazyArray(shape, dtype, read), name)
