"""The records that compiled code reads: the descriptor of a call, and the parts into which kernels divide it.

Python fills a record with ``layout.pack``. All methods and functions of this module emit code.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ....system.ir_builder import F64, I64, POINTER, Builder, Field, Record, Value
from ..reader import Stream, read_elements
from .emitter import Emitter
from .work_queue import LINE_BYTES, Work

MAX_PREFETCHED_BYTES = 1024


class Strided(Record):
    """An array (batch, heads, rows, columns). Strides are in bytes, and 0 along an axis that is broadcast."""

    data = Field(POINTER)
    batch_stride, head_stride, row_stride, column_stride = Field(), Field(), Field(), Field()

    def row(self, batch: Value, head: Value, row: Value) -> Value:
        """Emit a pointer to a row."""
        return self.data + (batch * self.batch_stride + head * self.head_stride + row * self.row_stride)


class Keys(Record):
    """A ``KeyBlock``."""

    start = Field()
    tokens = Field()
    keys = Field(Strided)
    values = Field(Strided)


class Layer(Record):
    """A layer of the mask, as a table of pieces; see ``masking.tables``."""

    table = Field(POINTER)
    pieces = Field()
    field_stride = Field()
    piece_stride = Field()

    def entry(self, field: int, piece: Value) -> Value:
        """Emit a load of ``table[field, piece]``."""
        return (self.table + (self.field_stride * field + self.piece_stride * piece)).load(I64)


class KernelCall(Record):
    """The descriptor of a call. Rows count from the token ``query_start``; keys are tokens of the whole problem."""

    # The work items: groups of ``item_rows`` rows, of each head and segment. The scratch holds ``max_panels`` panels.
    item_rows = Field()
    max_panels = Field()
    segment_keys = Field()

    batches = Field()
    heads = Field()
    rows = Field()
    head_dim = Field()
    value_dim = Field()
    heads_per_key = Field()
    folded_heads = Field()  # how many query heads share a work item: 1 or ``heads_per_key``; see ``folding``
    query_start = Field()

    key_blocks = Field(POINTER)  # an array of ``Keys``
    key_block_count = Field()
    layers = Field(POINTER)  # an array of ``Layer``
    layer_count = Field()
    # The distance between the masks of consecutive batch entries, and of consecutive heads, counted in layers.
    mask_batch_stride, mask_head_stride = Field(), Field()

    # The address of the compiled ``scores.score_block``, and its parameters. ``factors`` points to 1 / cap and cap for
    # a softcap, or to one factor for each coordinate of a distance.
    score_block = Field(POINTER)
    scale = Field(F64)
    factors = Field(POINTER)
    formula_parameters = Field(POINTER)
    first_head = Field()

    # ``DistanceBias.numbers`` with a row for each head, and the distances at the two ends of its table.
    distance_bias = Field(Strided)
    first_distance = Field()
    last_distance = Field()

    queries = Field(Strided)
    bias = Field(Strided)
    booleans = Field(Strided)


class StreamingCall(KernelCall):
    """A call whose work items may read their keys and values themselves. Each ``Item`` needs its ``workspace``."""

    stream = Field(Stream)


class AttentionCall(StreamingCall):
    """A call that updates a state. Without ``normalizer``, it writes the output to ``acc`` and any lse to ``m``.

    The states of segments follow each other along the batch axis.
    """

    acc, m, normalizer = Field(Strided), Field(Strided), Field(Strided)
    empty_value = Field(F64)  # what a row that saw no key gets in ``acc``; it must be 0 for a state


class JoinCall(Record):
    """The descriptor for ``join``. Each head has ``groups`` work items, each of one vector of rows.

    The states of segments follow each other along the batch axis.
    """

    groups = Field()
    segments = Field()
    batches = Field()
    heads = Field()
    rows = Field()
    value_dim = Field()
    part_acc = Field(Strided)
    part_m = Field(Strided)
    part_normalizer = Field(Strided)
    acc = Field(Strided)
    m = Field(Strided)
    normalizer = Field(Strided)
    empty_value = Field(F64)  # the output of a row that saw no key


class Item(Record):
    """A work item: some rows of one head, or of the folded heads from it on, against one segment of the keys."""

    segment = Field()
    batch = Field()
    head = Field()
    first_row = Field()
    stop_row = Field()
    state_batch = Field()  # the batch index in the state: segment * batches + batch
    workspace = Field(POINTER)  # for a ``Stream``

    def layers(self, call: KernelCall) -> Layer:
        """Emit the address of the mask layers of this item's head."""
        return Layer(call.layers)[self.batch * call.mask_batch_stride + self.head * call.mask_head_stride]


class Panel(Record):
    """The rows of one register tile, which fill ``vectors`` vectors. ``queries`` is a panel array (D, rows)."""

    first_row = Field()
    rows = Field()
    vectors = Field()
    queries = Field(POINTER)
    is_packed = Field()  # whether ``queries`` has been filled
    next_key = Field()  # the panel sees no key between the previous block and this key
    is_pending = Field()  # whether the reduction still needs keys for this panel
    span = Field()  # the span that its sums belong to, or -1 before the first
    has_totals = Field()  # whether a span has been merged into its totals


class Reach(Record):
    """The keys that a panel sees in one layer: the range that any row sees, and the range that all rows see.

    ``piece`` is the piece of the layer that contains the panel's first row.
    """

    any_low = Field()
    any_high = Field()
    all_low = Field()
    all_high = Field()
    piece = Field()


class Prefetch(Record):
    """Rows that will be needed soon. They are prefetched a few at a time, between register tiles.

    Their addresses need not be valid. With narrow masks, short sequences or few queries, a row is used so briefly that
    waiting for memory would take a large share of the time.
    """

    first = Field(POINTER)
    stride = Field()
    rows = Field()
    row_bytes = Field()

    def request(self, e: Emitter, first: Value, stride: Value, rows: Value | int, columns: Value) -> None:
        """Emit code that replaces the pending rows. Very short or long rows are left to the hardware prefetcher."""
        row_bytes = columns * e.itemsize
        self.first = first
        self.stride = stride
        self.row_bytes = row_bytes
        self.rows = e.where((self.row_bytes < LINE_BYTES) | (self.row_bytes > MAX_PREFETCHED_BYTES), 0, rows)

    def advance(self, e: Emitter, rows: int) -> None:
        """Emit prefetches of the next ``rows`` rows, if any are left."""
        with e.when(self.rows > 0):
            first = self.first
            stride = self.stride
            row_bytes = self.row_bytes
            with e.loop(rows) as row, e.loop(row_bytes, LINE_BYTES) as offset:
                e.prefetch(first + row * stride + offset, level=2)
            self.first, self.rows = first + stride * rows, self.rows - rows


class CacheBlock(Record):
    """A cache block: at most ``BLOCK_KEYS`` keys from the token ``start`` on, and their scores for one panel."""

    start = Field()
    tokens = Field()
    span = Field()
    keys = Field(POINTER)
    key_stride = Field()
    values = Field(POINTER)
    value_stride = Field()

    # The panel sees nothing outside the ``count`` keys from ``offset`` on. ``scores`` is a panel array of these keys.
    offset = Field()
    count = Field()
    scores = Field(POINTER)
    maxima = Field(POINTER)

    # If some pairs are hidden: a panel array of 32-bit words, with a set bit for each visible key of the block.
    is_masked = Field()
    bits = Field(POINTER)

    # The rows that are prefetched while scores are computed, and while values are added.
    during_scores = Field(Prefetch)
    during_values = Field(Prefetch)


def item_of(e: Builder, call: KernelCall, number: Value) -> Item:
    """Emit code that decodes a work item from its ``number``: the flat index of (segment, batch, head, row group)."""
    item = Item.on_stack(e)
    rows = call.rows * call.folded_heads
    groups = (rows + call.item_rows - 1) // call.item_rows
    flat_head = number // groups * call.folded_heads
    item.first_row = number % groups * call.item_rows
    item.state_batch, item.head = flat_head // call.heads, flat_head % call.heads
    item.segment, item.batch = item.state_batch // call.batches, item.state_batch % call.batches
    item.stop_row = e.minimum(item.first_row + call.item_rows, rows)
    return item


def attention_item(e: Builder, call: AttentionCall, work: Work) -> Item:
    """Emit code that decodes the item of ``work``.

    Threads take items from last to first. A stream reverses their numbers, so that it reads its file forwards.
    """
    item = item_of(e, call, e.where(call.stream.piece_keys > 0, call.stream.items - 1 - work.item, work.item))
    item.workspace = work.workspace
    return item


@contextmanager
def key_blocks(
    e: Builder, call: KernelCall, item: Item, block: CacheBlock
) -> Iterator[tuple[Value, Value, Value, Value]]:
    """Emit a loop over the key blocks in an item's segment, and yield (first token, tokens, keys, values).

    It also sets the strides of ``block``. Keys in memory are yielded at once. A call may instead have a stream,
    which reads its only key block from a file and yields it in pieces.
    """
    # ``segment_start`` counts from the first key of the current key block.
    segment_start = e.variable(item.segment * call.segment_keys)
    head = item.head // call.heads_per_key
    with e.range(0, call.key_block_count) as index:
        key_block = Keys(call.key_blocks)[index]
        first = e.maximum(segment_start.value, 0)
        stop = e.minimum(segment_start.value + call.segment_keys, key_block.tokens)
        segment_start.value -= key_block.tokens
        position = e.variable(first)
        with e.repeat(lambda: position.value < stop):
            block.key_stride, block.value_stride = key_block.keys.row_stride, key_block.values.row_stride
            arrays = key_block.keys, key_block.values
            block.keys, block.values = (array.row(item.batch, head, position.value) for array in arrays)
            block.tokens = stop - position.value
            if isinstance(call, StreamingCall):
                with e.when(call.stream.piece_keys > 0):  # 0 means that there is no stream
                    _read_piece(e, call, item, block, position.value)
            first_token = key_block.start + position.value
            tokens = block.tokens
            yield first_token, tokens, block.keys, block.values
            position.value += tokens


def _read_piece(e: Builder, call: StreamingCall, item: Item, block: CacheBlock, first: Value) -> None:
    """Emit code that reads the next piece of a stream into the workspace, and points ``block`` to it.

    A piece ends between two cache blocks, so streaming changes no sum.
    """
    stream = call.stream
    run = (item.batch * call.heads + item.head) // call.heads_per_key
    tokens = e.minimum(block.tokens, stream.piece_keys)
    stage = item.workspace + stream.stage_offset
    block.tokens = tokens
    block.keys, block.values = item.workspace + stream.keys_offset, item.workspace + stream.values_offset

    def read(source: Record, dim: Value, target: Value) -> None:
        read_elements(e, source, run, first * dim, block.tokens * dim, target, stage, stream.failed)

    read(stream.keys, call.head_dim, block.keys)
    with e.when(stream.values_offset != stream.keys_offset):
        read(stream.values, call.value_dim, block.values)
