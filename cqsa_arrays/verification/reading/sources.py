"""The sources from which references read."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...storage import LazyArray, TokenSource, describe_argument
from ...storage.base.dtypes import BFLOAT16, SUPPORTED
from ...storage.grids.source import KEYS, copy_lazy_arrays, patches_in, share_decoded_chunks
from ...storage.sources.converted import ConvertedSource
from ...storage.sources.inputs import Inputs
from .patches import ReferenceKeyCells, ReferencePatches


def read_exactly(source: Any, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
    """Read like ``source.read``, but let NumPy convert 16-bit floats: a reference shares no code with the kernels."""
    if type(source) is ConvertedSource:
        source = source.original
    dtype = getattr(source, "dtype", out.dtype)
    if dtype == out.dtype or dtype not in (SUPPORTED["float16"], BFLOAT16):
        source.read(batch, heads, tokens, out)
        return
    stored = np.empty(out.shape, dtype)
    source.read(batch, heads, tokens, stored)
    with np.errstate(invalid="ignore"):  # signaling NaN
        out[...] = stored


class _ExactSource(ConvertedSource):
    def __init__(self, original: TokenSource) -> None:
        super().__init__(original, original.dtype)
        self._unconverted = original.original if type(original) is ConvertedSource else original
        self.column_unit = self._unconverted.column_unit

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        return self._unconverted.read_columns(batch, heads, tokens, columns)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        read_exactly(self.original, batch, heads, tokens, out)


def exact_sources(inputs: Inputs) -> Inputs:
    """Return ``inputs`` as sources that are read by ``read_exactly``."""
    share_decoded_chunks(inputs.named.values())
    copy_lazy_arrays(inputs.named.values())
    return Inputs(**{name: _exact_source(source) for name, source in inputs.named.items()})


def _exact_source(source: TokenSource) -> TokenSource:
    patches = patches_in(source)
    if patches is None:
        return _ExactSource(source)
    if patches.layout == KEYS:
        return ReferenceKeyCells(patches, source.dtype)
    return ReferencePatches(patches, source.dtype)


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
    if base:
        dtype = base.dtype
    elif patches:
        dtype = patches[0].values.dtype
    else:
        dtype = np.dtype(np.float32)

    def read(key: tuple[slice, ...]) -> np.ndarray:
        batch, heads, tokens = (Range(part.start, part.stop) for part in key[:3])
        block = np.zeros((len(batch), len(heads), len(tokens), shape[3]), dtype)
        if base is not None:
            base.read(batch, heads, tokens, block)
        for patch in patches:
            common_batch = batch & patch.batch
            common_heads = heads & patch.heads
            if not len(common_batch) or not len(common_heads):
                continue
            in_block = slice(*patch.rows.searchsorted((tokens.start, tokens.stop)))  # ``patch.rows`` ascend
            values = patch.values[common_batch.within(patch.batch), common_heads.within(patch.heads), in_block]
            rows = patch.rows[in_block] - tokens.start
            block[common_batch.within(batch), common_heads.within(heads), rows] = values
        return block[..., key[3]]

    return describe_argument(LazyArray(shape, dtype, read), name).tokens()
