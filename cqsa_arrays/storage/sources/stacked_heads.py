"""An input whose heads are read one after the other, as the tokens of fewer heads."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

import numpy as np

from ...scoring.ranges import Range
from ..base.layout import Layout, Shape4
from .source import NO_MAP, MapSupport, TokenSource, WrappedSource


def stacked_shape[S: tuple[int, ...]](shape: S, heads: int) -> S:
    """Return ``shape`` (batch, heads, tokens, ...) with the same tokens in this many ``heads``.

    >>> stacked_shape((1, 200, 300, 2), 1)
    (1, 1, 60000, 2)
    """
    return cast(S, (shape[0], heads, shape[1] * shape[2] // heads, *shape[3:]))


class StackedHeads(WrappedSource, TokenSource):
    """The ``original``, reshaped in C order to this many ``heads``."""

    original: TokenSource

    def __init__(self, original: TokenSource, heads: int) -> None:
        self.original = original
        self.take_facts_of(original)
        self.shape = stacked_shape(original.shape, heads)
        self.dtype = original.dtype
        self.layout = Layout("bhnd")
        self.description = original.description
        self.cell = _stacked_cell(original)
        self.content_key = None if original.content_key is None else (original.content_key, heads)

    def mapping(self) -> MapSupport:
        return NO_MAP

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return self.original.staging_bytes(compute_dtype)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        head_tokens = self.original.shape[2]
        for head in range(heads.start, heads.stop):
            places = tokens.shifted(head * self.shape[2])
            for some in _boxes(places, head_tokens):
                first_head, first_token = divmod(some.start, head_tokens)
                of_heads = Range(first_head, first_head + max(1, len(some) // head_tokens))
                of_tokens = Range(first_token, first_token + min(len(some), head_tokens))
                rows = out[:, head - heads.start, some.within(places)]
                box = rows.reshape(len(batch), len(of_heads), len(of_tokens), -1)  # splitting an axis gives a view
                self.original.read(batch, of_heads, of_tokens, box)


def unstacked(source: TokenSource) -> TokenSource:
    """Return ``source`` with the heads that the caller has given it."""
    return source.original if isinstance(source, StackedHeads) else source


def _stacked_cell(original: TokenSource) -> Shape4:
    """Return the smallest unit of consecutive tokens that cuts no chunk of the ``original``."""
    _, chunk_heads, chunk_tokens, dim = original.cell
    if chunk_heads == 1 and original.shape[2] % chunk_tokens == 0:
        return 1, 1, chunk_tokens, dim
    return 1, 1, chunk_heads * original.shape[2], dim


def _boxes(places: Range, head_tokens: int) -> Iterator[Range]:
    """Cut ``places`` into the end of a head, whole heads, and the beginning of a head. Empty parts are left out.

    >>> [(part.start, part.stop) for part in _boxes(Range(7, 34), 10)]
    [(7, 10), (10, 30), (30, 34)]
    """
    whole_start = min(places.start + -places.start % head_tokens, places.stop)
    whole_stop = max(places.stop - places.stop % head_tokens, whole_start)
    parts = Range(places.start, whole_start), Range(whole_start, whole_stop), Range(whole_stop, places.stop)
    return filter(len, parts)
