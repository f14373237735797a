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
from ...system.blas import single_threaded_blas_here, without_blas_threads
from ...system.limits import processors
from ...system.ordered import in_order
from ..exact import finite, limits_of, read_tokens, unit_roundoff
from ..float_limits import OVERFLOW_MARGIN
from ..summation import CompensatedSum, pairwise_product

# A span is the keys that a thread sums at once. Their keys or values have at most this many elements.
SPAN_ELEMENTS = 1 << 17
MAX_THREADS = 8
# The allowed error of a sum is ``ROUNDINGS + D / 4`` unit roundoffs of the sum of its absolute terms.
ROUNDINGS = 32
# Tensor cores take features and decayed values in 16 bits. Rounding them adds this many unit roundoffs of a sum,
SUM_ROUNDINGS = 2
# and this many of the norm of its terms, whose errors add up like a random walk.
TERM_ROUNDINGS = 2
# The place of the magnitudes among the sums.
_MAGNITUDES = 2
# The smallest normal float16, and the error of rounding a smaller number.
_MIN_NORMAL_HALF = 2.0**-14
_HALF_STEP = 2.0**-25
# A row of sums or weights is scaled so that its largest element is at least this, before it is rounded to float16.
_SCALED_HALF = 2.0**14
# Tensor cores take this many keys at once, and this many of their coordinates.
_TILE_KEYS = 32
_SLICE_DIM = 128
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
    """Sums the keys of one head with one decay.

    Sums are (3, D, Dv + 1): those of the signed terms, those of the absolute terms, and magnitudes. The last column is
    for the weights. With 16-bit arithmetic, a fourth matrix has the sums of the squared terms, and a fifth what the
    absolute terms lose because their features are subnormal.

    The magnitudes are the sums of (1 + the largest feature of a key) (1 + |value|), without decay. They bound what a
    kernel multiplies by a number that underflows, and what may overflow.
    """

    def __init__(self, sample: Sample, batch: int, head: int, feature_map: str, decay: float) -> None:
        self._k = sample.inputs.k
        self._v = sample.inputs.v
        self._batch = Range(batch, batch + 1)
        self._head = Range(head, head + 1)
        self._feature_map = feature_map
        self._decay = decay
        self._lock = Lock()
        self._buffers = local()
        self._span = min(self._k.shape[2], SPAN_ELEMENTS // max(self._k.shape[3], self._v.shape[3]))
        self._powers = decay ** np.arange(self._span - 1.0, -1, -1)
        self._arithmetic = sample.arithmetic
        self._has_squares = _has_16_bits(sample)
        self._feature_error = _feature_error(sample, feature_map)
        # Squared terms decay twice as fast.
        self._exponents = np.array([1, 1, 0, 2, 1] if self._has_squares else [1, 1, 0])[:, None, None]

    def sums(self, bounds: list[Range], take: Callable[[Range, np.ndarray], None]) -> None:
        """Call ``take`` with growing ranges of keys and their sums. The sorted ``bounds`` are among these ranges."""
        shape = len(self._exponents), self._k.shape[3], self._v.shape[3] + 1
        total = CompensatedSum(shape)

        @single_threaded_blas_here()
        def compute(span: tuple[int, Range]) -> np.ndarray:
            _, keys = span
            return self._sum(keys)

        def add(span: tuple[int, Range], sums: np.ndarray) -> None:
            nonlocal total
            segment_start, keys = span
            if keys.start == segment_start:
                total = CompensatedSum(shape)
            elif self._decay < 1:
                total.scale(..., self._decay ** (self._exponents * len(keys)))
            total.add(..., sums)
            take(Range(segment_start, keys.stop), total.values)

        threads = min(MAX_THREADS, processors()) if self._k.shape[2] > self._span else 1
        in_order(self._spans(bounds), compute, add, threads)

    def last_tile_errors(self, q: np.ndarray, keys: Range) -> np.ndarray:
        """Bound, in unit roundoffs, what the last tile of ``keys`` adds to the errors of rows with the features ``q``.

        A kernel rounds the weights of that tile to 16 bits, and the sum before that tile. Both can be much larger than
        the result, if the tile cancels the earlier keys. ``q`` is (heads, rows, D); the result (heads, rows, Dv + 1).
        """
        tile = Range(max(keys.start, keys.stop - _TILE_KEYS), keys.stop)
        k = np.empty((len(tile), self._k.shape[3]))
        values = np.ones((len(tile), self._v.shape[3] + 1))
        with self._lock:
            self._k.read(self._batch, self._head, tile, k[None, None])
            self._v.read(self._batch, self._head, tile, values[None, None, :, :-1])
        features = FEATURE_MAPS[self._feature_map](k) * self._decay ** np.arange(len(tile) - 1.0, -1, -1)[:, None]
        errors = np.abs(q) @ np.abs(features).T  # bounds how far the sum before the tile is from the whole sum
        for part in Range(0, k.shape[1]).split(_SLICE_DIM):
            weights = np.abs(q[..., part.slice] @ features[:, part.slice].T)
            errors += weights + _scaling_errors(weights, self._arithmetic, axis=-1)
        return errors @ np.abs(values)

    def _spans(self, bounds: list[Range]) -> Iterator[tuple[int, Range]]:
        """Yield each key of the ``bounds`` once, in spans. Each span follows the first key of its segment."""
        stop = 0
        for keys in bounds:
            for start in range(max(stop, keys.start), keys.stop, self._span):
                stop = min(start + self._span, keys.stop)
                yield keys.start, Range(start, stop)

    def _buffer(self, name: str, shape: tuple[int, ...], dtype: DTypeLike) -> np.ndarray:
        """Return an array of this thread. The page faults of a new one would cost more than the sums."""
        buffers = vars(self._buffers)
        if name not in buffers:
            buffers[name] = np.empty((self._span, shape[1]), dtype)
        return buffers[name][: shape[0]]

    @np.errstate(all="ignore")
    def _sum(self, keys: Range) -> np.ndarray:
        """Return the sums of one span, decayed to its last key, in the layout that the class describes."""
        values = self._buffer("values", (len(keys), self._v.shape[3]), np.float64)
        k = self._buffer("keys", (len(keys), self._k.shape[3]), self._k.dtype)
        with self._lock:
            self._v.read(self._batch, self._head, keys, values[None, None])
            self._k.read(self._batch, self._head, keys, k[None, None])
        features = self._buffer("features", k.shape, np.float64)
        if k.itemsize == 2:  # look the features up by the bits of the keys
            bits = self._buffer("bits", k.shape, np.intp)
            np.copyto(bits, k.view(np.uint16))
            _features_of_halves(self._feature_map, k.dtype).take(bits, out=features, mode="wrap")
        else:
            np.copyto(features, k)
            features = FEATURE_MAPS[self._feature_map](features)
        powers = self._powers[-len(keys) :]  # the decay from each key to the last
        magnitudes = _magnitudes(features, values)
        if self._decay < 1:
            values *= powers[:, None]
        multiply: Callable[..., np.ndarray] = np.dot
        if self._arithmetic == "float64":  # the drift of a plain product shows only beside such a result
            multiply = pairwise_product
        products = multiply(features.T, values)
        weights = multiply(powers, features)
        absolute_weights = weights
        if self._feature_map == "identity":  # other features are never negative
            absolute_weights = np.dot(powers, np.abs(features, out=features))
        absolute_products = np.dot(features.T, np.abs(values, out=values))
        # The sums of absolute values and of squares bound the rounding errors.
        sums = [(products, weights), (absolute_products, absolute_weights), magnitudes]
        if self._has_squares:
            losses = np.zeros_like(products), np.zeros_like(weights)
            if self._feature_error and features.min() < _MIN_NORMAL_HALF:
                errors = _subnormal_errors(features, self._feature_error)
                losses = np.dot(errors.T, values), np.dot(powers, errors)
            np.square(features, out=features)
            sums += [(np.dot(features.T, np.square(values, out=values)), np.dot(powers**2, features)), losses]
        return np.array(list(map(np.column_stack, sums)))


def _magnitudes(features: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the magnitudes that ``_KeyHead`` describes, (D, Dv) and (D,). Only finite inputs count."""
    peaks = 1 + finite(np.maximum(features.max(axis=1), -features.min(axis=1)))
    sums = np.dot(peaks, np.abs(values))
    if not np.isfinite(sums).all():
        sums = np.dot(peaks, np.abs(finite(values)))
    dim = features.shape[1]
    return np.tile(sums + peaks.sum(), (dim, 1)), np.full(dim, 2 * peaks.sum())


def _feature_error(sample: Sample, feature_map: str) -> float:
    """Return the error of a subnormal feature on tensor cores. Other maps than "elu" give numbers that 16 bits hold."""
    return _HALF_STEP if (sample.arithmetic, feature_map) == ("float16", "elu") else 0.0


def _subnormal_errors(features: np.ndarray, error: float) -> np.ndarray:
    return np.where(features < _MIN_NORMAL_HALF, np.minimum(np.abs(features), error), 0.0)


def _scaling_errors(magnitudes: np.ndarray, arithmetic: str, *, axis: int) -> np.ndarray:
    """Return, in unit roundoffs, what small ``magnitudes`` lose if those along ``axis`` share a scale in float16."""
    if arithmetic != "float16":
        return np.zeros_like(magnitudes)
    step = magnitudes.max(axis=axis, keepdims=True) * _HALF_STEP / _SCALED_HALF
    return np.minimum(magnitudes, step) / unit_roundoff(arithmetic)


def _has_16_bits(sample: Sample) -> bool:
    return sample.arithmetic in ("float16", "bfloat16")


@np.errstate(all="ignore")
def exact_rows(
    sample: Sample, feature_map: str, decays: np.ndarray, offsets: tuple[int, ...], normalize: bool
) -> Expected:
    """Return the output of the sampled queries. ``decays`` are (key heads, 1 or query heads of each)."""
    _, heads, queries, _ = sample.inputs.q.shape
    _, _, tokens, width = sample.inputs.v.shape
    rows = sample.rows(queries)
    has_16_bits = _has_16_bits(sample)
    feature_error = _feature_error(sample, feature_map)
    group_heads = heads // decays.size  # a group is the query heads that share a key head and a decay
    groups = sample.heads.heads(decays.size)
    group_count = len(sample.heads.batch) * len(groups)
    # The signed sums, the absolute sums, the magnitudes, and for 16 bits the error of tensor cores in unit roundoffs.
    sums = np.zeros((4 if has_16_bits else 3, *sample.head_shape, len(rows), width + 1))

    def add_group(batch_index: int, group_index: int) -> None:
        b = sample.heads.batch[batch_index]
        group = groups[group_index]
        decay = decays.item(group)
        places = slice(group_index * group_heads, (group_index + 1) * group_heads)  # of its heads in the sums
        query_heads = Range(group * group_heads, (group + 1) * group_heads)
        rows_by_keys = _rows_by_keys(sample, b, rows)
        q = np.array([read_tokens(sample.inputs.q, b, head, rows) for head in range(heads)[query_heads.slice]])
        q = FEATURE_MAPS[feature_map](q)
        # The features of the queries for each of the ``sums``: signed for the first, and absolute for the bounds.
        features = np.array([q, np.abs(q), 1 + np.abs(finite(q)), np.abs(q)][: len(sums)])
        key_head = _KeyHead(sample, b, group // decays.shape[1], feature_map, decay)

        def take(keys: Range, total: np.ndarray) -> None:
            """Multiply the rows that see exactly these ``keys``, if there are any, by the ``total`` of the keys."""
            indices = rows_by_keys.get(keys)
            if indices:
                if has_16_bits:
                    signed, absolute, magnitudes, squares, losses = total
                    tensor_errors = abs(signed)  # the sum is rounded before the queries multiply it
                    tensor_errors += _scaling_errors(absolute, sample.arithmetic, axis=0)
                    if feature_map == "elu" or decay < 1:  # otherwise 16 bits hold all other factors exactly
                        tensor_errors += SUM_ROUNDINGS * abs(signed) + TERM_ROUNDINGS * squares**0.5
                    tensor_errors += losses / unit_roundoff(sample.arithmetic)
                    total = np.array([signed, absolute, magnitudes, tensor_errors])
                # The decay from the last key to the query cancels if rows are normalized.
                gaps = 0 if normalize else rows[indices, None] + offsets[b % len(offsets)] + 1 - keys.stop
                products = features[:, :, indices] @ total[:, None]
                if has_16_bits:
                    products[-1] += key_head.last_tile_errors(q[:, indices], keys)
                if has_16_bits and feature_error:  # the features of the queries may be subnormal, too
                    query_losses = _subnormal_errors(q[:, indices], feature_error) @ absolute
                    products[-1] += query_losses / unit_roundoff(sample.arithmetic)
                # A value may become subnormal by its decay within a tile.
                if sample.arithmetic == "float16" and decay < 1:
                    tile_factor = 1 / max(decay**_TILE_KEYS, 1 / _TILE_KEYS)
                    value_losses = np.minimum(products[1], tile_factor * _HALF_STEP * products[1, ..., -1:])
                    products[-1] += value_losses / unit_roundoff(sample.arithmetic)
                products[np.arange(len(products)) != _MAGNITUDES] *= decay**gaps
                sums[:, batch_index][:, places, indices] = products
            sample.progress((batch_index * len(groups) + group_index + keys.stop / tokens) / group_count)

        key_head.sums(sorted(rows_by_keys), take)

    with without_blas_threads():
        for batch_index, group_index in np.ndindex(len(sample.heads.batch), len(groups)):
            add_group(batch_index, group_index)
    # Infinities become NaN, as in the kernels. The last column holds the sum of the weights.
    values = np.where(np.isfinite(sums[0]), sums[0], np.nan)
    errors = _allowed_errors(sample, sums)
    limit = limits_of(sample).largest / OVERFLOW_MARGIN
    may_overflow = (sums[_MAGNITUDES] > limit).any(axis=-1)
    is_unbounded = may_overflow & ~np.isfinite(errors).all(axis=-1)  # float64 itself has overflowed
    if normalize:
        # The quotient has no bound if the sum of the weights may be inf, or may be 0 without being so.
        is_unbounded |= may_overflow & (sums[1, ..., -1] > limit)
        may_vanish = errors[..., -1] > np.abs(values[..., -1])
        is_unbounded |= may_vanish
        weights = np.where(values[..., -1:] == 0, np.inf, values[..., -1:])  # a row without weight gives zeros
        values = values / weights
        smallest_weights = np.abs(weights) - np.where(may_vanish, 0.0, errors[..., -1])[..., None]
        errors = (errors + np.abs(values) * errors[..., -1:]) / smallest_weights  # the error of a quotient
    allowed = np.hypot.reduce(np.nan_to_num(errors[..., :-1], posinf=0), axis=-1)
    return Expected(rows, values[..., :-1], allowed, may_overflow=may_overflow, is_unbounded=is_unbounded)


def _rows_by_keys(sample: Sample, batch: int, rows: np.ndarray) -> dict[Range, list[int]]:
    """Return the indices of the ``rows``, grouped by the range of keys that they see."""
    intervals = key_intervals(sample.attention.mask, batch, 0, rows).clip(0, sample.inputs.v.shape[2])
    groups = defaultdict(list)
    for layer, index in np.argwhere(intervals[0] < intervals[1]).tolist():
        groups[Range(*intervals[:, layer, index].tolist())].append(index)
    return groups


def _allowed_errors(sample: Sample, sums: np.ndarray) -> np.ndarray:
    """Return the allowed error of each element before it is normalized, from the ``sums`` of ``exact_rows``."""
    dim = sample.inputs.q.shape[3]
    tokens = sample.inputs.v.shape[2]
    arithmetic = "float64" if sample.arithmetic == "float64" else "float32"
    absolute = sums[1]
    errors = (ROUNDINGS + dim / 4) * unit_roundoff(arithmetic) * absolute
    errors += np.sqrt(tokens) * unit_roundoff("float64") * absolute / 16  # the error of this reference
    errors += float(np.finfo(arithmetic).tiny) * (absolute > 0)  # a result that underflows
    errors += np.minimum(limits_of(sample).step * sums[_MAGNITUDES], absolute)  # features, decays and products that do
    errors += unit_roundoff(sample.arithmetic) * sums[3:].sum(0)  # tensor cores
    return errors
