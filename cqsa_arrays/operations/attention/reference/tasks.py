"""Divide the rows of a check into tasks, and choose between NumPy and compiled loops for them."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from itertools import product
from typing import TYPE_CHECKING

import numpy as np

from ....planner.sample import HeadChoice
from ....scoring.attention import Attention
from ....scoring.masking.base import joined
from ....scoring.ranges import Range
from ....scoring.scores.score import DotProduct, Score
from ....storage import TokenSource
from ....storage.libraries.sliced import SlicedInput, is_foreign
from ....storage.reading.contiguous import ContiguousInput
from ....storage.sources.pair_arrays import MAX_KEPT_ELEMENTS, PairArray
from ....system.errors import ArgumentError
from ....system.lazy_loading import LazyModule
from ....system.limits import has_room_for_compiler
from ...exact import VisibleKeys, as_run, read_keys, read_rows
from .pairs import HeadPairs
from .steps import Steps

if TYPE_CHECKING:
    import numba

    from . import numba_steps
else:
    numba = LazyModule("numba")
    numba_steps = LazyModule(".numba_steps", __package__)

logger = logging.getLogger("cqsa_arrays")

MIN_THREAD_TOKENS = 1024
"""Blocks of fewer keys spend their time in Python, so threads would wait for each other."""

# Number of query rows, times query heads of a key head, that share the sweeps over the keys.
_ROWS_AT_ONCE = 256
# With long vectors, fewer rows are taken at once, so that they have at most this many elements.
_MAX_ROW_ELEMENTS = 1 << 19
# For fewer differences of coordinates, NumPy finds the distances in less time than their loop takes to load.
_COMPILED_DIFFERENCES = 1 << 26


class Tasks:
    """The tasks of a check. Each has some ``rows`` of the query heads that share their keys and their mask.

    The arguments are those of ``reference_rows``, but ``v`` may be None. ``shape`` is (batch, heads, R) of the results.
    """

    def __init__(
        self, q: TokenSource, k: TokenSource, v: TokenSource | None, rows: np.ndarray, *, attention: Attention,
        arithmetic: str, bias: TokenSource | None, masks: Sequence[TokenSource], choice: HeadChoice | None,
        keys: Sequence[Range] | None, loops: bool,
    ) -> None:  # fmt: skip
        _check_shapes(q.shape, k.shape, k.shape if v is None else v.shape)
        self.rows = _checked_rows(rows, q.shape[2])
        self.value_dim = 0 if v is None else v.shape[3]
        self._q = q
        self._sources = {"k": k} if v is None else {"k": k, "v": v}
        self._attention = attention
        self._arithmetic = arithmetic
        self._masks = [PairArray(mask) for mask in masks]
        self._bias = None if bias is None else PairArray(bias)
        self._has_pair_bias = bias is not None and bias.shape[2] > 1
        all_keys = Range(0, k.shape[2])
        self._keys = joined(wanted & all_keys for wanted in ([all_keys] if keys is None else keys))

        self._heads_per_key = q.shape[1] // k.shape[1]
        choice = choice or HeadChoice.all(q.shape[0])
        self._batches = choice.batch
        self._query_heads = choice.heads(q.shape[1])
        self.shape = len(self._batches), len(self._query_heads), len(self.rows)
        has_head_masks = attention.mask.by_head or any(mask.shape[1] > 1 for mask in masks)
        head_places = Range(0, len(self._query_heads)).split(1 if has_head_masks else self._heads_per_key)
        pair_arrays = masks if bias is None else [*masks, bias]
        task_rows = _task_rows(pair_arrays, max(k.shape[3], self.value_dim), self._heads_per_key)
        # Last rows first: under a causal mask, they show best whether the check is long.
        parts = Range(0, len(self.rows)).split(task_rows)[::-1]
        self._targets = list(product(range(len(self._batches)), head_places, parts))

        innermost = [getattr(source, "innermost", None) for source in self._sources.values()]
        is_contiguous = all(isinstance(source, ContiguousInput) for source in innermost)
        self._lock = nullcontext() if is_contiguous else threading.Lock()  # threads take turns to read other sources
        self.calls_user_code = any(map(_calls_user_code, [*self._sources.values(), *pair_arrays]))
        self._loops = loops
        self.numpy_steps = Steps()
        self._compiled_steps: dict[bool, Steps] = {}  # by whether they include the bounds

    def __len__(self) -> int:
        return len(self._targets)

    def pairs(self, number: int) -> HeadPairs:
        """Return the pairs of a task. This reads its queries."""
        batch_place, places, part = self._targets[number]
        batch = self._batches[batch_place]
        first_head = self._query_heads[places.start]
        heads = Range(first_head, first_head + len(places))
        seen = VisibleKeys(self._attention.mask, batch, first_head, self.rows[part.slice], self._keys)
        with self._lock:
            queries = read_rows(self._q, batch, heads, seen.rows)
        return HeadPairs(
            queries=np.broadcast_to(queries, (len(heads), len(part), self._q.shape[3])), batch=batch, heads=heads,
            read=partial(self._read, batch, first_head // self._heads_per_key), value_dim=self.value_dim, seen=seen,
            attention=self._attention, masks=self._masks, bias=self._bias, has_pair_bias=self._has_pair_bias,
            arithmetic=self._arithmetic, target=(batch_place, places.slice, part.slice),
        )  # fmt: skip

    def _read(self, batch: int, head: int, name: str, tokens: np.ndarray) -> np.ndarray:
        source = self._sources[name]
        run = as_run(tokens)
        if run is None:  # the box around a cell of a grid
            with self._lock:
                return np.array(read_keys(source, batch, head, tokens))
        vectors = self.numpy_steps.buffer(name, len(tokens), source.shape[3])
        with self._lock:
            source.read(Range(batch, batch + 1), Range(head, head + 1), run, vectors[None, None])
        return vectors

    def estimated_pairs(self, pairs: HeadPairs) -> int:
        """Return the number of pairs in the whole check, if the other tasks are like this one."""
        return len(self) * len(pairs.heads) * pairs.seen.pairs

    def steps(self, pairs: HeadPairs, *, with_bounds: bool) -> Steps:
        """Return the steps of a task: compiled distances if these repay it, and on request compiled bounds."""
        score = self._attention.score
        differences = 0 if isinstance(score, DotProduct) else self.estimated_pairs(pairs) * self._q.shape[3]
        if not self._loops or not (with_bounds or differences >= _COMPILED_DIFFERENCES):
            return self.numpy_steps
        if with_bounds not in self._compiled_steps:  # tasks share the buffers
            self._compiled_steps[with_bounds] = _compiled_steps(score, with_bounds) or self.numpy_steps
        return self._compiled_steps[with_bounds]


def _calls_user_code(source: TokenSource) -> bool:
    """Whether a class of the user slices the array."""
    innermost = getattr(source, "innermost", None)
    return isinstance(innermost, SlicedInput) and is_foreign(innermost.array)


def _task_rows(pair_arrays: Sequence[TokenSource], dim: int, heads_per_key: int) -> int:
    """Return the number of rows in a task. Their rows of the mask and bias arrays are kept for the second sweep."""
    row_elements = max(1, sum(array.shape[3] for array in pair_arrays if array.shape[2] > 1))
    rows_of_all_heads = min(MAX_KEPT_ELEMENTS // row_elements, _ROWS_AT_ONCE, _MAX_ROW_ELEMENTS // dim)
    return max(1, rows_of_all_heads // heads_per_key)


def _compiled_steps(score: Score, with_bounds: bool) -> Steps | None:
    """Return the Numba loops, unless they cannot run or would run as Python."""
    if not has_room_for_compiler():
        return None
    try:
        if numba.config.DISABLE_JIT:  # type: ignore[attr-defined]
            return None
        steps = numba_steps.CompiledBounds() if with_bounds else numba_steps.CompiledDistances()
    except ImportError as error:
        logger.warning("Numba cannot be imported (%s): NumPy computes the reference, more slowly", error)
        return None
    steps.load(score)
    return steps


def _checked_rows(rows: np.ndarray, tokens: int) -> np.ndarray:
    rows = np.asarray(rows)
    valid = rows.ndim == 1 and rows.size > 0 and rows.dtype.kind in "iu"
    if not (valid and rows.min() >= 0 and rows.max() < tokens):
        actual = f"{rows.dtype} {rows.shape}"
        if valid:
            actual += f" from {rows.min()} to {rows.max()}"
        raise ArgumentError("rows", actual, f"at least one integer from 0 to {tokens - 1}", "Use sample_rows.")
    return rows.astype(np.int64)


def _check_shapes(q: tuple[int, ...], k: tuple[int, ...], v: tuple[int, ...]) -> None:
    fits = len(q) == len(k) == len(v) == 4
    fits = fits and (q[0], q[3]) == (k[0], k[3]) and k[:3] == v[:3] and k[1] > 0 and q[1] % k[1] == 0
    if not fits:
        expected = "(B, H, Nq, D), (B, Hkv, Nk, D) and (B, Hkv, Nk, Dv), where H is a multiple of Hkv"
        raise ArgumentError("q, k, v", f"the shapes {q}, {k} and {v}", expected, "Check the layout of each array.")
