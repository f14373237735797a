"""Masks, scores and biases straight from their definitions, for the references that check kernels.

These functions read only the fields that a record stores. They call none of the methods from which kernels get their
bounds, factors and formulas, so a fault there cannot cancel. ``rows`` and ``keys`` are arrays of token numbers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any

import numpy as np

from .attention import Attention
from .expressions.formula import PARTIALS, evaluate
from .expressions.tree import FUNCTIONS, Array, Node
from .masking.base import FAR, Mask
from .masking.condition import Condition
from .masking.grid import GridWindow
from .masking.head_masks import HeadMasks
from .masking.intervals import Causal, Full, Layers, Pieces, Window
from .ranges import Range
from .scores.bias import DistanceBias
from .scores.score import Distance, DotProduct, Score

# For vectors longer than this, NumPy sums the squares pairwise: a running sum would be less accurate than a kernel.
LONG_DIM = 1024


def key_intervals(mask: Mask, batch: int, head: int, rows: Array) -> Array:
    """Return ``low`` and ``high``, (2, intervals, R): a row sees only keys with ``low <= j < high``.

    A condition may hide more pairs within these intervals; see ``meets_condition``. ``FAR`` lies beyond every key.
    """
    match mask:
        case Full():
            low, high = -FAR, FAR
        case Causal(offset):
            low, high = -FAR, rows + offset + 1
        case Window(left, right, offset):
            low = -FAR if left is None else rows + offset - left
            high = FAR if right is None else rows + offset + right + 1
        case Pieces(table):  # a column for each range of rows: its first row, and two straight bounds
            _, low, low_slope, high, high_slope = table[:, np.searchsorted(table[0], rows, "right") - 1]
            low, high = low + low_slope * rows, high + high_slope * rows
        case Layers(layers):
            return np.concatenate([key_intervals(layer, batch, head, rows) for layer in layers], axis=1)
        case HeadMasks(masks):  # a grid (batch, heads), in which an axis of length 1 is broadcast
            return key_intervals(masks[batch % len(masks)][head % len(masks[0])], batch, head, rows)
        case GridWindow():
            return _grid_intervals(mask, rows)
        case Condition(_, intervals):
            return key_intervals(intervals, batch, head, rows)
        case _:  # the methods of a user's class are its definition
            seen = [mask.of(batch, head).keys_of(row, FAR) for row in rows.tolist()]
            padded = np.zeros((2, max(map(len, seen)), len(rows)), np.int64)
            for row, runs in enumerate(seen):
                padded[:, : len(runs), row] = [run.start for run in runs], [run.stop for run in runs]
            return padded
    # One interval. Broadcasting with ``rows`` gives a constant bound an entry for each row.
    return np.array(np.broadcast_arrays(low, high, rows)[:2], np.int64)[:, None]


def _grid_intervals(mask: GridWindow, rows: Array) -> Array:
    """Return ``key_intervals`` of a grid: those of the box around each cell, line by line."""
    first_query, first_key = mask.origins or (0, 0)
    boxes = []
    for cell in (rows + first_query).tolist():
        centre = np.unravel_index(cell, mask.shape)
        *leading, last = map(_neighbours, map(int, centre), mask.shape, mask.before, mask.after, mask.wraps)
        lines = np.zeros(1, np.int64)
        for ranges, length in zip(leading, mask.shape, strict=False):
            coordinates = np.concatenate([np.arange(start, stop) for start, stop in ranges])
            lines = (lines[:, None] * length + coordinates).ravel()
        boxes.append((lines[:, None, None] * mask.shape[-1] + np.array(last) - first_key).reshape(-1, 2))
    padded = np.zeros((2, max(map(len, boxes)), len(rows)), np.int64)
    for row, box in enumerate(boxes):
        padded[:, : len(box), row] = box.T
    return padded


def _neighbours(centre: int, length: int, before: int, after: int, wraps: bool) -> list[tuple[int, int]]:
    """Return the coordinates that a cell sees along one axis, as ranges (start, stop) that do not overlap."""
    start = centre - before
    stop = centre + after + 1
    if wraps and stop - start >= length:
        return [(0, length)]
    if wraps and start < 0:
        return [(0, stop), (start + length, length)]
    if wraps and stop > length:
        return [(0, stop - length), (start, length)]
    return [(max(start, 0), min(stop, length))]


def in_intervals(intervals: Array, keys: Array) -> Array:
    """Return which ascending ``keys`` lie in the ``key_intervals`` of each row, (R, n)."""
    first, stop = keys.searchsorted(intervals)
    visible = np.zeros((intervals.shape[2], len(keys)), bool)
    for interval, row in np.argwhere(first < stop).tolist():
        visible[row, first[interval, row] : stop[interval, row]] = True
    return visible


def meets_condition(mask: Mask, batch: int, head: int, rows: Array, keys: Array, arrays: Sequence[Array]) -> Array:
    """Return the pairs that the condition of ``mask`` selects. They broadcast to (R, n), as its ``arrays`` do."""
    if not isinstance(mask, Condition):
        return np.True_
    variables = {"batch": batch, "head": head, "query": rows[:, None], "key": keys[None]}
    return _integers(mask.node, variables, arrays) != 0


def _integers(node: Node, variables: Mapping[str, Any], arrays: Sequence[Array]) -> Array:
    """Return the value of a condition's tree, computed in int64 and booleans."""
    match node:
        case str():
            return np.asarray(variables[node], np.int64)
        case ("array", number):
            return arrays[number] != 0
        case ("table", index, table):
            return table.numbers[np.clip(_integers(index, variables, arrays), 0, len(table) - 1)].astype(np.int64)
        case ("within", mask, *indices):
            query, key, batch, head = (_integers(index, variables, arrays) for index in indices)
            visible = in_intervals(key_intervals(mask, int(batch), int(head), query.ravel()), key.ravel())
            is_transposed = query.shape[1] != 1 or key.shape[0] != 1
            return visible.T if is_transposed else visible
        case (name, *arguments):
            parts = [_integers(argument, variables, arrays) for argument in arguments]
            if name in ("and", "or", "not"):
                return FUNCTIONS[name](*parts)
            return FUNCTIONS[name](*(np.asarray(part, np.int64) for part in parts))
    return np.asarray(node, np.int64)


def base_of(score: Score, queries: Array, keys: Array) -> Array:
    """Return the scaled products (..., R, n) of vectors (..., R, D) and (n, D), or their squared distances."""
    if isinstance(score, DotProduct):
        return (score.scale * queries) @ keys.T
    total = np.zeros((*queries.shape[:-1], len(keys)))
    widths = bandwidths(score, keys.shape[1])
    if len(widths) > LONG_DIM:
        for row, key in product(np.ndindex(queries.shape[:-1]), range(0, len(keys), 8)):  # 8 keys stay in the cache
            total[row][key : key + 8] = np.square((queries[row] - keys[key : key + 8]) / widths).sum(axis=1)
        return total
    terms = np.empty(total.shape)
    for d, width in enumerate(widths):
        np.subtract(queries[..., d, None], np.ascontiguousarray(keys[:, d]), out=terms)
        terms /= width
        total += np.square(terms, out=terms)
    return total


def bandwidths(score: Score, dim: int) -> Array:
    """Return the unit of each coordinate of a distance."""
    assert isinstance(score, Distance)
    return np.broadcast_to(np.array(score.bandwidth, np.float64), dim)


def scores_of(
    attention: Attention, heads: Range, base: Array, sizes: Array, rows: Array, keys: Array, unit: float
) -> tuple[Array, Array]:
    """Return the scores (heads, R, n) and their sizes, from their ``base`` and the ``sizes`` of the base.

    The base is the scaled products, or the squared distances.

    The *size* of a number bounds its error: rounding in a kernel moves it by at most ``unit`` times its size. With a
    ``unit`` of 0, the sizes that are returned have no meaning. Each step scales the size by its slope, or a bound on
    it. A step that rounds also adds a magnitude of its own.
    """
    score = attention.score
    head = np.arange(heads.start, heads.stop)
    scores = base
    if score.formula is not None:
        variables = {"query": rows[:, None], "key": keys, "head": score.first_head + head[:, None, None]}
        scores, sizes = evaluate(score.formula, variables | {score.variable: base}, {score.variable: sizes}, unit)
    elif isinstance(score, Distance) and score.kind == "gaussian":
        scores = -0.5 * base
        sizes = 0.5 * sizes
    elif isinstance(score, Distance):  # Laplacian
        scores = -np.sqrt(base)
        sizes = np.where(base > 0, sizes / (-2 * scores) - scores, 0.0) if unit else 0.0
    elif isinstance(score, DotProduct) and score.softcap is not None:
        scores = score.softcap * np.tanh(base / score.softcap)
        sizes = sizes + np.abs(scores) if unit else 0.0
    if attention.bias is not None:
        added = bias_by_distance(attention.bias, head, keys - rows[:, None])
        scores = scores + added
        sizes = sizes + np.abs(added) if unit else 0.0
    if np.shape(scores) != base.shape:  # a formula need not depend on all axes
        scores = np.broadcast_to(scores, base.shape)
    return scores, sizes


def bias_by_distance(bias: DistanceBias, head: Array, distances: Array) -> Array:
    """Return the nearest entry of the table, plus a slope for each token by which a distance lies beyond it."""
    numbers = bias.numbers[head % len(bias.numbers)]
    before = numbers[:, 0, None, None]
    after = numbers[:, 1, None, None]
    table = numbers[:, 2:]
    nearest = np.clip(distances - bias.first, 0, table.shape[1] - 1)
    beyond = distances - bias.first - nearest
    return table[:, nearest] + np.where(beyond < 0, -before, after) * beyond


def slopes_of(score: Score, head: int, base: Array, rows: Array, keys: Array) -> Array:
    """Return the derivatives of the scores of one head by their ``base`` (R, n)."""
    if score.formula is not None:
        variables = {score.variable: base, "query": rows[:, None], "key": keys, "head": score.first_head + head}
        return _with_slope(score.formula, variables, score.variable)[1]
    if isinstance(score, DotProduct):
        return 1.0 if score.softcap is None else 1 - np.tanh(base / score.softcap) ** 2
    assert isinstance(score, Distance)
    return -0.5 if score.kind == "gaussian" else np.where(base == 0, 0.0, -0.5 / np.sqrt(base))


def _with_slope(node: Node, variables: Mapping[str, Any], variable: str) -> tuple[Array, Array]:
    """Return the value of a formula and its derivative. A step has slope 0."""
    if not isinstance(node, tuple) or node[0] == "table":
        return evaluate(node, variables, {})[0], np.float64(node == variable)
    values, slopes = zip(*[_with_slope(argument, variables, variable) for argument in node[1:]], strict=True)
    name = node[0]
    value = np.asarray(FUNCTIONS[name](*values), float)
    partials = PARTIALS[name](value, *values) if name in PARTIALS else [0] * len(values)
    # The chain rule, in which 0 times inf or NaN is 0.
    terms = zip(partials, slopes, strict=True)
    return value, sum(np.where((partial == 0) | (slope == 0), 0.0, partial * slope) for partial, slope in terms)
