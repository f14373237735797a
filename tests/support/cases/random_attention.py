"""Masks, scores and biases of every kind, combined at random, beside their dense forms in float64."""

import inspect
from dataclasses import dataclass
from functools import partial
from inspect import signature
from operator import and_, or_

import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.expressions.integers import values
from cqsa_arrays.scoring.masking.condition import Condition, as_mask
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.scoring.scores.score import Distance


def pairs_of(mask, queries, keys):
    """How often the mask of one head shows each pair."""
    rows, key = Range(0, queries), np.arange(keys)
    count = sum((low <= key) & (key < high) for low, high in (layer.bounds(rows)[..., None] for layer in mask.layers))
    return count * values(mask.node, rows, Range(0, keys)) if isinstance(mask, Condition) else count


def on_arrays(function, shape, **more):
    """Call a score function or a condition with NumPy's arrays."""
    variables = dict(zip(("batch", "head", "query", "key"), np.indices(shape, sparse=True), strict=True)) | more
    with np.errstate(all="ignore"):
        return function(
            *(variables[name].copy() for name in inspect.signature(function).parameters if name in variables)
        )


def pick(rng, choices):
    return choices[rng.integers(len(choices))]


def broadcasting(rng, shape):
    return [length if rng.random() < 0.7 else 1 for length in shape[rng.integers(4) :]]


def random_mask(rng, shape, place, depth=2):
    """Return a mask or an array, its booleans, and what its vectors decide. ``place`` puts an array for the call.

    The last is (2, *shape), for its columns and for its rows: 1 where they alone show a pair, -1 where they hide it.
    """
    if depth and rng.random() < 0.7:
        (one, first, by_one), (other, second, by_other) = (random_mask(rng, shape, place, depth - 1) for _ in range(2))
        operator = pick(rng, [and_, or_])
        mask, shown = operator(one, other if isinstance(one, cqsa.Mask) else as_mask(other)), operator(first, second)
        decided = (np.minimum if operator is and_ else np.maximum)(by_one, by_other)
        return (~mask, ~shown, -decided) if rng.random() < 0.15 else (mask, shown, decided)
    mask, shown = simple_mask(rng, shape, place)
    decided = np.zeros((2, *shape), np.int8)
    if not isinstance(mask, cqsa.Mask):
        for side, vector_shape in enumerate([(shape[2], 1), (1, shape[3])]):
            if np.atleast_2d(shown).shape[-2:] == vector_shape:
                decided[side] = np.where(shown, 1, -1)
    return mask, shown, decided


def simple_mask(rng, shape, place):
    (batch, heads, queries, keys), (b, _, i, j) = shape, np.indices(shape, sparse=True)
    n = int(rng.integers(2, 30))
    match rng.integers(8):
        case 0:
            return cqsa.window(3 * n, n) | cqsa.global_tokens(2), ((i - j <= 3 * n) & (j - i <= n)) | (i < 2) | (j < 2)
        case 1:
            lengths = rng.integers(1, keys, batch)
            return cqsa.lengths(lengths), j < lengths[b]
        case 2:
            ids = [pick(rng, [np.sort, np.array])(rng.integers(0, 4, (batch, count))) + 2**60 for count in shape[2:]]
            return cqsa.segments(*ids), ids[0][b, i] == ids[1][b, j]
        case 3:
            blocks = rng.random((pick(rng, [1, heads]), -(-queries // n), -(-keys // 16))) < 0.5
            return cqsa.block_sparse(blocks, (n, 16)), blocks[:, i[0, 0] // n, j[0, 0] // 16]
        case 4 | 5:
            shown = rng.random(broadcasting(rng, shape)) < 0.7
            return place(shown.astype(pick(rng, ["?", "?", "i8", "u1"]))), shown
    keep, near, ends = map(
        cqsa.table, (rng.random(keys) < 0.6, rng.random(2 * sum(shape) + 1) < 0.5, rng.integers(0, keys, batch))
    )
    conditions = [
        lambda query, key: ((query - key) % n == 0) | (key % 8 == 0),
        lambda query, key: (abs(query // n - key // n) <= 1) & (abs(query % n - key % n) <= 2),
        lambda query, key, head: (query + 2 * key + head) % 5 < 3,
        lambda query, key: keep[key] ^ (query % 4 == key % 4),
        lambda query, key, batch: np.where(query < n, key < ends[batch], (key - query).clip(-n, 99) ** 2 < 900),
        lambda query, key: key // n <= query // n,
    ]
    if rng.random() < 0.15:
        return cqsa.visible(lambda query, key: near[key - query]), near[j - i + len(near) // 2]
    condition = pick(rng, conditions)
    return cqsa.visible(condition), on_arrays(condition, shape)


class Decay:
    def __call__(self, product, query, key, /):
        product += 0.9 ** abs(key - query)
        product *= 1 + (key == query)
        return product


def tilted(product, query, key, slope):
    return np.clip(product, -1, 2) + slope * (key - query) + key // 7 % 3 - (query - key) % 5


def formulas(shape):
    of_head, of_query, of_key = (cqsa.table(np.linspace(0.5, 1.5, length)) for length in shape[1:])
    return [
        Decay(),
        partial(tilted, slope=0.01),
        lambda product, query, key, head: product * of_head[head] * of_query[query] + of_key[key] ** -1.5,
        lambda product, query, key: np.where((key <= query) & ~(key >= 50) | (key != 60) ^ (query > 9), +product, -2),
        lambda squared_distance, query, key: -(squared_distance**0.5) - np.exp(1.0 * (key < query)),
    ]


@dataclass
class Case:
    arrays: list
    arguments: dict
    scores: np.ndarray
    shown: np.ndarray
    hidden_queries: np.ndarray  # (batch, heads, queries), by columns in the mask
    hidden_keys: np.ndarray  # likewise, by rows

    def expected(self):
        """Rows that see a NaN are NaN; rows that see nothing are 0, or NaN for distances unless they are hidden."""
        scores = np.where(self.shown, self.scores, -np.inf)
        v = np.repeat(self.arrays[2].astype("f8"), scores.shape[1] // self.arrays[2].shape[1], axis=1)
        weights = np.exp(scores - scores.max(-1, keepdims=True, initial=-1e300))
        out = weights @ np.nan_to_num(v) / np.maximum(weights.sum(-1, keepdims=True), 1e-300)
        score = self.arguments.get("score")
        if isinstance(score, Distance) or (score and "squared_distance" in signature(score).parameters):
            out[~self.shown.any(-1) & ~self.hidden_queries] = np.nan
        return np.where(self.shown.astype(float) @ np.isnan(v), np.nan, out)


def random_case(seed, shape=(2, 2, 210, 270), dtype="f4", dim=8, place=lambda array: array, plain=False, nan=True):
    """Return a call with a random mask, and unless ``plain``, a random score and bias."""
    rng, (batch, heads, queries, keys), (_, _, i, j) = (
        np.random.default_rng(seed),
        shape,
        np.indices(shape, sparse=True),
    )
    q = rng.standard_normal((batch, heads, queries, dim)).astype(dtype)
    k, v = rng.standard_normal((2, batch, pick(rng, [1, heads]), keys, dim)).astype(dtype)
    if nan:
        k[0, 0, rng.integers(keys), 0] = v[-1, -1, rng.integers(keys), 1] = np.nan
    shown = np.False_
    while not shown.any():
        (mask, shown, decided), causal = random_mask(rng, shape, place), rng.random() < 0.3
        shown = np.broadcast_to(shown & ((j <= i) | (not causal)), shape)
    wide, arguments = q.astype("f8"), {"mask": mask, "causal": causal}
    scores = wide @ k.astype("f8").swapaxes(2, 3) / dim**0.5
    if not plain:
        squares = np.square(wide[..., None, :] - k[:, :, None]).sum(-1)
        formula, added = pick(rng, formulas(shape)), rng.standard_normal(broadcasting(rng, shape), "f4")
        traced = {"score": formula}, on_arrays(formula, shape, product=scores, squared_distance=squares)
        built_in = [({"softcap": 2}, 2 * np.tanh(scores / 2)), ({"score": cqsa.gaussian(2)}, -squares / 8)]
        more, scores = pick(rng, [({}, scores), *built_in, traced, traced, traced])
        bias, added = pick(rng, [(None, 0), (cqsa.alibi(0.02, 3), -0.02 * abs(i + 3 - j)), (place(added), added)])
        arguments, scores = arguments | more | {"bias": bias}, scores + added
    return Case([q, k, v], arguments, scores, shown, decided[0, ..., 0] < 0, decided[1, :, :, 0] < 0)
