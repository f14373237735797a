"""Linear attention of sampled rows in float64. It reads the keys once, and shares no sums or code with the passes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import cache
from threading import Lock, local

import numpy as np
from numpy.typing import DTypeLike

from ...planner.sample import Expected, Sample
from ...scoring.definitions import key_intervals
from ...scoring.ranges import Range
from ...system.blas import single_threaded_blas
from ...system.limits import processors
from ...system.ordered import in_order
from ..exact import read_tokens, unit_roundoff

SPAN_ELEMENTS, MAX_THREADS = 1 << 17, 8
# The error of a sum, in unit roundoffs of the sum of its absolute terms, besides one for every four features.
ROUNDINGS = 32
# Tensor cores round both features and the sum to 16 bits. That changes each sum by so many unit roundoffs of itself,
# and of the norm of its terms, whose errors add up like a random walk.
SUM_ROUNDINGS, TERM_ROUNDINGS = 3, 2
FEATURE_MAPS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "elu": lambda x: np.exp(np.minimum(x, 0)) + np.maximum(x, 0),
    "relu": lambda x: np.maximum(x, 0),
    "identity": lambda x: x,
}


@cache
def _features_of_halves(feature_map: str, dtype: np.dtype) -> np.ndarray:
    """Return the feature of every 16-bit float, by its bits: exponentials in float64 would take most of the time."""
    return FEATURE_MAPS[feature_map](np.arange(1 << 16, dtype=np.uint16).view(dtype).astype(np.float64))


class _KeyHead:
    """Sums the keys of one head with one decay. Sums are (2, D, Dv + 1): signed and absolute, with the weights last.

    For arithmetic of 16 bits, the sums of the squared terms follow.
    """

    def __init__(self, sample: Sample, batch: int, head: int, feature_map: str, decay: float) -> None:
        self._k, self._v, self._feature_map, self._decay = sample.inputs.k, sample.inputs.v, feature_map, decay
        self._place, self._lock = (Range(batch, batch + 1), Range(head, head + 1)), Lock()
        self._span = min(self._k.shape[2], SPAN_ELEMENTS // max(self._k.shape[3], self._v.shape[3]))
        self._powers = decay ** np.arange(self._span - 1.0, -1, -1)
        self._buffers, self._has_squares = local(), _has_16_bits(sample)
        self._exponents = np.array([1, 1, 2])[: 2 + self._has_squares, None, None]

    def sums(self, bounds: list[Range], take: Callable[[Range, np.ndarray], None]) -> None:
        """Pass growing ranges of keys to ``take``, with their sums. The sorted ``bounds`` are among them."""
        total, threads = np.zeros(()), min(MAX_THREADS, processors()) if self._k.shape[2] > self._span else 1

        def add(span: tuple[int, Range], sums: np.ndarray) -> None:
            nonlocal total
            low, keys = span
            total = sums + (total * self._decay ** (self._exponents * len(keys)) if keys.start > low else 0)
            take(Range(low, keys.stop), total)

        in_order(self._spans(bounds), lambda span: self._sum(span[1]), add, threads)

    def _spans(self, bounds: list[Range]) -> Iterator[tuple[int, Range]]:
        reached = 0
        for keys in bounds:
            for start in range(max(reached, keys.start), keys.stop, self._span):
                yield keys.start, Range(start, reached := min(start + self._span, keys.stop))

    def _buffer(self, name: str, shape: tuple[int, ...], dtype: DTypeLike) -> np.ndarray:
        """Return an array of this thread. The page faults of a new one would cost more than the sums."""
        if name not in (buffers := vars(self._buffers)):
            buffers[name] = np.empty((self._span, shape[1]), dtype)
        return buffers[name][: shape[0]]

    @np.errstate(all="ignore")
    def _sum(self, keys: Range) -> np.ndarray:
        values = self._buffer("values", (len(keys), self._v.shape[3]), np.float64)
        k = self._buffer("keys", (len(keys), self._k.shape[3]), self._k.dtype)
        with self._lock:
            self._v.read(*self._place, keys, values[None, None])
            self._k.read(*self._place, keys, k[None, None])
        features = self._buffer("features", k.shape, np.float64)
        if k.itemsize == 2:
            np.copyto(bits := self._buffer("bits", k.shape, np.intp), k.view(np.uint16))
            _features_of_halves(self._feature_map, k.dtype).take(bits, out=features, mode="wrap")
        else:
            np.copyto(features, k)
            features = FEATURE_MAPS[self._feature_map](features)
        powers = self._powers[-len(keys) :]
        if self._decay < 1:
            values *= powers[:, None]
        products, weights = np.dot(features.T, values), np.dot(powers, features)
        sizes = np.dot(powers, np.abs(features, out=features)) if self._feature_map == "identity" else weights
        absolute = np.dot(features.T, np.abs(values, out=values))
        sums = [(products, weights), (absolute, sizes)]
        if self._has_squares:
            np.square(features, out=features)
            sums.append((np.dot(features.T, np.square(values, out=values)), np.dot(powers**2, features)))
        return np.array(list(map(np.column_stack, sums)))


def _has_16_bits(sample: Sample) -> bool:
    return sample.arithmetic in ("float16", "bfloat16")


@np.errstate(all="ignore")
def exact_rows(
    sample: Sample, feature_map: str, decays: np.ndarray, offsets: tuple[int, ...], normalize: bool
) -> Expected:
    """Return the output of the sampled queries. ``decays`` are (key heads, 1 or query heads of each)."""
    (batch, heads, queries, dim), (_, _, tokens, width) = sample.inputs.q.shape, sample.inputs.v.shape
    rows, mask, together = sample.rows(queries), sample.attention.mask, heads // decays.size
    sums = np.zeros((2 + _has_16_bits(sample), batch, heads, len(rows), width + 1))

    def add_head(b: int, number: int, decay: float) -> None:
        own, seeing = Range(number * together, (number + 1) * together), defaultdict(list)
        intervals = key_intervals(mask, b, 0, rows).clip(0, tokens)
        for layer, at in np.argwhere(intervals[0] < intervals[1]).tolist():
            seeing[Range(*intervals[:, layer, at].tolist())].append(at)
        q = np.array([read_tokens(sample.inputs.q, b, head, rows) for head in range(heads)[own.slice]])
        features = np.array([q := FEATURE_MAPS[feature_map](q), np.abs(q), np.abs(q)][: len(sums)])

        def take(keys: Range, total: np.ndarray) -> None:
            if places := seeing.get(keys):
                if _has_16_bits(sample):
                    total = np.array([*total[:2], SUM_ROUNDINGS * abs(total[0]) + TERM_ROUNDINGS * total[2] ** 0.5])
                gaps = 0 if normalize else rows[places, None] + offsets[b % len(offsets)] + 1 - keys.stop
                sums[:, b][:, own.slice, places] = features[:, :, places] @ total[:, None] * decay**gaps
            sample.progress((b * decays.size + number + keys.stop / tokens) / (batch * decays.size))

        _KeyHead(sample, b, number // decays.shape[1], feature_map, decay).sums(sorted(seeing), take)

    with single_threaded_blas():
        for b, number in np.ndindex(batch, decays.size):
            add_head(b, number, decays.item(number))
    arithmetic = "float64" if sample.arithmetic == "float64" else "float32"
    errors = (ROUNDINGS + dim / 4) * unit_roundoff(arithmetic) * sums[1]
    errors += np.sqrt(tokens) * unit_roundoff("float64") * sums[1] / 16  # of this reference
    errors += float(np.finfo(arithmetic).tiny) * (sums[1] > 0)  # underflow
    errors += unit_roundoff(sample.arithmetic) * sums[2:].sum(0)
    values, allowed = np.where(np.isfinite(sums[0]), sums[0], np.nan), errors
    if normalize:
        values = values / (weights := np.where(values[..., -1:] == 0, np.inf, values[..., -1:]))
        allowed = (errors + np.abs(values) * errors[..., -1:]) / np.abs(weights)
    return Expected(rows, values[..., :-1], np.hypot.reduce(np.nan_to_num(allowed[..., :-1], posinf=0), axis=-1))
