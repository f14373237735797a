"""Divides a described call into work items, and has the thread pool compute them."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

import numpy as np

from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from .addresses import state_fields
from .attend import attend_panels
from .code import address_of, host_tile
from .descriptor import Descriptor
from .join import join
from .panels import LAYER_BYTES
from .reader import NO_STREAM, KeyStream
from .records import AttentionCall
from .rows import attend_rows
from .thread_pool import run_items
from .tiles import LEAST_KEYS, SHARING_PANELS, room_panels, segment_keys

# With fewer items for each thread, some would wait for others at the end. With ``MANY_ITEMS``, their order no longer
# matters, and each thread takes neighbouring ones, which share keys and pages of the output.
ITEMS_PER_THREAD, MANY_ITEMS = 16, 64
# The time of a pair's exponential, in operations, and the number of rows that take as long as reading the keys.
EXP_FLOPS, READING_ROWS = 32, 4
# acc, m and l of a state; or the output, any log-sum-exp, and None.
Targets = tuple[np.ndarray, np.ndarray | None, np.ndarray | None]
# Gets the tokens of rows that one head has finished.
Done = Callable[[Range], None] | None


@lru_cache
def load_item_code(dtype: str, by_rows: bool, biased: bool) -> int:
    """Compile or load the code of a work item, and return its address. Raises MemoryError."""
    return address_of(attend_rows, dtype, biased) if by_rows else address_of(attend_panels, dtype)


@lru_cache(maxsize=256)
def work_items(dtype: str, shape: tuple[int, ...], threads: int, max_panels: int = 0) -> tuple[int, int, int]:
    """Return the rows of a work item, and the panels and bytes of its scratch, for ``Descriptor.shape``."""
    (batches, heads, rows, *dims), tile = shape, host_tile(dtype)
    heads, panels, max_panels = batches * heads, -(-rows // tile.rows), max_panels or room_panels(tile, rows, *dims)
    groups = min(-(-ITEMS_PER_THREAD * threads // heads), panels // SHARING_PANELS)
    groups = max(groups, -(-panels // max_panels), -(-threads // heads))
    if heads < threads:
        groups += -groups % (threads // heads)
    return -(-panels // groups) * tile.rows, max_panels, tile.panel_bytes(max_panels, *dims)


def compute(
    inputs: Descriptor,
    targets: Targets,
    threads: int,
    whole: tuple[int, int],
    done: Done = None,
    max_panels: int = 0,
    scratches: np.ndarray | None = None,
    stream: KeyStream | None = None,
) -> None:
    """Compute the attention of ``inputs``. ``acc`` is not read for rows that have seen no key yet.

    ``whole`` is the number of rows of a whole step and of keys of the problem, by which keys are divided into segments.
    ``scratches`` has the address of each thread's scratch, for ``max_panels`` panels; by default the pool's is used.
    With a ``stream``, the only key block of ``inputs`` gives no more than shapes and strides.
    """
    batches, heads, rows, head_dim, value_dim = shape = inputs.shape
    (acc, m, normalizer), keys, segments = targets, inputs.key_tokens or 1, 1
    if whole[1] >= LEAST_KEYS:
        keys = segment_keys(host_tile(inputs.dtype), batches * heads, whole[0], value_dim, whole[1], keys)
        segments = -(-inputs.key_tokens // keys) or 1
    if segments > 1:
        parts = BlockStatistics.empty((segments, batches, heads, rows), value_dim, inputs.dtype)
        shape = segments * batches, *shape[1:]
        acc, m, normalizer = (x.reshape(shape[0], *x.shape[2:]) for x in (parts.acc, parts.m, parts.l))
    item_rows, max_panels, scratch_bytes = work_items(inputs.dtype, shape, threads, max_panels)
    all_heads = segments * batches * heads
    items = all_heads * -(-rows // item_rows)
    layer_bytes = LAYER_BYTES * inputs.layer_count
    call = AttentionCall.layout.pack(
        item_rows, max_panels, keys, *inputs.fields, *state_fields(acc, m, normalizer),
        *(stream.fields(layer_bytes, items) if stream else NO_STREAM),
    )  # fmt: skip
    progress = done and ItemProgress(done, inputs, item_rows)
    run_items(
        load_item_code(inputs.dtype, inputs.by_rows, inputs.variant.is_biased), call, items, threads,
        all_heads * (rows + READING_ROWS) * keys * (2 * (head_dim + value_dim) + EXP_FLOPS),
        layer_bytes + (stream.size_bytes if stream else 0), scratch_bytes if scratches is None else scratches,
        not stream and (all_heads % threads == 0 or items >= MANY_ITEMS * threads),
        progress.report if progress and segments == 1 else None,
    )  # fmt: skip
    if segments > 1:
        join(parts, *targets, threads)
    if progress:
        progress.finish()


class ItemProgress:
    """Tells ``done`` of each row of each head once, in ranges that are as long as possible."""

    def __init__(self, done: Callable[[Range], None], inputs: Descriptor, item_rows: int) -> None:
        self._done, self._heads, self._item_rows = done, inputs.shape[0] * inputs.shape[1], item_rows
        self._rows = Range(inputs.start, inputs.start + inputs.shape[2])
        self._reported: np.ndarray | None = None

    def report(self, finished: np.ndarray) -> None:
        """Take a boolean for each item, (heads, groups of rows)."""
        new, self._reported = finished if self._reported is None else finished & ~self._reported, finished
        edges = np.diff(new.reshape(self._heads, -1), prepend=False, append=False).nonzero()[1]
        for start, stop in sorted((self._rows.start + edges.reshape(-1, 2) * self._item_rows).tolist()):
            self._done(Range(start, stop) & self._rows)

    def finish(self) -> None:
        if self._reported is not None:
            self.report(np.ones_like(self._reported))
            return
        for _ in range(self._heads):
            self._done(self._rows)
