"""Copies between rows in memory and the lanes of one vector of a panel array."""

from __future__ import annotations

from ...system.ir_builder import I32, Value, subroutine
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
    *,
    add: bool = False,
) -> None:
    """Copy or ``add`` ``count`` rows, whose columns are ``step`` bytes apart, times any ``factor``.

    Further lanes repeat the last row.
    """
    pointers = e.following(rows, e.value(0), count, stride, e.lanes)
    whole = e.where(step == e.itemsize, columns & -e.lanes, 0)

    def put(vector: Value, place: Value) -> None:
        vector = vector if factor is None else vector * factor
        place.store(place.load(e.vector) + vector if add else vector)

    with e.range(0, whole, e.lanes) as column:
        offset, first = column * e.itemsize, e.at(panel, column)
        for i, vector in enumerate(e.transposed([(pointer + offset).load(e.vector) for pointer in pointers])):
            put(vector, e.at(first, i))
    with e.range(whole, columns) as column:
        vector, offset = e.splat(0), column * step
        for i, pointer in enumerate(pointers):
            vector = Value(e, e.build.insert_element(vector, (pointer + offset).load(e.scalar), I32(i)))
        put(vector, e.at(panel, column))


@subroutine
def to_rows(e: Emitter, panel: Value, rows: Value, stride: Value, count: Value, columns: Value) -> None:
    """Copy at most ``count`` lanes to contiguous rows."""
    pointers, whole = e.following(rows, e.value(0), count, stride, e.lanes), columns & -e.lanes
    with e.range(0, whole, e.lanes) as column:
        offset, first = column * e.itemsize, e.at(panel, column)
        vectors = e.transposed([e.load(first, i, 0) for i in range(e.lanes)])
        for i in reversed(range(e.lanes)):  # the last row overwrites what further lanes have put in its place
            (pointers[i] + offset).store(vectors[i])
    with e.range(whole, columns) as column, e.loop(e.minimum(count, e.lanes)) as lane:
        (rows + lane * stride + column * e.itemsize).store((e.at(panel, column) + lane * e.itemsize).load(e.scalar))


def gather(e: Emitter, first: Value, stride: Value, count: Value) -> Value:
    """Return at most ``count`` scalars, ``stride`` bytes apart, as a vector. Further lanes repeat the last one."""
    vector = e.stack(e.vector)
    _copy_scalars(e, vector, e.itemsize, first, stride, e.lanes, count)
    return vector.load(e.vector)


def scatter(e: Emitter, values: Value, first: Value, stride: Value, count: Value) -> None:
    """Write at most ``count`` lanes of ``values``, ``stride`` bytes apart."""
    (vector := e.stack(e.vector)).store(values)
    _copy_scalars(e, first, stride, vector, e.itemsize, e.minimum(count, e.lanes), count)


@subroutine
def _copy_scalars(
    e: Emitter, out: Value, step: Value, source: Value, stride: Value, count: Value, valid: Value
) -> None:
    with e.when((step == stride) & (valid >= e.lanes)):
        out.store(source.load(e.vector))
        e.leave()
    with e.loop(count) as i:
        (out + i * step).store((source + e.minimum(i, valid - 1) * stride).load(e.scalar))
