"""Compare the blocks of two arrays on all cores, within a fixed amount of memory, and show the progress."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from ...system.lazy_loading import LazyModule
from ...system.maps import keep_freed_heap
from ...system.ordered import in_order, threads_for

if TYPE_CHECKING:
    from ...engine import progress as bars
else:
    bars = LazyModule("...engine.progress", __package__)  # small arrays are compared without the engine

BLOCK_ELEMENTS = 1 << 20
"""The size of a block. It is part of the definition of errors: a row's median is that of its block."""
ROW_BYTES = 40
"""The memory for the norms of a row, and for their temporaries."""
# The memory for the blocks of all threads, unless two need more.
_MAX_BYTES = 64 << 20
# The temporaries of the careful arithmetic in one thread.
_CAREFUL_BYTES = 2 << 20
# A comparison of this many elements repays threads, and compiling a loop. Each row counts as ``_ROW_ELEMENTS`` more.
_LARGE_ELEMENTS = 1 << 22
_ROW_ELEMENTS = 4


def is_large(shape: tuple[int, ...]) -> bool:
    """Whether arrays of this ``shape`` are worth threads and the compiled loop."""
    return math.prod(shape[:-1]) * (shape[-1] + _ROW_ELEMENTS) >= _LARGE_ELEMENTS


def stream_blocks[Block, Result](
    blocks: Iterable[Block], compare: Callable[[Block], Result], take: Callable[[Result], int], *,
    shape: tuple[int, ...], thread_bytes: int, progress: bool | None,
) -> None:  # fmt: skip
    """Call ``take(compare(block))`` in the order of the ``blocks`` of arrays of ``shape``.

    Only ``compare`` runs in other threads, each of which needs ``thread_bytes``. ``take`` returns the number of
    elements that its block had.
    """
    threads = 1
    if is_large(shape):
        thread_bytes += _CAREFUL_BYTES
        threads = min(threads_for(thread_bytes // 2), max(2, _MAX_BYTES // thread_bytes))
        keep_freed_heap(2 * thread_bytes)
    with _progress_bar(shape, progress) as advance:
        in_order(blocks, compare, lambda _, result: advance(take(result) / math.prod(shape)), threads)


@contextmanager
def _progress_bar(shape: tuple[int, ...], progress: bool | None) -> Iterator[Callable[[float], None]]:
    """Yield the function that adds a share of the work. A bar appears only after some seconds."""
    if not is_large(shape):
        yield lambda share: None
        return
    with closing(bars.ShareBar("compare", progress, stays=False, min_delay_s=bars.DELAY_S)) as bar:
        yield bar.advance
