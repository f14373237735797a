"""Draws ordinary calls at random, and makes their inputs. ``drawn_calls`` times them."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from ml_dtypes import bfloat16

import cqsa_arrays as cqsa

# The smallest and the largest value of each size. ``group`` is the number of query heads for each key head.
SIZES = {"batch": (1, 5000), "key_heads": (1, 32), "group": (1, 32), "queries": (1, 8192), "keys": (8, 200_000)}
MAX_HEADS = 128
# The first of each list is the plain choice.
VARIANTS = {
    "operation": ["attention", "attention_backward", "top_k", "column_sums", "log_sum_exp"],
    "dtype": ["float32", "float16", "bfloat16", "float64", "int8", "mixed"],
    "layout": ["bhnd", "bnhd", "packed", "transposed", "fortran", "broadcast"],
    "mask": [None, "causal", "window", "lengths", "segments", "formula", "padding array", "shared array", "full array"],
    "score": [None, "key bias", "head bias", "full bias", "alibi", "softcap"],
    "values": ["normal", "large", "subnormal", "one-hot"],
    "memory": [None, "tight"],
}
# A shape is halved until a rough estimate of the peers' time is in this range.
MIN_PEER_S, MAX_PEER_S = 0.025, 0.06
MAX_HALVINGS = 40


@dataclass(frozen=True)
class Call:
    """One choice from each of ``VARIANTS``, and the sizes. ``count`` is that of ``top_k``."""

    operation: str
    dtype: str
    layout: str
    mask: str | None
    score: str | None
    values: str
    memory: str | None
    batch: int
    key_heads: int
    group: int
    queries: int
    keys: int
    head_dim: int
    value_dim: int
    count: int

    @property
    def heads(self) -> int:
        return self.key_heads * self.group

    @property
    def pairs_shape(self) -> tuple[int, int, int, int]:
        return self.batch, self.heads, self.queries, self.keys

    @property
    def offset(self) -> int:
        """The key on the diagonal of the first query. The last query is aligned with the last key, as in decoding."""
        return max(self.keys - self.queries, 0)

    def __str__(self) -> str:
        unusual = {name: value for name, value in vars(self).items() if value not in VARIANTS.get(name, [])[:1]}
        return " ".join(f"{name}={value}" for name, value in unusual.items())


class Arrays(NamedTuple):
    """Views with the axes (batch, heads, tokens, dimension), whatever their order in memory."""

    q: np.ndarray
    k: np.ndarray
    v: np.ndarray
    grad_output: np.ndarray


class Argument(NamedTuple):
    """Functions that make a mask or a bias, for this library and as an array. Their time counts."""

    ours: Callable[[], Any]
    as_array: Callable[[], np.ndarray | None]

    @classmethod
    def given(cls, array: np.ndarray | None) -> Argument:
        return cls(lambda: array, lambda: array)


def draw_call(rng: np.random.Generator) -> Call:
    """Return a call that differs from plain float32 attention in a few ways. Sizes are log-uniform."""

    def size(low: float, high: float) -> int:
        return round(np.exp(rng.uniform(np.log(low), np.log(high))))

    variants = {}
    for name, choices in VARIANTS.items():
        unusual = choices[rng.integers(1, len(choices))]
        variants[name] = unusual if rng.random() < 0.25 + len(choices) / 30 else choices[0]
    while True:
        sizes = {name: size(*limits) if rng.random() < 0.7 else limits[0] for name, limits in SIZES.items()}
        head_dim = size(1, 576) if rng.random() < 0.5 else 2 ** int(rng.integers(4, 8))
        value_dim = size(1, 1024) if rng.random() < 0.3 else head_dim
        is_square = rng.random() < 0.35
        for _ in range(MAX_HALVINGS):
            if is_square:
                sizes["queries"] = sizes["keys"]
            seconds = estimated_seconds(sizes, head_dim + value_dim)
            if MIN_PEER_S < seconds < MAX_PEER_S and sizes["key_heads"] * sizes["group"] <= MAX_HEADS:
                count = size(1, sizes["keys"] ** 0.6)
                return Call(**variants, **sizes, head_dim=head_dim, value_dim=value_dim, count=count)
            name = rng.choice(list(sizes))
            sizes[name] = max(sizes[name] // 2, SIZES[name][0])


def estimated_seconds(sizes: dict[str, int], both_dims: int) -> float:
    pairs = math.prod(sizes.values())
    tokens = pairs / sizes["keys"] + sizes["batch"] * sizes["key_heads"] * sizes["keys"]
    return pairs * (both_dims + 200) / 3e10 + tokens * both_dims / 3e8


def draw_arrays(call: Call, rng: np.random.Generator) -> Arrays:
    rows = call.batch, call.heads, call.queries
    keys = call.batch, call.key_heads, call.keys
    shapes = (*rows, call.head_dim), (*keys, call.head_dim), (*keys, call.value_dim), (*rows, call.value_dim)
    q, k, v, grad_output = (rng.standard_normal(shape, "float32") for shape in shapes)
    if call.values == "large":
        q *= 30
    if call.values == "subnormal":
        v[:, :, ::16] *= 1e-39
    if call.values == "one-hot":
        v = v == v.max(-1, keepdims=True)
    special_dtypes = {"mixed": ["float32", "float16", "float16", "float32"], "bfloat16": 4 * [bfloat16]}
    converted = map(np.asarray, (q, k, v, grad_output), special_dtypes.get(call.dtype, 4 * [call.dtype]))
    q, k, v, grad_output = (in_layout(array, call.layout) for array in converted)
    if call.layout == "broadcast":
        k = np.broadcast_to(k[:1], k.shape)
        v = np.broadcast_to(v[:1], v.shape)
    return Arrays(q, k, v, grad_output)


def in_layout(array: np.ndarray, layout: str) -> np.ndarray:
    """Return an equal array whose elements lie in another order."""
    if layout == "bnhd":
        return array.swapaxes(1, 2).copy().swapaxes(1, 2)
    if layout == "packed":  # a part of one array that holds q, k and v
        return np.stack(3 * [array.swapaxes(1, 2)], axis=2)[:, :, 1].swapaxes(1, 2)
    if layout == "transposed":
        return array.mT.copy().mT
    if layout == "fortran":
        return np.asfortranarray(array)
    return array


def positions(call: Call) -> tuple[np.ndarray, np.ndarray]:
    """Return the positions of the queries as a column, and of the keys as a row."""
    return np.arange(call.queries, dtype="int32")[:, None] + call.offset, np.arange(call.keys, dtype="int32")


def draw_mask(call: Call, rng: np.random.Generator) -> Argument:
    """Return a mask under which every query sees a key."""
    offset = call.offset
    i, j = positions(call)
    lengths = rng.integers(1, call.keys + 1, call.batch)
    match call.mask:
        case "causal":
            return Argument(lambda: cqsa.causal(offset), lambda: j <= i)
        case "window":
            reach = max(call.keys // 8, call.queries - call.keys)
            return Argument(
                lambda: cqsa.window(reach, reach, offset=offset), lambda: (j >= i - reach) & (j <= i + reach)
            )
        case "lengths":
            return Argument(lambda: cqsa.lengths(lengths), lambda: j < lengths[:, None, None, None])
        case "segments":
            key_ids = np.sort(rng.integers(0, 4, (call.batch, call.keys), "int8"))
            query_ids = key_ids[:, np.minimum(i[:, 0], call.keys - 1)]
            return Argument(
                lambda: cqsa.segments(query_ids, key_ids), lambda: query_ids[:, None, :, None] == key_ids[:, None, None]
            )
        case "formula":
            return Argument(
                lambda: cqsa.visible(lambda query, key: (query + offset - key) % 3 == 0), lambda: i % 3 == j % 3
            )
        case "padding array":
            return Argument.given(j < lengths[:, None, None, None])
        case "shared array" | "full array":
            heads = call.heads if call.mask == "full array" else 1
            is_visible = rng.random((call.batch, heads, call.queries, call.keys), "float32") < 0.8
            return Argument.given(is_visible | (j == 0))
    return Argument.given(None)


def draw_bias(call: Call, rng: np.random.Generator) -> Argument:
    if call.score == "alibi":
        i, j = positions(call)
        slopes = np.float32(0.5 ** (1 + np.arange(call.heads) % 8))
        return Argument(
            lambda: cqsa.alibi(slopes, call.offset),
            lambda: -slopes[None, :, None, None] * abs(i - j).astype("float32"),
        )
    shapes = {
        "key bias": (call.batch, 1, 1, call.keys),
        "head bias": (1, call.heads, call.queries, call.keys),
        "full bias": call.pairs_shape,
    }
    return Argument.given(rng.standard_normal(shapes[call.score], "float32") if call.score in shapes else None)
