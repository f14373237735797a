"""Encode the chunks of a coordinate for a Zarr 3 store, a block at a time."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Sequence

import numpy as np

from ..coordinates.variable import TEXT, Variable, blocks_of

_COUNT = struct.Struct("<I")


def chunk_bytes(variable: Variable, chunk: Sequence[int], index: Sequence[int]) -> Iterator[bytes]:
    """Yield the consecutive pieces of the chunk ``index`` of ``variable``, which is padded to the shape ``chunk``.

    Texts have the codec vlen-utf8: their number, and then the length and the bytes of each.
    """
    is_text = variable.dtype == TEXT
    if is_text:
        yield _COUNT.pack(math.prod(chunk))
    for key in blocks_of(chunk, variable.block_elements):
        block = np.full([part.stop - part.start for part in key], "" if is_text else 0, variable.dtype)
        inside = tuple(
            slice(number * step + part.start, min(number * step + part.stop, length))
            for part, number, step, length in zip(key, index, chunk, variable.shape, strict=True)
        )
        if all(part.start < part.stop for part in inside):
            block[(*(slice(part.stop - part.start) for part in inside), ...)] = variable.read(inside)
        if is_text:
            yield b"".join(_COUNT.pack(len(text)) + text for text in map(str.encode, block.flat))
        else:
            yield block.tobytes()
