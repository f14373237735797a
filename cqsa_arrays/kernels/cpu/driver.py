"""Divides a described call into work items, and runs them on the thread pool. This module emits no code."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div, round_up
from ..base import RowsDone
from .addresses import state_fields
from .code import address_of, host_tile
from .codegen.attend import attend_panels
from .codegen.panels import LAYER_BYTES
from .codegen.records import AttentionCall
from .codegen.rows import attend_rows
from .descriptor import Descriptor, Form, Owners
from .join import join
from .reader import NO_STREAM, KeyStream
from .thread_pool import run_items
from .tiles import PROBLEM_KEYS_PER_SEGMENT, SHARING_PANELS, scratch_panels, segment_keys

# With fewer items for each thread, some threads would wait for the others at the end.
ITEMS_PER_THREAD = 16
# With this many items for each thread, their order no longer matters. Each thread then takes neighbouring items, which
# share keys and pages of the output.
MANY_ITEMS = 64
# The cost of a pair's exponential, in floating-point operations.
EXP_FLOPS = 32
# Reading the keys takes as long as computing this many rows.
READING_ROWS = 4
# acc, m and l of a state; or the output, any log-sum-exp, and None.
Targets = tuple[np.ndarray, np.ndarray | None, np.ndarray | None]
# The callback for finished rows, if the caller wants to hear of them.
Done = RowsDone | None


@lru_cache
def load_item_code(dtype: str, by_rows: bool, biased: bool) -> int:
    """Compile or load the code of a work item, and return its address. Raises MemoryError."""
    return address_of(attend_rows, dtype, biased) if by_rows else address_of(attend_panels, dtype)


@lru_cache(maxsize=256)
def work_items(dtype: str, shape: tuple[int, ...], threads: int, max_panels: int = 0) -> tuple[int, int, int]:
    """Return the rows of a work item, the panels of its scratch, and the bytes of its scratch.

    ``shape`` is a ``Descriptor.folded_shape``. With ``max_panels`` 0, the scratch gets its default size.
    """
    batches, heads, rows, *dims = shape
    tile = host_tile(dtype)
    all_heads = batches * heads
    panels = ceil_div(rows, tile.rows)
    max_panels = max_panels or scratch_panels(tile, rows, *dims)
    # The rows of each head are divided into groups, one for each work item.
    groups_for_balance = ceil_div(ITEMS_PER_THREAD * threads, all_heads)
    groups_for_scratch = ceil_div(panels, max_panels)
    groups_for_threads = ceil_div(threads, all_heads)
    groups = max(min(groups_for_balance, panels // SHARING_PANELS), groups_for_scratch, groups_for_threads)
    if all_heads < threads:
        groups += -groups % (threads // all_heads)  # round up to a multiple of the threads of a head
    item_rows = ceil_div(panels, groups) * tile.rows
    return item_rows, max_panels, tile.panel_bytes(max_panels, *dims)


def folded_item_rows(inputs: Form, item_rows: int, all_heads: int, threads: int) -> int:
    """Shorten work items of folded heads to less than a panel, if threads would otherwise have no item."""
    _, _, rows, _, _ = inputs.folded_shape
    rows_per_thread = ceil_div(rows, ceil_div(threads, all_heads))
    min_rows = 1 if inputs.by_rows else host_tile(inputs.dtype).lanes
    return min(item_rows, round_up(rows_per_thread, min_rows))


class Items(NamedTuple):
    """The work items of a launch. ``key_flops`` is their work for each key of a segment."""

    number: int
    rows: int
    panels: int
    scratch_bytes: int
    key_flops: int
    # Whether each thread begins with its own range of items. A stream needs them in order, to read its file forwards.
    in_parts: bool


def items_of(form: Form, threads: int, max_panels: int = 0, segments: int = 1, *, is_streamed: bool = False) -> Items:
    """Divide a launch into work items. Each segment of the keys counts as further batch entries."""
    batches, heads, rows, head_dim, value_dim = form.folded_shape
    shape = segments * batches, heads, rows, head_dim, value_dim
    item_rows, panels, scratch_bytes = work_items(form.dtype, shape, threads, max_panels)
    all_heads = segments * batches * heads
    if form.folded_heads > 1 and not is_streamed:  # with a stream, each item would read the keys again
        item_rows = folded_item_rows(form, item_rows, all_heads, threads)
    count = all_heads * ceil_div(rows, item_rows)
    key_flops = all_heads * (rows + READING_ROWS) * (2 * (head_dim + value_dim) + EXP_FLOPS)
    in_parts = not is_streamed and (all_heads % threads == 0 or count >= MANY_ITEMS * threads)
    return Items(count, item_rows, panels, scratch_bytes, key_flops, in_parts)


class PreparedLaunch:
    """``compute`` for all launches of one ``form`` whose keys are a single block, and too few for segments."""

    __slots__ = "_empty_value", "_function", "_items", "_threads", "form"

    def __init__(self, form: Form, threads: int, empty_value: float) -> None:
        self.form = form
        self._threads = threads
        self._empty_value = empty_value
        self._items = items_of(form, threads)
        self._function = load_item_code(form.dtype, form.by_rows, form.variant.is_biased)

    def run(
        self, q: np.ndarray, k: np.ndarray, v: np.ndarray, attention: Attention, bias: np.ndarray | None,
        booleans: np.ndarray | None, targets: Targets,
    ) -> None:  # fmt: skip
        count, item_rows, panels, scratch_bytes, key_flops, in_parts = self._items
        keys = k.shape[2]
        owners: Owners = []
        fields, layer_count = self.form.filled(owners, q, ((0, k, v),), attention, bias, booleans)
        acc, m, normalizer = targets
        empty_acc = self._empty_value if normalizer is None else 0.0
        call = AttentionCall.layout.pack(
            item_rows, panels, keys, *fields, *NO_STREAM, *state_fields(acc, m, normalizer), empty_acc
        )
        layer_bytes = LAYER_BYTES * layer_count
        run_items(self._function, call, count, self._threads, key_flops * keys, layer_bytes, scratch_bytes, in_parts)


def compute(
    inputs: Descriptor,
    targets: Targets,
    threads: int,
    whole: tuple[int, int],
    done: Done = None,
    max_panels: int = 0,
    scratches: np.ndarray | None = None,
    stream: KeyStream | None = None,
    empty_value: float = 0.0,
) -> None:
    """Compute the attention of ``inputs`` into ``targets``. ``acc`` is not read for rows that have seen no key yet.

    If rows are too few for the threads, the keys are divided into segments, whose states are joined at the end.
    ``whole`` is (rows of the whole step, keys of the whole problem), which decides that division; (0, 0) prevents it.
    ``scratches`` has the address of each thread's scratch, for ``max_panels`` panels; the default is the pool's memory.
    With a ``stream``, ``inputs`` has a single key block, of which only the shapes and strides are used.
    If the targets are no state, ``empty_value`` is the output of a row that sees no key.
    """
    batches, heads, _, _, value_dim = inputs.folded_shape
    acc, m, normalizer = targets
    step_rows, problem_keys = whole
    keys = inputs.key_tokens or 1  # the keys in each segment
    segments = 1
    if problem_keys >= PROBLEM_KEYS_PER_SEGMENT:
        tile = host_tile(inputs.dtype)
        keys = segment_keys(tile, batches * heads, step_rows * inputs.folded_heads, value_dim, problem_keys, keys)
        segments = ceil_div(inputs.key_tokens, keys) or 1
    if segments > 1:  # each segment gets its own state, as if it were another batch entry
        segment_states = BlockStatistics.empty((segments, *inputs.shape[:3]), value_dim, inputs.dtype)
        arrays = segment_states.acc, segment_states.m, segment_states.l
        acc, m, normalizer = (x.reshape(segments * batches, *x.shape[2:]) for x in arrays)
    items = items_of(inputs, threads, max_panels, segments, is_streamed=bool(stream))
    layer_bytes = LAYER_BYTES * inputs.layer_count
    empty_acc = empty_value if normalizer is None else 0.0
    stream_fields = stream.fields(layer_bytes, items.number) if stream else NO_STREAM
    call = AttentionCall.layout.pack(
        items.rows, items.panels, keys, *inputs.fields, *stream_fields, *state_fields(acc, m, normalizer), empty_acc
    )
    progress = None if done is None else ItemProgress(done, inputs, items.rows)
    function = load_item_code(inputs.dtype, inputs.by_rows, inputs.variant.is_biased)
    flops = items.key_flops * keys
    workspace_bytes = layer_bytes + (stream.size_bytes if stream else 0)
    scratch = items.scratch_bytes if scratches is None else scratches
    # With segments, no row is finished before the join.
    report = progress.report if progress and segments == 1 else None
    run_items(function, call, items.number, threads, flops, workspace_bytes, scratch, items.in_parts, report)
    if segments > 1:
        join(segment_states, *targets, threads, empty_value)
    if progress:
        progress.finish()


class ItemProgress:
    """Reports each row of each head to ``done`` exactly once, in ranges that are as long as possible.

    Heads that have finished the same rows are reported together.
    """

    def __init__(self, done: RowsDone, inputs: Descriptor, item_rows: int) -> None:
        self._done = done
        batches, heads, rows, _, _ = inputs.folded_shape
        self._heads = batches * heads
        self._folded_heads = inputs.folded_heads
        self._item_rows = item_rows if inputs.folded_heads == 1 else rows
        self._rows = Range(inputs.start, inputs.start + inputs.shape[2])
        self._reported: np.ndarray | None = None

    def report(self, finished: np.ndarray) -> None:
        """Report the newly finished items. ``finished`` has a boolean for each item, (heads, groups of rows)."""
        if self._folded_heads > 1:  # they count as finished when all their items are
            finished = np.logical_and.reduce(finished.reshape(self._heads, -1), axis=1)
        new = finished if self._reported is None else finished & ~self._reported
        self._reported = finished
        # Each run of new items within a head has two edges: its start and its stop.
        edges = np.diff(new.reshape(self._heads, -1), prepend=False, append=False).nonzero()[1]
        edge_count = new.size // self._heads + 1
        runs, heads_of_runs = np.unique(edges[::2] * edge_count + edges[1::2], return_counts=True)
        for run, heads in zip(runs.tolist(), heads_of_runs.tolist(), strict=True):
            start, stop = (self._rows.start + edge * self._item_rows for edge in divmod(run, edge_count))
            self._done(Range(start, stop) & self._rows, heads * self._folded_heads)

    def finish(self) -> None:
        """Report all rows that have not been reported yet."""
        if self._reported is not None:
            self.report(np.ones_like(self._reported))
            return
        self._done(self._rows, self._heads * self._folded_heads)
