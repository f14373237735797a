"""The arithmetic of linear attention within a chunk on the CPU.

Runs of tokens, each (batch, heads, tokens, dim), are padded with zeros and stacked to blocks, (runs, batch, heads,
blocks, tokens, dim). A *sum* is that of ``outer(phi(k), v)`` over some keys, decayed to the last of them. To normalize,
the values get a column of ones, whose result is the sum of the weights.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from ...scoring.state_layout import Array
from ...system.arithmetic import round_up

# BLAS adds one key after the other, so the error of a product grows with its keys.
SUMMED_KEYS = 128
# Arrays in the scratch begin at multiples of this many elements.
ALIGNMENT = 64
_ones_below = cache(np.tri)


def block_tokens(dim: int, width: int) -> int:
    """Return the length of a block, whose pairs cost about as much as its sum."""
    return min(256, max(32, 1 << (min(dim, width).bit_length() - 1)))


def scratch_elements(tokens: int, dim: int, width: int) -> tuple[int, int]:
    """Return the elements of scratch for this many padded tokens, and a bound on the elements of temporary arrays."""
    block = block_tokens(dim, width)
    sums = tokens // block * dim * width
    scratch = tokens * (2 * dim + width + max(dim, block + 3 * width)) + sums + 10 * ALIGNMENT
    temporaries = 4 * sums + tokens * (max(width, block) + 8)
    return scratch, temporaries


@dataclass(slots=True)
class Products:
    """Computes in ``scratch``. ``decays`` are those of the heads.

    Methods cut their arrays from the front of ``scratch`` and do not give them back. To use the same memory again, call
    the method on a copy of this object.
    """

    scratch: Array
    feature_map: str
    normalize: bool
    decays: np.ndarray

    def sums(self, keys: Sequence[Array], values: Sequence[Array], prefixes: Sequence[Array], tokens: int) -> Array:
        """Return the sum of each run of at most ``tokens`` keys, plus its prefix unless that is None."""
        block = math.gcd(tokens, max(SUMMED_KEYS, block_tokens(keys[0].shape[3], self._width(values))))
        k = self._features(keys, tokens, block, at_end=True)
        v = self._values(values, tokens, block, at_end=True)
        self._decay(v, np.arange(block)[None, ::-1, None])
        blocks = np.matmul(k.swapaxes(4, 5), v, out=self._empty(*k.shape[:4], k.shape[5], v.shape[5]))
        self._decay(blocks, np.arange(0, tokens, block)[::-1, None, None])
        sums = blocks.sum(axis=3, dtype=np.float64)
        for total, run, prefix in zip(sums, keys, prefixes, strict=False):
            if prefix is not None:
                total += prefix * self._powers(np.array([[run.shape[2]]]))
        return sums.astype(k.dtype, copy=False)

    def attend_to_sums(self, queries: Sequence[Array], sums: Array, outs: Sequence[Array]) -> None:
        """Write the outputs of runs whose rows all see the same keys."""
        tokens = max(run.shape[2] for run in queries)
        q = self._features(queries, tokens, tokens)
        result = np.matmul(q, sums[:, :, :, None], out=self._empty(*q.shape[:5], sums.shape[4]))
        if not np.isfinite(result).all():
            result += np.multiply(result, 0, out=self._empty(*result.shape))  # turns infinities into NaN
        self._finish(result, outs, [0] * len(outs))

    def prepare(
        self, keys: Sequence[Array], values: Sequence[Array], prefixes: Sequence[Array], tokens: int
    ) -> tuple[Array, Array, Array]:
        """Return the blocks of features and values of causal runs, and the sum of all keys before each block."""
        block = block_tokens(keys[0].shape[3], self._width(values))
        k = self._features(keys, tokens, block)
        v = self._values(values, tokens, block)
        sums = self._empty(*k.shape[:4], k.shape[5], v.shape[5])
        free = self.scratch  # later arrays are temporary
        sums[:, :, :, 0] = 0
        for first, prefix in zip(sums[:, :, :, 0], prefixes, strict=True):
            if prefix is not None:
                first[...] = prefix
        if tokens > block:
            decayed = self._decay(v, np.arange(block)[None, ::-1, None], self._empty(*v.shape))
            np.matmul(k[:, :, :, :-1].swapaxes(4, 5), decayed[:, :, :, :-1], out=sums[:, :, :, 1:])
            self._scan(sums, block)
        self.scratch = free
        return k, v, sums

    def attend_causally(
        self, queries: Sequence[Array], prepared: Sequence[Array], outs: Sequence[Array], starts: Sequence[int]
    ) -> None:
        """Write the outputs of causal runs. ``starts`` has, for each run, the last key that its first row sees.

        Each query is placed at the position of its last key, so the pairs of a block form a lower triangle.
        ``prepared`` is the result of ``prepare``.
        """
        k, v, sums = prepared
        blocks, block = k.shape[3:5]
        q = self._features(queries, blocks * block, block, starts=starts)
        weights = np.matmul(q, k.swapaxes(4, 5), out=self._empty(*k.shape[:5], block))
        weights *= self._triangle(block)  # hides later keys, and decays the others
        result = np.matmul(weights, v, out=self._empty(*v.shape))
        earlier = np.matmul(q, sums, out=self._empty(*v.shape))  # the part that comes from earlier blocks
        # The sums are decayed to the key before the block, from which row i is i + 1 tokens away.
        result += self._decay(earlier, np.arange(1, block + 1)[None, :, None])
        if not np.isfinite(result).all():
            # A hidden pair gives 0 * NaN, which may have spoiled earlier rows. So multiply only the finite values
            # again, and let a running sum carry NaN to the rows that see the others.
            np.copyto(weights, 0, where=~np.tri(block, dtype=bool))
            earlier += np.cumsum(np.multiply(v, 0, out=result), axis=4)
            finite = self._empty(*v.shape)
            finite[...] = 0
            np.copyto(finite, v, where=np.isfinite(v))
            np.add(np.matmul(weights, finite, out=result), earlier, out=result)
            result += np.multiply(result, 0, out=earlier)  # turns infinities into NaN
        self._finish(result, outs, starts)

    def fade(self, out: Array, distance: int, step: int) -> None:
        """Decay rows that come after their last key: the first by ``distance``, and each next one by ``step`` more."""
        if not self.normalize and (distance or step) and self._has_decay:
            self._decay(out, distance + step * np.arange(out.shape[2])[:, None])

    def _scan(self, sums: Array, distance: int) -> None:
        """Add to each sum all sums before it, in a tree. Neighbours are ``distance`` keys apart."""
        count = sums.shape[3]
        if count <= 1:
            return
        factor = self._powers(np.array([[[distance]]])) if self._has_decay else None

        def decayed(earlier: Array) -> Array:
            return earlier if factor is None else earlier * factor

        even, odd = sums[:, :, :, ::2], sums[:, :, :, 1::2]
        odd += decayed(even[:, :, :, : count // 2])
        self._scan(odd, 2 * distance)
        later_even = even[:, :, :, 1:]
        later_even += decayed(odd[:, :, :, : (count - 1) // 2])

    def _finish(self, result: Array, outs: Sequence[Array], starts: Sequence[int]) -> None:
        """Copy the rows of each run from its blocks to ``outs``, and normalize them if that is wanted."""
        result = result.reshape(*result.shape[:3], -1, result.shape[5])
        if self.normalize:
            result, weights = result[..., :-1], result[..., -1:]
            np.copyto(weights, np.inf, where=weights == 0)
        for number, (out, start) in enumerate(zip(outs, starts, strict=True)):
            rows = number, ..., slice(start, start + out.shape[2]), slice(None)
            if not self.normalize:
                out[...] = result[rows]
            else:
                np.divide(result[rows], weights[rows], out=out)

    def _features(
        self, runs: Sequence[Array], tokens: int, block: int, *, starts: Sequence[int] = (), at_end: bool = False
    ) -> Array:
        """Return the features of the runs as blocks. ``starts`` and ``at_end`` place them as in ``_stack``."""
        shape = len(runs), *runs[0].shape[:2], tokens // block, block, runs[0].shape[3]
        x = self._empty(*shape)
        free = self.scratch  # later arrays are temporary
        needs_no_copy = len(runs) == 1 and runs[0].shape[2] == tokens and runs[0].dtype == x.dtype
        if needs_no_copy and self.feature_map != "identity":
            given = runs[0].reshape(shape)
        else:
            _stack(runs, x, starts, at_end)
            given = x
        if self.feature_map == "elu":
            below = np.clip(given, -np.inf, 0, out=self._empty(*shape))
            np.add(np.clip(given, 0, np.inf, out=x), np.exp(below, out=below), out=x)
        elif self.feature_map == "relu":
            np.clip(given, 0, np.inf, out=x)
        self.scratch = free
        return x

    def _values(self, runs: Sequence[Array], tokens: int, block: int, *, at_end: bool = False) -> Array:
        values = self._empty(len(runs), *runs[0].shape[:2], tokens // block, block, self._width(runs))
        _stack(runs, values, (), at_end)
        return values

    def _width(self, values: Sequence[Array]) -> int:
        """Return the number of columns of the values, with any column of ones."""
        return values[0].shape[3] + (1 if self.normalize else 0)

    @property
    def _has_decay(self) -> bool:
        return min(self.decays.tolist()) < 1

    def _decay(self, array: Array, distances: np.ndarray, out: Array = None) -> Array:
        """Return ``array`` decayed by the ``distances`` along its axes after the heads, by default in place."""
        if not self._has_decay:
            return array
        return np.multiply(array, self._powers(distances), out=array if out is None else out)

    def _powers(self, distances: np.ndarray) -> Array:
        """Return ``decay ** distance`` for each head, rounded once. No distance is negative, so none overflows."""
        return np.power.outer(self.decays, distances).astype(self.scratch.dtype)

    def _triangle(self, block: int) -> Array:
        """Return the factors of the pairs of a block, (heads, 1, rows, keys)."""
        if not self._has_decay:
            return _ones_below(block, dtype=self.scratch.dtype)
        line = np.zeros((len(self.decays), 1, 2 * block - 1), self.scratch.dtype)
        line[:, 0, :block] = np.power.outer(self.decays, np.arange(block)[::-1])
        return sliding_window_view(line, block, axis=2)[:, :, ::-1].copy()

    def _empty(self, *shape: int) -> Array:
        size = math.prod(shape)
        array = self.scratch[:size]
        self.scratch = self.scratch[round_up(size, ALIGNMENT) :]
        return array.reshape(shape)


def _stack(runs: Sequence[Array], blocks: Array, starts: Sequence[int], at_end: bool) -> None:
    """Copy each run to its blocks, and pad it with zeros. If the blocks have a further column, fill it with ones.

    A run begins at its token in ``starts``, or at 0 if there are none. With ``at_end``, it ends with the last block.
    """
    stacked = blocks.reshape(*blocks.shape[:3], -1, blocks.shape[5])
    tokens = stacked.shape[3]
    dim = runs[0].shape[3]
    if any(run.shape[2] < tokens for run in runs):
        stacked[...] = 0
    for number, run in enumerate(runs):
        start = starts[number] if starts else 0
        if at_end:
            start = tokens - run.shape[2]
        target = stacked[number, :, :, start : start + run.shape[2]]
        target[..., :dim] = run
        if target.shape[3] > dim:
            target[..., dim] = 1
