"""Encode the chunks of a coordinate for a Zarr 3 store, a block at a time."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from ...system.errors import CqsaError
from ..metadata.coordinate_variable import TEXT, Key, UnfitCoordinateError, Variable, blocks_of

_COUNT = struct.Struct("<I")
# The chunks of the labels of a dimension have this many blocks. Calls read such labels in short slices.
_CHUNK_BLOCKS = 4


def chunk_of(variable: Variable, chunk_lengths: Mapping[str, int]) -> list[int]:
    """Return the shape of its chunks. xarray expects those of the outputs, except in the labels of a dimension."""
    if variable.dimensions != (variable.name,):
        axes = zip(variable.dimensions, variable.shape, strict=True)
        return [chunk_lengths.get(dimension, length) for dimension, length in axes]  # no output has vertices
    [length] = variable.shape
    count = math.ceil(length / (_CHUNK_BLOCKS * variable.block_elements))
    return [math.ceil(length / count)]


def chunk_bytes(variable: Variable, chunk: Sequence[int], index: Sequence[int]) -> Iterator[bytes]:
    """Yield the consecutive pieces of the chunk ``index`` of ``variable``, which is padded to the shape ``chunk``.

    Texts have the codec vlen-utf8: their number, and then the length and the bytes of each. Raises
    UnfitCoordinateError if the input cannot be read.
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
            corner: Any = (*(slice(part.stop - part.start) for part in inside), ...)
            block[corner] = _read(variable, inside)
        if is_text:
            yield b"".join(_COUNT.pack(len(text)) + text for text in map(str.encode, block.flat))
        else:
            yield block.tobytes()


def _read(variable: Variable, key: Key) -> np.ndarray:
    try:
        return variable.read(key)
    except CqsaError as error:  # a failure to write has the same type, and must end the call
        raise UnfitCoordinateError(str(error)) from error
