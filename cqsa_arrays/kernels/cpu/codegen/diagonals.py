"""Emits the loops of the diagonal kernel, which computes attention under a window in a grid or in a line.

A work item is divided into *tiles*: the same cells of a few lines of one plane. Each line of keys that a tile sees is
transposed once for each *sweep*, a range of diagonals. It then serves all lines of queries that see it:

    for each plane of the window, block of keys, line of keys and sweep:
        for each line of queries that sees these keys, and each run of the sweep:
            add_run

A query meets its runs in an order that only the mask and the blocks decide, so its bits do not depend on its tile.
"Cells" are numbers in the whole grid, and "x" is a coordinate along a line.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

from ....system.ir_builder import F64, I8, I32, I64, POINTER, Field, Record, Value, subroutine
from ..diagonal_tiles import MAX_TILE_LINES, PADDING_KEYS, RUN_DIAGONALS
from . import wide
from .diagonal_runs import DiagonalCall, DiagonalRun, GridAxis, IdTable, query_layout
from .emitter import Emitter
from .folding import evenly_spaced
from .records import Item, Keys, Strided, item_of
from .totals import empty_vector, merge_weights, merged_acc
from .transpose_ir import to_lanes, to_rows
from .visible import bounds, piece_of, pieces
from .work_queue import Work


class Differences(Record):
    """A ``Range`` of diagonals."""

    start = Field()
    stop = Field()


class Flags(Record):
    """A boolean for each key or query, which hides it if it is false, or if it is true and ``is_inverted``."""

    array = Field(Strided)
    is_inverted = Field()


class QueryLine(Record):
    """The ``count`` queries of a tile in one line, from ``x`` on. The first is the ``row`` of the call."""

    x = Field()
    row = Field()
    count = Field()
    vectors = Field()
    queries = Field(POINTER)  # the scratch of its vectors; see ``QueryLayout``
    is_packed = Field()  # a line is packed when it first meets a key


class QueryTile(Record):
    """The cells from ``x`` to ``x_stop`` of ``line_count`` lines, from the line ``y`` of a ``plane`` on."""

    plane = Field()
    y = Field()
    line_count = Field()
    x = Field()
    x_stop = Field()
    lines = Field(POINTER)  # an array of ``QueryLine``
    keys = Field(POINTER)  # the scratch of a line of keys; see ``DiagonalRun``


class KeyLine(Record):
    """The keys from ``x`` to ``x_stop`` of a line, whose cell at x = 0 is the token ``origin``."""

    origin = Field()
    x = Field()
    x_stop = Field()
    is_packed = Field()


def attend_diagonals(e: Emitter, call: DiagonalCall, work: Work) -> None:
    """Emit the function that computes one work item.

    As in the panel kernel, rows whose sums are not finite are computed again with a margin, and then without it.
    """
    item = item_of(e, call, work.item)
    with _tiles(e, call, item, work.scratch) as tile:
        attempt = e.variable(0)
        is_pending = e.variable(1)
        with e.repeat(lambda: is_pending.value != 0):
            _add_keys(e, call, item, tile)
            is_pending.value = 0
            with e.when(attempt.value < 2):
                is_pending.value = _set_margins(e, call, tile, attempt.value)
            with e.when(is_pending.value != 0), _packed_lines(e, tile) as line:
                _reset_totals(e, call, line)
            attempt.value += 1
        with e.loop(tile.line_count) as number:
            line = QueryLine(tile.lines)[number]
            with e.when(~call.normalizer.data.is_set):  # an output is written even for rows that saw no key
                _pack_queries(e, call, item, line)
            with e.when(line.is_packed != 0):
                _write_line(e, call, item, line, tile.keys)


@contextmanager
def _tiles(e: Emitter, call: DiagonalCall, item: Item, scratch: Value) -> Iterator[QueryTile]:
    """Emit a loop over the tiles of an item. Its first and its last line may be incomplete."""
    tile = QueryTile.on_stack(e)
    tile.lines = QueryLine.on_stack(e, MAX_TILE_LINES).pointer
    tile.keys = scratch
    queries = scratch + (1 + call.value_dim + call.head_dim + call.selects_pairs) * call.key_stride
    line_bytes = call.tile_cells // e.lanes * query_layout(e, call).size
    length = call.line_cells
    plane_lines = call.line_axis.length
    origin = call.first_query + call.query_start  # the cell of row 0
    first_cell = origin + item.first_row
    stop_cell = origin + item.stop_row
    stop_line = (stop_cell - 1) // length + 1
    next_line = e.variable(first_cell // length)
    with e.repeat(lambda: next_line.value < stop_line):
        first_line = next_line.value
        tile.plane = first_line // plane_lines
        tile.y = first_line % plane_lines
        # The item's lines in this plane are divided evenly.
        remaining = e.minimum(stop_line - first_line, plane_lines - tile.y)
        tile.line_count = _ceil_div(remaining, _ceil_div(remaining, call.tile_lines))
        next_line.value += tile.line_count
        x = e.variable(e.maximum(first_cell - (next_line.value - 1) * length, 0))
        x_stop = e.minimum(stop_cell - first_line * length, length)
        with e.repeat(lambda: x.value < x_stop):
            tile.x = x.value
            tile.x_stop = e.minimum(x.value + call.tile_cells, x_stop)
            x.value = tile.x_stop
            with e.loop(tile.line_count) as number:
                line = QueryLine(tile.lines)[number]
                line_start = (first_line + number) * length
                line.x = e.maximum(tile.x, first_cell - line_start)
                line.row = line_start + line.x - origin
                line.count = e.maximum(e.minimum(tile.x_stop, stop_cell - line_start) - line.x, 0)
                line.vectors = _ceil_div(line.count, e.lanes)
                line.queries = queries + number * line_bytes
                line.is_packed = 0
            yield tile


def _ceil_div(a: Value, b: Value | int) -> Value:
    return (a + (b - 1)) // b


@contextmanager
def _packed_lines(e: Emitter, tile: QueryTile) -> Iterator[QueryLine]:
    with e.loop(tile.line_count) as number:
        line = QueryLine(tile.lines)[number]
        with e.when(line.is_packed != 0):
            yield line


@contextmanager
def _vectors(e: Emitter, call: DiagonalCall, line: QueryLine) -> Iterator[tuple[Value, Value]]:
    """Emit a loop over the vectors of a line. Yield the scratch of each, and the number of rows before it."""
    vector_bytes = query_layout(e, call).size
    with e.range(0, line.vectors) as v:
        yield line.queries + v * vector_bytes, v * e.lanes


def _neighbour(e: Emitter, axis: GridAxis, coordinate: Value) -> tuple[Value, Value]:
    """Emit the cell that a ``coordinate`` stands for, and whether there is one. It lies at most one turn outside."""
    is_inside = (coordinate >= 0) & (coordinate < axis.length)
    return (coordinate + axis.length) % axis.length, is_inside | (axis.wraps != 0)


@contextmanager
def _key_planes(e: Emitter, call: DiagonalCall, plane: Value) -> Iterator[Value]:
    """Emit a loop over the planes that a ``plane`` sees. The digits of its counter are the offsets along the axes."""
    with e.loop(call.window_planes) as counter:
        offsets = e.variable(counter)
        coordinates = e.variable(plane)
        key_plane = e.variable(0)
        stride = e.variable(1)
        exists = e.variable(1)
        with e.range(0, call.outer_axis_count) as number:
            axis = GridAxis(call.outer_axes)[number]
            offset = axis.first + offsets.value % axis.count
            coordinate, is_cell = _neighbour(e, axis, coordinates.value % axis.length + offset)
            key_plane.value += coordinate * stride.value
            exists.value &= is_cell.astype(I64)
            offsets.value //= axis.count
            coordinates.value //= axis.length
            stride.value *= axis.length
        with e.when(exists.value != 0):
            yield key_plane.value


@contextmanager
def _blocks_in_plane(e: Emitter, call: DiagonalCall, plane: Value) -> Iterator[Keys]:
    """Emit a loop over the blocks that have keys of a ``plane``."""
    cells = call.line_axis.length * call.line_cells
    first_key = plane * cells - call.first_key
    with e.range(0, call.key_block_count) as number:
        block = Keys(call.key_blocks)[number]
        with e.when((block.start < first_key + cells) & (block.start + block.tokens > first_key)):
            yield block


@subroutine
def _add_keys(e: Emitter, call: DiagonalCall, item: Item, tile: QueryTile) -> None:
    """Emit code that adds all keys of the call to the totals of a tile."""
    axis = call.line_axis
    keys = KeyLine.on_stack(e)
    _hide(e, call, tile.keys)
    with (
        _key_planes(e, call, tile.plane) as plane,
        _blocks_in_plane(e, call, plane) as block,
        e.loop(tile.line_count + axis.count - 1) as key_line,  # counted from the first that the tile's first line sees
    ):
        y, is_line = _neighbour(e, axis, tile.y + axis.first + key_line)
        keys.origin = (plane * axis.length + y) * call.line_cells - call.first_key
        block_x = e.maximum(block.start - keys.origin, 0)
        block_x_stop = e.minimum(block.start + block.tokens - keys.origin, call.line_cells)
        with e.when(is_line & (block_x < block_x_stop)), e.loop(call.sweep_count) as sweep_number:
            sweep = Differences(call.sweeps)[sweep_number]
            keys.x = e.maximum(tile.x + sweep.start, block_x)
            keys.x_stop = e.minimum(tile.x_stop + sweep.stop - 1, block_x_stop)
            keys.is_packed = 0
            first_line = e.maximum(key_line - axis.count + 1, 0)
            stop_line = e.minimum(key_line + 1, tile.line_count)
            with e.when(keys.x < keys.x_stop), e.loop(stop_line, start=first_line) as number:
                _add_sweep(e, call, item, tile, QueryLine(tile.lines)[number], block, keys, sweep)


def _add_sweep(
    e: Emitter, call: DiagonalCall, item: Item, tile: QueryTile, line: QueryLine, block: Keys, keys: KeyLine,
    sweep: Differences,
) -> None:  # fmt: skip
    """Emit code that adds the diagonals of a ``sweep`` that lie in the bands, for one line of queries and of keys."""
    run = DiagonalRun.on_stack(e)
    first_query = call.query_start + line.row
    distance = keys.origin + line.x - first_query  # key - query of the tokens that have the same x
    vector_bytes = query_layout(e, call).size
    with e.range(0, call.band_count) as band_number:
        band = Differences(call.bands)[band_number]
        difference = e.variable(e.maximum(sweep.start, band.start - distance))
        stop = e.minimum(sweep.stop, band.stop - distance)
        with e.repeat(lambda: difference.value < stop):
            remaining = stop - difference.value
            width = _ceil_div(remaining, _ceil_div(remaining, RUN_DIAGONALS))
            x = line.x + difference.value  # of the first query's key on the first diagonal
            difference.value += width
            # Skip the vectors of which no lane meets a key.
            first_vector = e.maximum(keys.x - x - (width - 1), 0) // e.lanes
            stop_vector = e.minimum(_ceil_div(e.maximum(keys.x_stop - x, 0), e.lanes), line.vectors)
            with e.when(first_vector < stop_vector):
                with e.when(line.is_packed == 0):
                    _pack_queries(e, call, item, line)
                with e.when(keys.is_packed == 0):
                    _pack_keys(e, call, item, block, keys, tile.keys)
                skipped = first_vector * e.lanes
                run.queries = line.queries + first_vector * vector_bytes
                run.vectors = stop_vector - first_vector
                run.biases = tile.keys + (x + skipped - keys.x + PADDING_KEYS) * e.itemsize
                run.query = first_query + skipped
                run.key = keys.origin + x + skipped
                e.call((call.run_functions + width * 8).load(POINTER), call, item, run)


@subroutine
def _pack_queries(e: Emitter, call: DiagonalCall, item: Item, line: QueryLine) -> None:
    """Emit code that transposes and scales the queries of a line, and starts their totals, unless that is done."""
    with e.when(line.is_packed != 0):
        e.leave()
    line.is_packed = 1
    layout = query_layout(e, call)
    coordinate_bytes = e.lanes * e.itemsize  # one coordinate of all queries of a vector
    # If the dtype holds the factor exactly, a product in that dtype has the same bits as one in float64.
    is_exact = call.query_factor.astype(e.scalar).astype(F64) == call.query_factor
    factor = e.where(is_exact, call.query_factor.astype(e.scalar), 1)
    with _vectors(e, call, line) as (queries, rows_before):
        first_row = call.queries.row(item.batch, item.head, line.row + rows_before)
        row_stride = call.queries.row_stride
        rows_left = line.count - rows_before
        # Transpose the rows, so that each lane of the scratch holds one query.
        source = evenly_spaced(e, first_row, row_stride, rows_left)
        to_lanes(e, queries, source, e.itemsize, call.head_dim, factor, coordinate_bytes)
        with e.when(~is_exact), e.loop(call.head_dim) as coordinate:  # scale in place, in float64
            pointer = queries + coordinate * coordinate_bytes
            scaled = pointer.load(e.vector).astype(F64) * call.query_factor
            pointer.store(scaled.astype(e.scalar))
        (queries + layout.margins).store(e.splat(0))
    with e.when(call.selects_pairs != 0):
        _pack_selections(e, call, item, line)
    _reset_totals(e, call, line)


def _id_reader(e: Emitter, ids: IdTable, item: Item) -> Callable[[Value], Value]:
    """Return a function that emits the segment id of a token in the head of ``item``."""
    numbers = ids.numbers
    first = ids.first + item.batch * ids.batch_step + item.head * ids.head_step
    last = ids.length - 1

    def id_of(token: Value) -> Value:
        index = e.clip(first + token, 0, last)  # idle lanes may lie outside the table
        return (numbers + index * 8).load(F64).astype(e.integer)

    return id_of


def _pack_selections(e: Emitter, call: DiagonalCall, item: Item, line: QueryLine) -> None:
    """Emit code that stores the id and the interval of each query of a line, also in the idle lanes."""
    layout = query_layout(e, call)
    layer = item.layers(call)
    id_of = _id_reader(e, call.query_ids, item)
    first_queries = line.queries
    start = call.query_start + line.row
    stop = start + line.vectors * e.lanes
    first_piece = piece_of(e, layer, start)  # within a piece of the mask, the interval is linear in the query
    with (
        pieces(e, layer, first_piece, start, stop) as (piece, piece_start, piece_stop),
        e.range(piece_start, e.minimum(piece_stop, stop)) as token,
    ):
        vector = (token - start) // e.lanes
        scratch = first_queries + vector * layout.size
        lane = (token - start) % e.lanes
        key_start, key_stop = bounds(layer, piece, token)
        # The interval is stored as differences key - query, in float64.
        (scratch + layout.start + lane * 8).store((key_start - token).astype(F64))
        (scratch + layout.stop + lane * 8).store((key_stop - token).astype(F64))
        (scratch + layout.ids + lane * e.itemsize).store(id_of(token))


@subroutine
def _reset_totals(e: Emitter, call: DiagonalCall, line: QueryLine) -> None:
    layout = query_layout(e, call)
    with _vectors(e, call, line) as (queries, _):
        (queries + layout.m).store(e.splat(-np.inf))
        with e.loop(layout.size, e.lanes * 8, start=layout.high) as offset:
            (queries + offset).store(e.value(0, e.wide))


@subroutine
def _hide(e: Emitter, call: DiagonalCall, biases: Value) -> None:
    """Emit code that hides ``PADDING_KEYS`` transposed keys: their biases become -inf, and their values 0."""
    offsets = [*range(0, PADDING_KEYS - e.lanes, e.lanes), PADDING_KEYS - e.lanes]
    with e.loop(call.value_dim + 1) as row:
        filler = e.splat(e.where(row == 0, e.value(-np.inf, e.scalar), 0))
        for offset in offsets:
            (biases + row * call.key_stride + offset * e.itemsize).store(filler)


@subroutine
def _pack_keys(e: Emitter, call: DiagonalCall, item: Item, block: Keys, line: KeyLine, scratch: Value) -> None:
    """Emit code that transposes a line of keys into the ``scratch``, after its padding; see ``DiagonalRun``."""
    line.is_packed = 1
    stride = call.key_stride
    value_dim = call.value_dim
    head = item.head // call.heads_per_key
    token = line.origin + line.x
    count = line.x_stop - line.x
    factor = call.key_factor.astype(e.scalar)
    biases = scratch + PADDING_KEYS * e.itemsize
    keys = block.keys.row(item.batch, head, token - block.start)
    values = block.values.row(item.batch, head, token - block.start)
    with e.loop(count, e.lanes) as key:
        first_row = biases + key * e.itemsize
        first_row.store(e.splat(0))
        for row, rows, row_stride, columns, scale in (
            (e.value(1), values, block.values.row_stride, value_dim, e.value(1, e.scalar)),
            (1 + value_dim, keys, block.keys.row_stride, call.head_dim, factor),
        ):
            source = evenly_spaced(e, rows + key * row_stride, row_stride, count - key)
            to_lanes(e, first_row + row * stride, source, e.itemsize, columns, scale, stride)
    _hide(e, call, biases + count * e.itemsize)
    with e.when(call.selects_pairs != 0):
        id_of = _id_reader(e, call.key_ids, item)
        ids = biases + (1 + value_dim + call.head_dim) * stride
        with e.loop(count) as key:
            (ids + key * e.itemsize).store(id_of(token + key))

    def entries(array: Strided) -> tuple[Value, Value]:
        return array.row(item.batch, item.head, e.value(0)) + token * array.column_stride, array.column_stride

    with e.when(call.bias.data.is_set):
        first, step = entries(call.bias)
        with e.loop(count) as key:
            (biases + key * e.itemsize).store((first + key * step).load(e.scalar))
    with e.range(0, call.key_flag_count) as number:
        flags = Flags(call.key_flags)[number]
        first, step = entries(flags.array)
        # Indexed by whether a flag is set. A branch would often be mispredicted.
        limits = e.stack(e.scalar, 2)
        (limits + flags.is_inverted * e.itemsize).store(e.value(-np.inf, e.scalar))
        (limits + (1 - flags.is_inverted) * e.itemsize).store(e.value(np.inf, e.scalar))
        with e.loop(count) as key:
            is_set = ((first + key * step).load(I8) != 0).astype(I64)
            limit = (limits + is_set * e.itemsize).load(e.scalar)
            bias = biases + key * e.itemsize
            bias.store(e.where(limit < 0, limit, bias.load(e.scalar)))
    # A hidden value has the weight 0, but 0 times NaN would be NaN.
    has_hidden_keys = call.bias.data.is_set | (call.key_flag_count > 0)
    with e.when(has_hidden_keys), e.range(0, value_dim) as column, e.loop(count, e.lanes) as key:
        bias = biases + key * e.itemsize
        value = bias + (1 + column) * stride
        value.store(e.where(bias.load(e.vector) == -np.inf, 0, value.load(e.vector) + 0))  # see ``apply_mask``


@subroutine
def _set_margins(e: Emitter, call: DiagonalCall, tile: QueryTile, attempt: Value) -> Value:
    """Emit code that returns whether any row's sums may have overflowed, and sets margins for the next attempt.

    Such rows get a margin after attempt 0, and lose it after attempt 1.
    """
    layout = query_layout(e, call)
    has_failed = e.variable(0)
    with _packed_lines(e, tile) as line, _vectors(e, call, line) as (queries, rows):
        weights = (queries + layout.high).load(e.wide)
        checks = e.variable(0, e.wide)
        with e.range(0, call.value_dim) as column:
            total = (queries + layout.high + (column + 1) * (e.lanes * 8)).load(e.wide)
            checks.value += total - total  # x - x is 0 unless x is not finite
        failed = (checks.value != 0) & (weights == weights) & e.below(e.minimum(line.count - rows, e.lanes))
        with e.when(e.reduce("or", failed)):
            margins = queries + layout.margins
            margin = e.where(attempt == 0, call.margin.astype(e.scalar), 0)
            margins.store(e.where(failed, margin, margins.load(e.vector)))
            has_failed.value = 1
    return has_failed.value


def _shown_queries(e: Emitter, call: DiagonalCall, item: Item, row: Value, count: Value) -> Value:
    """Emit which of the ``count`` queries of a vector, from ``row`` on, the masks of the queries show."""
    hidden_bits = e.variable(0)
    with e.range(0, call.query_flag_count) as number:
        flags = Flags(call.query_flags)[number]
        with e.loop(count) as lane:
            is_set = (flags.array.row(item.batch, item.head, row + lane).load(I8) != 0).astype(I64)
            hidden_bits.value |= (is_set == flags.is_inverted).astype(I64) << lane
    in_each_lane = e.value(hidden_bits.value.astype(I32), e.words)
    own_bit = (in_each_lane >> e.lane_numbers()) & 1
    return own_bit == 0


@subroutine
def _write_line(e: Emitter, call: DiagonalCall, item: Item, line: QueryLine, panel: Value) -> None:
    """Emit code that merges the totals of a line into the state, or writes its output. It overwrites a ``panel``."""
    layout = query_layout(e, call)
    has_state = call.normalizer.data.is_set
    value_dim = call.value_dim
    with _vectors(e, call, line) as (queries, rows):

        def total(number: Value | int) -> Value:
            offset = number * (e.lanes * 8)
            return wide.load_sum(e, queries + layout.high + offset, queries + layout.low + offset) + 0  # never -0

        row = line.row + rows
        count = e.minimum(line.count - rows, e.lanes)
        # A hidden query was computed with the others of its vector. It now becomes a row that saw no key.
        is_shown = _shown_queries(e, call, item, row, count)
        m = e.where(is_shown, (queries + layout.m).load(e.vector).astype(F64), -np.inf)
        weights = e.where(is_shown, total(0), 0)
        factors = merge_weights(e, call, item, row, count, m, weights, e.value(1, e.wide))
        out = evenly_spaced(e, call.acc.row(item.batch, item.head, row), call.acc.row_stride, count)
        with e.when(value_dim != 0):
            with e.either(has_state) as (into_state, into_output):
                with into_state:
                    to_lanes(e, panel, out, e.itemsize, value_dim)
                    with e.loop(value_dim) as column:
                        e.store(merged_acc(e, e.load(panel, column, 0), total(column + 1), factors), panel, column, 0)
                with into_output, e.loop(value_dim) as column:
                    result = (total(column + 1) * factors.new).astype(e.scalar) / factors.normalizer
                    e.store(e.where(factors.new < 0, empty_vector(e, call), result), panel, column, 0)
            to_rows(e, panel, out, value_dim)
