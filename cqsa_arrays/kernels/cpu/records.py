"""The records that compiled code reads: the descriptor of a call, and the parts into which kernels divide it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ...system.ir_builder import F64, I64, POINTER, Builder, Field, Record, Value
from .emitter import Emitter
from .reader import Stream, read_elements
from .work_queue import LINE_BYTES, Work

MAX_PREFETCHED_BYTES = 1024


class Strided(Record):
    """An array (batch, heads, rows, columns). Strides are in bytes, and 0 along an axis that is broadcast."""

    data = Field(POINTER)
    batch_stride, head_stride, row_stride, column_stride = Field(), Field(), Field(), Field()

    def row(self, batch: Value, head: Value, row: Value) -> Value:
        """Pointer to a row."""
        return self.data + (batch * self.batch_stride + head * self.head_stride + row * self.row_stride)


class Keys(Record):
    """A ``KeyBlock``."""

    start, tokens = Field(), Field()
    keys, values = Field(Strided), Field(Strided)


class Layer(Record):
    """A layer of the mask, as a table of pieces; see ``masking.tables``."""

    table = Field(POINTER)
    pieces, field_stride, piece_stride = Field(), Field(), Field()

    def entry(self, field: int, piece: Value) -> Value:
        """``table[field, piece]``."""
        return (self.table + (self.field_stride * field + self.piece_stride * piece)).load(I64)


class Call(Record):
    """The descriptor of a call. Rows count from the token ``query_start``; keys are tokens of the whole problem."""

    # The work items: groups of ``item_rows`` rows, of each head and segment. The scratch holds ``max_panels`` panels.
    item_rows, max_panels, segment_keys = Field(), Field(), Field()
    batches, heads, rows, head_dim, value_dim = Field(), Field(), Field(), Field(), Field()
    heads_per_key, query_start = Field(), Field()
    key_blocks, key_block_count, layers, layer_count = Field(POINTER), Field(), Field(POINTER), Field()
    # From the layers of one batch entry, and of one head, to those of the next; in layers.
    mask_batch_stride, mask_head_stride = Field(), Field()
    # The machine code of ``scores.score_block``. Factors are 1 / cap and cap, or one for each coordinate of a distance.
    score_block, scale, factors = Field(POINTER), Field(F64), Field(POINTER)
    formula_parameters, first_head = Field(POINTER), Field()
    # ``DistanceBias.numbers`` with a row for each head, and the distances of the ends of its table.
    distance_bias, first_distance, last_distance = Field(Strided), Field(), Field()
    queries, bias, booleans = Field(Strided), Field(Strided), Field(Strided)


class AttentionCall(Call):
    """A call that updates a state. Without ``normalizer``, it writes the output to ``acc`` and any lse to ``m``.

    The states of segments follow each other along the batch axis.
    """

    acc, m, normalizer, stream = Field(Strided), Field(Strided), Field(Strided), Field(Stream)


class JoinCall(Record):
    """Each head has ``groups`` work items, of one vector of rows. Segments follow each other along the batch axis."""

    groups, segments, batches, heads, rows, value_dim = (Field() for _ in range(6))
    part_acc, part_m, part_normalizer, acc, m, normalizer = (Field(Strided) for _ in range(6))


class Item(Record):
    """A work item: some rows of one head against one segment of the keys."""

    segment, batch, head, first_row, stop_row, state_batch = Field(), Field(), Field(), Field(), Field(), Field()
    workspace = Field(POINTER)  # for a ``Stream``

    def layers(self, call: Call) -> Layer:
        """The layers of the mask of this head."""
        return Layer(call.layers)[self.batch * call.mask_batch_stride + self.head * call.mask_head_stride]


class Panel(Record):
    """The rows of one register tile, which fill ``vectors`` vectors. ``queries`` is a panel array (D, rows)."""

    first_row, rows, vectors, queries, is_packed = Field(), Field(), Field(), Field(POINTER), Field()
    next_key = Field()  # it sees no key between the last block and this one
    # For the reduction: whether the panel still needs keys, the span of its sums, and whether it has merged one.
    is_pending, span, has_totals = Field(), Field(), Field()


class Reach(Record):
    """The keys that any row of a panel sees in a layer, those that all of them see, and the piece of its first row."""

    any_low, any_high, all_low, all_high, piece = Field(), Field(), Field(), Field(), Field()


class Prefetch(Record):
    """Rows that will be needed soon, and need not exist. They are read a few at a time, between register tiles.

    With narrow masks, short sequences or few queries, a row is used so briefly that waiting for it takes a large share.
    """

    first, stride, rows, row_bytes = Field(POINTER), Field(), Field(), Field()

    def request(self, e: Emitter, first: Value, stride: Value, rows: Value | int, columns: Value) -> None:
        """Replace the rows. Processors themselves keep up with very short or long ones."""
        self.first, self.stride, self.row_bytes = first, stride, columns * e.itemsize
        self.rows = e.where((self.row_bytes < LINE_BYTES) | (self.row_bytes > MAX_PREFETCHED_BYTES), 0, rows)

    def advance(self, e: Emitter, rows: int) -> None:
        """Prefetch the next ``rows`` rows, if any are left."""
        with e.when(self.rows > 0):
            first, stride, row_bytes = self.first, self.stride, self.row_bytes
            with e.loop(rows) as row, e.loop(row_bytes, LINE_BYTES) as at:
                e.prefetch(first + row * stride + at, level=2)
            self.first, self.rows = first + stride * rows, self.rows - rows


class Block(Record):
    """A cache block: at most ``BLOCK_KEYS`` keys from the token ``start`` on, and their scores for one panel."""

    start, tokens, span = Field(), Field(), Field()
    keys, key_stride, values, value_stride = Field(POINTER), Field(), Field(POINTER), Field()
    # The panel sees nothing outside the ``count`` keys from ``offset`` on. ``scores`` is a panel array of these keys.
    offset, count, scores, maxima = Field(), Field(), Field(POINTER), Field(POINTER)
    # If some pairs are hidden: a panel array of 32-bit words, with a set bit for each visible key of the block.
    is_masked, bits = Field(), Field(POINTER)
    during_scores, during_values = Field(Prefetch), Field(Prefetch)


def item_of(e: Builder, call: Call, number: Value) -> Item:
    """Return the work item with this ``number``: the flat index of (segment, batch, head, group of rows)."""
    item, groups = Item.on_stack(e), (call.rows + call.item_rows - 1) // call.item_rows
    head, item.first_row = number // groups, number % groups * call.item_rows
    item.state_batch, item.head = head // call.heads, head % call.heads
    item.segment, item.batch = item.state_batch // call.batches, item.state_batch % call.batches
    item.stop_row = e.minimum(item.first_row + call.item_rows, call.rows)
    return item


def attention_item(e: Builder, call: AttentionCall, work: Work) -> Item:
    """Return the item of ``work``. Threads take the last first, but a stream should go forwards through its file."""
    item = item_of(e, call, e.where(call.stream.piece_keys > 0, call.stream.items - 1 - work.item, work.item))
    item.workspace = work.workspace
    return item


@contextmanager
def key_blocks(e: Builder, call: Call, item: Item, block: Block) -> Iterator[tuple[Value, Value, Value, Value]]:
    """Loop over the key blocks of an item: yield first token, tokens, keys and values. ``block`` gets the strides."""
    segment_start, head = e.variable(item.segment * call.segment_keys), item.head // call.heads_per_key
    with e.range(0, call.key_block_count) as index:
        given = Keys(call.key_blocks)[index]
        first = e.maximum(segment_start.value, 0)
        stop = e.minimum(segment_start.value + call.segment_keys, given.tokens)
        segment_start.value -= given.tokens
        at = e.variable(first)
        with e.repeat(lambda: at.value < stop):
            block.key_stride, block.value_stride = given.keys.row_stride, given.values.row_stride
            block.keys, block.values = (array.row(item.batch, head, at.value) for array in (given.keys, given.values))
            block.tokens = stop - at.value
            if isinstance(call, AttentionCall):
                with e.when(call.stream.piece_keys > 0):
                    _read_piece(e, call, item, block, at.value)
            yield given.start + at.value, (tokens := block.tokens), block.keys, block.values
            at.value += tokens


def _read_piece(e: Builder, call: AttentionCall, item: Item, block: Block, first: Value) -> None:
    """Point ``block`` to the next piece of a stream. It ends between two cache blocks, so no sum changes."""
    stream, run = call.stream, item.batch * call.heads + item.head
    block.tokens, stage = e.minimum(block.tokens, stream.piece_keys), item.workspace + stream.stage_offset
    block.keys, block.values = item.workspace + stream.keys_offset, item.workspace + stream.values_offset

    def read(source: Record, dim: Value, target: Value) -> None:
        read_elements(e, source, run, first * dim, block.tokens * dim, target, stage, stream.failed)

    read(stream.keys, call.head_dim, block.keys)
    with e.when(stream.values_offset != stream.keys_offset):
        read(stream.values, call.value_dim, block.values)
