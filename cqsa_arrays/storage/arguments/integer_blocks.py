"""Read an array of integers block by block, such as the ids of a billion tokens.

The values and the refusals are those of ``parameters.as_integers``, which reads the array whole.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from ..base.tiles import Box, key_of, split, tile_shape, whole
from ..kinds.describe import describe_argument
from ..libraries.sliced import LazyArray
from .parameters import check_integers

# A block has about this many elements, or one chunk. It is long enough that opening a file for it costs little.
BLOCK_ELEMENTS = 1 << 20


@contextmanager
def opened_integers(values: Any, argument: str, remedy: str) -> Iterator[LazyArray | np.ndarray]:
    """Open ``values`` for ``blocks_of``. Integers in a file stay there, and each block is checked when it is read."""
    with ExitStack() as files:
        stored = describe_argument(values, argument).stored_integers(files)
        if stored is not None:
            yield replace(stored, read=partial(_checked_block, stored, argument, remedy))
            return
    array = describe_argument(values, argument).values()
    check_integers(array, argument, remedy)
    yield array


def blocks_of(array: LazyArray | np.ndarray) -> Iterator[tuple[Box, np.ndarray]]:
    """Yield boxes of whole chunks that tile ``array`` in C order, each with its values in their own type."""
    chunks = array.chunks if isinstance(array, LazyArray) else None
    tile = tile_shape(array.shape, 1, chunks, max_bytes=BLOCK_ELEMENTS)
    for box in split(whole(array.shape), tile):
        yield box, array[key_of(box)]


def _checked_block(array: LazyArray, argument: str, remedy: str, key: tuple[slice, ...]) -> np.ndarray:
    block = array[key]
    check_integers(block, argument, remedy)  # its attributes may have turned the stored integers into floats
    return block
