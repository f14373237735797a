"""Emits copies between rows in memory and the lanes of one vector of a panel array."""

from __future__ import annotations

from ....system.ir_builder import I32, POINTER, Value, subroutine
from .emitter import Emitter
from .folding import Rows


@subroutine
def to_lanes(
    e: Emitter,
    panel: Value,
    rows: Rows,
    step: Value,
    columns: Value,
    factor: Value | None = None,
    panel_stride: Value | None = None,
    *,
    add: bool = False,
) -> None:
    """Emit code that transposes ``rows`` into the lanes of ``panel``. Further lanes repeat the last row.

    Their columns are ``step`` bytes apart. They are multiplied by ``factor``, if given. With ``add``, they are added to
    the panel. A ``panel_stride`` replaces the bytes between the columns of a panel array.
    """
    column_bytes = e.tile.rows * e.itemsize if panel_stride is None else panel_stride
    # Contiguous columns are transposed a vector at a time; their tail and all other columns, a scalar at a time.
    vector_columns = e.where(step == e.itemsize, columns & -e.lanes, 0)
    if not add:  # a tail of several columns is faster as a vector that overlaps the previous one
        vector_columns = e.where((vector_columns > 0) & (columns - vector_columns > 1), columns, vector_columns)

    def put(vector: Value, target: Value) -> None:
        vector = vector if factor is None else vector * factor
        target.store(target.load(e.vector) + vector if add else vector)

    with e.when(_are_a_vector(e, rows) & (columns == 1)):
        put(rows.first.load(e.vector), panel)
        e.leave()
    pointers = _lane_pointers(e, rows)
    with e.range(0, vector_columns, e.lanes) as start:
        column = e.minimum(start, columns - e.lanes)
        offset = column * e.itemsize
        first = panel + column * column_bytes
        for i, vector in enumerate(e.transposed([(pointer + offset).load(e.vector) for pointer in pointers])):
            put(vector, first + i * column_bytes)
    with e.range(vector_columns, columns) as column:
        put(_column(e, pointers, column * step), panel + column * column_bytes)


@subroutine
def to_rows(e: Emitter, panel: Value, rows: Rows, columns: Value) -> None:
    """Emit code that transposes the lanes of ``panel`` into ``rows``, whose columns are contiguous."""
    with e.when(_are_a_vector(e, rows) & (columns == 1)):
        rows.first.store(panel.load(e.vector))
        e.leave()
    vector_columns = columns & -e.lanes
    with e.when(vector_columns > 0):
        pointers = _lane_pointers(e, rows)
        with e.loop(vector_columns, e.lanes) as column:
            offset = column * e.itemsize
            first = e.at(panel, column)
            vectors = e.transposed([e.load(first, i, 0) for i in range(e.lanes)])
            # Spare lanes point to the last row. Storing backwards lets that row's own lane overwrite them.
            for i in reversed(range(e.lanes)):
                (pointers[i] + offset).store(vectors[i])
    with e.when(vector_columns < columns):
        pointers = _lane_pointers(e, rows)
        with e.loop(columns, start=vector_columns) as column:
            _store_column(e, e.at(panel, column), pointers, column * e.itemsize)


def gather(e: Emitter, rows: Rows) -> Value:
    """Emit a load of one scalar from each of the ``rows`` into a vector. Further lanes repeat the last one."""
    vector = e.stack(e.vector)
    _load_scalars(e, vector, rows)
    return vector.load(e.vector)


def scatter(e: Emitter, values: Value, rows: Rows) -> None:
    """Emit a store of one lane of ``values`` to each of the ``rows``."""
    vector = e.stack(e.vector)
    vector.store(values)
    _store_scalars(e, vector, rows)


@subroutine
def _load_scalars(e: Emitter, vector: Value, rows: Rows) -> None:
    with e.when(_are_a_vector(e, rows)):
        vector.store(rows.first.load(e.vector))
        e.leave()
    vector.store(_column(e, _lane_pointers(e, rows), 0))


@subroutine
def _store_scalars(e: Emitter, vector: Value, rows: Rows) -> None:
    with e.when(_are_a_vector(e, rows)):
        rows.first.store(vector.load(e.vector))
        e.leave()
    _store_column(e, vector, _lane_pointers(e, rows), 0)


def _are_a_vector(e: Emitter, rows: Rows) -> Value:
    """Emit whether the first scalars of the ``rows`` lie side by side, and fill a vector."""
    return (rows.stride == e.itemsize) & (rows.gap == 0) & (rows.count >= e.lanes)


def _column(e: Emitter, pointers: list[Value], offset: Value | int) -> Value:
    """Emit a load of the scalar at ``offset`` from each of the ``pointers`` into a vector."""
    vector = e.splat(0)
    for i, pointer in enumerate(pointers):
        vector = Value(e, e.build.insert_element(vector, (pointer + offset).load(e.scalar), I32(i)))
    return vector


def _store_column(e: Emitter, vector: Value, pointers: list[Value], offset: Value | int) -> None:
    """Emit a store of each lane at ``offset`` from its pointer: backwards, so that spare lanes are overwritten."""
    for lane in reversed(range(e.lanes)):
        (pointers[lane] + offset).store((vector + lane * e.itemsize).load(e.scalar))


def _lane_pointers(e: Emitter, rows: Rows) -> list[Value]:
    """Emit a pointer to the row of each lane. Further lanes repeat the last row."""
    evenly_spaced = e.following(rows.first, e.value(0), rows.count, rows.stride, e.lanes)
    pointers = [e.variable(pointer) for pointer in evenly_spaced]
    with e.when(rows.gap != 0):
        table = e.stack(POINTER, e.lanes)
        _walk_heads(e, table, rows)
        for lane, pointer in enumerate(pointers):
            pointer.value = (table + lane * 8).load(POINTER)
    return [pointer.value for pointer in pointers]


@subroutine
def _walk_heads(e: Emitter, table: Value, rows: Rows) -> None:
    """Emit code that fills a ``table`` with the ``_lane_pointers`` of rows that have a gap between their heads."""
    pointer = e.variable(rows.first)
    rows_left = e.variable(rows.head_rows - rows.skipped_rows)  # in the current head
    with e.loop(e.lanes) as lane:
        (table + lane * 8).store(pointer.value)
        ends_head = rows_left.value == 1
        step = rows.stride + e.where(ends_head, rows.gap, 0)
        pointer.value += e.where(lane + 1 < rows.count, step, 0)
        rows_left.value = e.where(ends_head, rows.head_rows, rows_left.value - 1)
