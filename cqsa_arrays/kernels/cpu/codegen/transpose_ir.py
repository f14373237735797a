"""Emits copies between rows in memory and the lanes of one vector of a panel array."""

from __future__ import annotations

from ....system.ir_builder import I32, Value, subroutine
from .emitter import Emitter


@subroutine
def to_lanes(
    e: Emitter,
    panel: Value,
    rows: Value,
    stride: Value,
    count: Value,
    step: Value,
    columns: Value,
    factor: Value | None = None,
    panel_stride: Value | None = None,
    *,
    add: bool = False,
) -> None:
    """Emit code that transposes ``count`` rows into the lanes of ``panel``. Further lanes repeat the last row.

    Rows are ``stride`` bytes apart, and their columns ``step`` bytes. They are multiplied by ``factor``, if given. With
    ``add``, they are added to the panel. A ``panel_stride`` replaces the bytes between the columns of a panel array.
    """
    column_bytes = e.tile.rows * e.itemsize if panel_stride is None else panel_stride
    pointers = e.following(rows, e.value(0), count, stride, e.lanes)
    # Contiguous columns are transposed a vector at a time; their tail and all other columns, a scalar at a time.
    vector_columns = e.where(step == e.itemsize, columns & -e.lanes, 0)
    if not add:  # a tail of several columns is faster as a vector that overlaps the previous one
        vector_columns = e.where((vector_columns > 0) & (columns - vector_columns > 1), columns, vector_columns)

    def put(vector: Value, target: Value) -> None:
        vector = vector if factor is None else vector * factor
        target.store(target.load(e.vector) + vector if add else vector)

    with e.when((stride == e.itemsize) & (columns == 1) & (count >= e.lanes)):  # the rows already are a vector
        put(rows.load(e.vector), panel)
        e.leave()
    with e.range(0, vector_columns, e.lanes) as start:
        column = e.minimum(start, columns - e.lanes)
        offset = column * e.itemsize
        first = panel + column * column_bytes
        for i, vector in enumerate(e.transposed([(pointer + offset).load(e.vector) for pointer in pointers])):
            put(vector, first + i * column_bytes)
    with e.range(vector_columns, columns) as column:
        vector = e.splat(0)
        offset = column * step
        for i, pointer in enumerate(pointers):
            vector = Value(e, e.build.insert_element(vector, (pointer + offset).load(e.scalar), I32(i)))
        put(vector, panel + column * column_bytes)


@subroutine
def to_rows(e: Emitter, panel: Value, rows: Value, stride: Value, count: Value, columns: Value) -> None:
    """Emit code that transposes at most ``count`` lanes of ``panel`` into contiguous rows, ``stride`` bytes apart."""
    with e.when((stride == e.itemsize) & (columns == 1) & (count >= e.lanes)):
        rows.store(panel.load(e.vector))
        e.leave()
    pointers = e.following(rows, e.value(0), count, stride, e.lanes)
    vector_columns = columns & -e.lanes
    with e.range(0, vector_columns, e.lanes) as column:
        offset = column * e.itemsize
        first = e.at(panel, column)
        vectors = e.transposed([e.load(first, i, 0) for i in range(e.lanes)])
        # Lanes past ``count`` point to the last row. Storing backwards lets that row's own lane overwrite them.
        for i in reversed(range(e.lanes)):
            (pointers[i] + offset).store(vectors[i])
    with e.range(vector_columns, columns) as column, e.loop(e.minimum(count, e.lanes)) as lane:
        target = rows + lane * stride + column * e.itemsize
        source = e.at(panel, column) + lane * e.itemsize
        target.store(source.load(e.scalar))


def gather(e: Emitter, first: Value, stride: Value, count: Value) -> Value:
    """Emit a load of at most ``count`` scalars, ``stride`` bytes apart. Further lanes repeat the last one."""
    vector = e.stack(e.vector)
    _copy_scalars(e, vector, e.itemsize, first, stride, e.lanes, count)
    return vector.load(e.vector)


def scatter(e: Emitter, values: Value, first: Value, stride: Value, count: Value) -> None:
    """Emit a store of at most ``count`` lanes of ``values``, ``stride`` bytes apart."""
    vector = e.stack(e.vector)
    vector.store(values)
    _copy_scalars(e, first, stride, vector, e.itemsize, e.minimum(count, e.lanes), count)


@subroutine
def _copy_scalars(
    e: Emitter, out: Value, out_stride: Value, source: Value, source_stride: Value, count: Value, valid: Value
) -> None:
    """Emit a strided copy of ``count`` scalars. The source has only ``valid`` of them; its last one is repeated."""
    with e.when((out_stride == source_stride) & (valid >= e.lanes)):
        out.store(source.load(e.vector))
        e.leave()
    with e.loop(count) as i:
        (out + i * out_stride).store((source + e.minimum(i, valid - 1) * source_stride).load(e.scalar))
