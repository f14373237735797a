"""The vector loops that split the nodes of ``spatial_order.py``. This module imports LLVM.

A node is split in three steps: choose the axis, find the coordinate at the middle, and partition each column. No step
branches on a single point. AVX-512 and AVX2 pack the lanes that go to one side; other processors move single points.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import partial, reduce
from typing import NamedTuple

import numpy as np
from llvmlite import ir

from ...system.ir_builder import F32, F64, I8, I32, I64, POINTER, Builder, Field, Record, Value, Variable
from ...system.llvm_target import target
from ...system.machine_code import code_file, load_function

# Up to this many vectors of candidates, a selection compares all their pairs.
RANKED_VECTORS = 4
# Odd, and near 2^32 over the golden ratio. Its multiples spread the samples from which pivots are chosen.
_GOLDEN = 0x9E3779B1


class Sampling(NamedTuple):
    """A node of more than ``max_whole`` points is measured at these ``shares`` of its length, in units of 2^-32."""

    max_whole: int
    shares: tuple[int, ...]


class _Points(Record):
    """The ``Columns``, whose rows of ``coordinates`` are ``stride`` bytes apart, and the factors of their axes."""

    coordinates = Field(POINTER)
    stride = Field()
    dim = Field()
    tokens = Field(POINTER)
    spare = Field(POINTER)
    factors = Field(POINTER)


class _Vectors:
    """Operations on vectors of ``lanes`` integers. A mask ``valid`` of None stands for all lanes."""

    def __init__(self, e: Builder, lanes: int, element: ir.IntType, features: set[str]) -> None:
        self.e = e
        self.lanes = lanes
        self.element = element
        self.itemsize = element.width // 8
        self.kind = ir.VectorType(element, lanes)
        self.highest = (1 << element.width - 1) - 1
        self._features = features

    def below(self, count: Value) -> Value:
        """Return the mask of the first ``count`` lanes."""
        numbers = Value(self.e, ir.Constant(ir.VectorType(I32, self.lanes), list(range(self.lanes))))
        return numbers < count.astype(I32)

    def each(self, start: Value | int, stop: Value, body: Callable[[Value, Value | None], None]) -> None:
        """Write ``body(index, valid)`` for the whole vectors of a range, and again for its rest."""
        rest = (stop - start) & (self.lanes - 1)
        with self.e.range(start, stop - rest, self.lanes) as index:
            body(index, None)
        if self.lanes > 1:
            with self.e.when(rest > 0):
                body(stop - rest, self.below(rest))

    def load(self, array: Value, index: Value | int, valid: Value | None, fill: Value | int = 0) -> Value:
        address = array + index * self.itemsize
        if valid is None:
            return address.load(self.kind)
        name = f"llvm.masked.load.v{self.lanes}i{self.element.width}.p0"
        return self.e.call(name, address, self.e.value(1, I32), valid, self.e.value(fill, self.kind), returns=self.kind)

    def gather(self, array: Value, indices: list[Value]) -> Value:
        """Return a vector of any length with the elements at some ``indices``."""
        vector = ir.Constant(ir.VectorType(self.element, len(indices)), ir.Undefined)
        for lane, index in enumerate(indices):
            vector = self.e.build.insert_element(vector, (array + index * self.itemsize).load(self.element), I32(lane))
        return Value(self.e, vector)

    def store(self, array: Value, index: Value, x: Value, valid: Value | None) -> None:
        address = array + index * self.itemsize
        if valid is None:
            address.store(x)
        else:
            name = f"llvm.masked.store.v{self.lanes}i{self.element.width}.p0"
            self.e.call(name, x, address, self.e.value(1, I32), valid)

    def count(self, mask: Value) -> Value:
        """Return the number of true lanes."""
        return self.e.intrinsic("ctpop", self._bits(mask))

    def append(self, array: Value, end: Variable, x: Value, chosen: Value, valid: Value | None) -> None:
        """Write the ``chosen`` lanes at the ``end`` of ``array``. It needs room for as many lanes as are valid."""
        chosen = _within(chosen, valid)
        self.store(array, end.value, self._packed(x, chosen), valid)
        end.value += self.count(chosen)

    def _bits(self, mask: Value) -> Value:
        bits = self.e.build.bitcast(mask, ir.IntType(self.lanes))
        return Value(self.e, self.e.build.zext(bits, I64))

    def _packed(self, x: Value, chosen: Value) -> Value:
        """Return the ``chosen`` lanes of ``x``, followed by any numbers."""
        e = self.e
        if self.lanes == 1:
            return x
        if _has_avx512(self._features):
            return e.intrinsic("x86.avx512.mask.compress", x, x, chosen)
        words = ir.VectorType(I32, self.lanes * self.itemsize // 4)
        picks = (self._pick_table(words.count) + self._bits(chosen) * (4 * words.count)).load(words)
        of_words = Value(e, e.build.bitcast(x, words))
        if words.count == 8:
            packed = e.call("llvm.x86.avx2.permd", of_words, picks, returns=words)
        else:
            packed = e.call("llvm.x86.avx.vpermilvar.ps", of_words.view(F32), picks, returns=ir.VectorType(F32, 4))
        return Value(e, e.build.bitcast(packed, self.kind))

    def _pick_table(self, words: int) -> Value:
        """Return a table that lists for each mask the 32-bit words of its true lanes first."""
        name = f"picks_{self.element.width}"
        if name not in self.e.module.globals:
            is_chosen = np.arange(1 << self.lanes)[:, None] >> np.arange(words) * self.lanes // words & 1
            picks = bytearray(np.argsort(-is_chosen, kind="stable").astype(np.int32).tobytes())
            table = ir.GlobalVariable(self.e.module, ir.ArrayType(I8, len(picks)), name)
            table.initializer = ir.Constant(table.value_type, picks)
            table.global_constant = True
            table.linkage = "internal"
            table.align = 32
        return Value(self.e, self.e.module.globals[name])


def _within(mask: Value, valid: Value | None) -> Value:
    return mask if valid is None else mask & valid


def _has_avx512(features: set[str]) -> bool:
    return {"+avx512f", "+avx512vl"} <= features


def _as_float64(v: _Vectors, x: Value) -> Value:
    """Return the number that a coordinate stands for; see ``spatial_order.flipped``."""
    return v.e.where(x < 0, x ^ v.highest, x).view(F32 if v.itemsize == 4 else F64).astype(F64)


def _widest_axis(v: _Vectors, sampling: Sampling, points: _Points, first: Value, count: Value) -> Value:
    """Return the first of the axes in which the sample of a node is widest."""
    e = v.e
    best_axis = e.variable(0)
    best_width = e.variable(-1.0, F64)

    def compare(extremes: Callable[[Value], tuple[Value, Value]]) -> None:
        with e.loop(points.dim) as axis:
            low, high = extremes(points.coordinates + axis * points.stride + first * v.itemsize)
            width = (_as_float64(v, high) - _as_float64(v, low)) * (points.factors + 8 * axis).load(F64)
            best_axis.value = e.where(width > best_width.value, axis, best_axis.value)
            best_width.value = e.maximum(width, best_width.value)

    def of_all(column: Value) -> tuple[Value, Value]:
        low = e.variable(column.load(v.element), v.kind)
        high = e.variable(low.value)

        def widen(index: Value, valid: Value | None) -> None:
            x = v.load(column, index, valid, low.value)
            low.value = e.minimum(low.value, x)
            high.value = e.maximum(high.value, x)

        v.each(0, count, widen)
        return e.reduce("smin", low.value), e.reduce("smax", high.value)

    def of_sample(places: list[Value], column: Value) -> tuple[Value, Value]:
        sample = v.gather(column, places)  # LLVM would compare single numbers by branches
        return e.reduce("smin", sample), e.reduce("smax", sample)

    with e.either(count <= sampling.max_whole) as (small, large):
        with small:
            compare(of_all)
        with large:
            compare(partial(of_sample, [count * share >> 32 for share in sampling.shares]))
    return best_axis.value


def _ranked(v: _Vectors, numbers: Value, count: Value, rank: Value, vectors: int) -> Value:
    """Return the number of a ``rank`` among at most some ``vectors``: the highest with at most ``rank`` below it."""
    e = v.e
    lowest = -v.highest - 1
    starts = range(0, vectors * v.lanes, v.lanes)
    candidates = [v.load(numbers, start, v.below(count - start), lowest) for start in starts]
    lower_counts = [e.variable(0, v.kind) for _ in starts]
    with e.loop(count) as index:
        other = e.value((numbers + index * v.itemsize).load(v.element), v.kind)
        for x, lower in zip(candidates, lower_counts, strict=True):
            lower.value = e.where(other < x, lower.value + 1, lower.value)
    limit = rank.astype(v.element)
    allowed = [e.where(lower.value <= limit, x, lowest) for x, lower in zip(candidates, lower_counts, strict=True)]
    return e.reduce("smax", reduce(e.maximum, allowed))


def _pivot(v: _Vectors, numbers: Value, count: Value, rank: Value) -> Value:
    """Return one of the ``numbers`` that is near a ``rank``, and rather on the side of their median."""
    e = v.e
    size = max(v.lanes, 4)
    sample = e.stack(v.element, size)
    for number in range(size):
        share = (count + number) * _GOLDEN & 0xFFFFFFFF
        (sample + number * v.itemsize).store((numbers + (count * share >> 32) * v.itemsize).load(v.element))
    margin = size // 8
    sample_rank = rank * (size - 2 * margin) // count + margin
    return _ranked(v, sample, e.value(size), sample_rank, size // v.lanes)


def _count(v: _Vectors, numbers: Value, count: Value, pivot: Value) -> tuple[Value, Value]:
    """Return how many ``numbers`` are below the ``pivot``, and how many are not above it."""
    below = v.e.variable(0)
    up_to = v.e.variable(0)
    pivots = v.e.value(pivot, v.kind)

    def add(index: Value, valid: Value | None) -> None:
        x = v.load(numbers, index, valid)
        below.value += v.count(_within(x < pivots, valid))
        up_to.value += v.count(_within(x <= pivots, valid))

    v.each(0, count, add)
    return below.value, up_to.value


def _select(v: _Vectors, column: Value, length: Value, wanted: Value, spare: Value) -> tuple[Value, Value]:
    """Return the number of the ``wanted`` rank in a ``column``, and how many equal ones have a lower rank."""
    e = v.e
    max_ranked = RANKED_VECTORS * v.lanes
    numbers = e.variable(column)
    count = e.variable(length)
    rank = e.variable(wanted)
    found = e.variable(0, v.element)
    with e.repeat(lambda: count.value > max_ranked):
        pivot = _pivot(v, numbers.value, count.value, rank.value)
        below, up_to = _count(v, numbers.value, count.value, pivot)
        is_lower = rank.value < below
        is_higher = rank.value >= up_to
        kept = e.variable(0)
        with e.when(is_lower | is_higher):
            # Inverting all bits reverses the order, so one loop keeps either side.
            inversion = e.value(-is_higher.astype(v.element), v.kind)
            bound = inversion ^ pivot

            def keep(index: Value, valid: Value | None) -> None:
                x = v.load(numbers.value, index, valid)
                v.append(spare, kept, x, x ^ inversion < bound, valid)

            v.each(0, count.value, keep)
        found.value = pivot
        rank.value -= e.where(is_lower, 0, e.where(is_higher, up_to, below))
        numbers.value = spare
        count.value = kept.value
    with e.when(count.value > 0):
        for vectors in (1, 2, RANKED_VECTORS):
            with e.when((count.value > vectors // 2 * v.lanes) & (count.value <= vectors * v.lanes)):
                found.value = _ranked(v, numbers.value, count.value, rank.value, vectors)
        below, _ = _count(v, numbers.value, count.value, found.value)
        rank.value -= below
    return found.value, rank.value


def _end_of_ties(v: _Vectors, keys: Value, median: Value, ties: Value) -> Value:
    """Return the index after the first ``ties`` of the ``keys`` that equal the ``median``. Another one follows them."""
    e = v.e
    index = e.variable(0)
    lacking = e.variable(ties)
    with e.repeat(lambda: lacking.value >= v.lanes):
        lacking.value -= v.count(v.load(keys, index.value, None) == median)
        index.value += v.lanes
    with e.repeat(lambda: lacking.value > 0):
        lacking.value -= ((keys + index.value * v.itemsize).load(v.element) == median).astype(I64)
        index.value += 1
    return index.value


class _Split(NamedTuple):
    """Of ``count`` points, those go left whose ``keys`` are below the ``median``, or tie before ``end_of_ties``."""

    keys: Value
    count: Value
    median: Value
    end_of_ties: Value


def _partition(of_keys: _Vectors, v: _Vectors, split: _Split, column: Value, spare: Value) -> None:
    """Partition a ``column`` stably. The left side is packed in place, and the right side waits in ``spare``."""
    e = v.e
    left = e.variable(0)
    right = e.variable(0)
    medians = e.value(split.median, of_keys.kind)

    def move(index: Value, valid: Value | None, *, with_ties: bool) -> None:
        keys = of_keys.load(split.keys, index, valid)
        goes_left = keys <= medians if with_ties else keys < medians
        x = v.load(column, index, valid)
        v.append(column, left, x, goes_left, valid)
        v.append(spare, right, x, ~goes_left, valid)

    def copy_back(index: Value, valid: Value | None) -> None:
        v.store(column, left.value + index, v.load(spare, index, valid), valid)

    with e.when(split.end_of_ties > 0):
        v.each(0, split.end_of_ties, partial(move, with_ties=True))
    v.each(split.end_of_ties, split.count, partial(move, with_ties=False))
    v.each(0, right.value, copy_back)


def _write_sort(
    bits: int, sampling: Sampling, e: Builder, points: _Points, first: Value, count: Value, offset: Value, size: Value,
    min_size: Value,
) -> None:  # fmt: skip
    """Emit ``sort``: split the ``count`` points from ``first`` on, which begin at ``offset`` in a node of ``size``.

    It calls itself for both halves, as long as they are larger than ``min_size``.
    """
    features = set(target().features.split(","))
    lanes = 1
    if "+avx2" in features:
        lanes = (512 if _has_avx512(features) else 256) // bits
    v = _Vectors(e, lanes, ir.IntType(bits), features)
    half = size >> 1
    left_count = e.clip(half - offset, 0, count)
    right_count = count - left_count

    with e.when((left_count > 0) & (right_count > 0)):
        axis = _widest_axis(v, sampling, points, first, count)
        columns = points.coordinates + first * v.itemsize
        keys = columns + axis * points.stride
        median, ties = _select(v, keys, count, left_count, points.spare)
        split = _Split(keys, count, median, _end_of_ties(v, keys, median, ties))
        _partition(v, _Vectors(e, lanes, I32, features), split, points.tokens + 4 * first, points.spare)
        with e.loop(points.dim) as number:
            last = points.dim - 1
            moved_axis = e.where(number == last, axis, e.where(number == axis, last, number))  # the keys move last
            _partition(v, v, split, columns + moved_axis * points.stride, points.spare)

    with e.when(half > min_size):
        with e.when(left_count > 1):
            e.call("sort", points, first, left_count, offset, half, min_size)
        with e.when(right_count > 1):
            e.call("sort", points, first + left_count, right_count, e.maximum(offset - half, 0), half, min_size)


def load_sort(itemsize: int, sampling: Sampling) -> Callable[..., None]:
    """Return the function that splits a node and those within it. It releases the GIL.

    It takes the arrays of ``Columns`` cut to the node, the float64 factors of the axes, the offset of the first point
    in the node, the size of the node, and the size of the nodes that are not split.
    """

    def module() -> ir.Module:
        e = Builder()
        e.define("sort", partial(_write_sort, 8 * itemsize, sampling), [_Points, *[I64] * 5])
        return e.module

    address = load_function(module, "sort", code_file(load_sort, (itemsize, sampling)))
    compiled = ctypes.CFUNCTYPE(None, ctypes.c_char_p, *[ctypes.c_int64] * 5)(address)

    def sort(
        coordinates: np.ndarray, tokens: np.ndarray, spare: np.ndarray, factors: np.ndarray, offset: int, size: int,
        min_size: int,
    ) -> None:  # fmt: skip
        addresses = tokens.ctypes.data, spare.ctypes.data, factors.ctypes.data
        points = _Points.layout.pack(coordinates.ctypes.data, coordinates.strides[0], len(coordinates), *addresses)
        compiled(points, 0, len(tokens), offset, size, min_size)

    return sort
