"""Look for NaN in finished rows. Reading them again could take half as long as a job with a narrow window."""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..planner import Problem
from ..scoring.ranges import Range
from ..storage import Sink, TokenSource
from ..storage.base.scanning import flat_pieces
from ..system.errors import ArgumentError
from ..system.gpu_scope import to_host


class NanNote:
    """Counts the elements of each output that this process has written, and notes NaN. Any thread may use it."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._has_nan = False
        self._lock = threading.Lock()

    def add(self, name: str, block: np.ndarray) -> None:
        with np.errstate(invalid="ignore"):  # signaling NaN
            has_nan = any(np.isnan(piece).any() for piece in flat_pieces(block))
        with self._lock:
            self._has_nan |= has_nan
            self._counts[name] += block.size

    def rules_out_nan(self, results: Mapping[str, Any]) -> bool:
        """Whether it has seen all elements of the ``results``, and no NaN. Another run may have written some."""
        is_complete = all(self._counts[name] == math.prod(result.shape) for name, result in results.items())
        return is_complete and not self._has_nan


@dataclass(frozen=True, slots=True)
class NotingSink:
    """A Sink that adds each block to a ``note``, and passes it on to ``sink``."""

    sink: Sink
    note: NanNote

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        self.note.add(name, block)
        self.sink.write(name, batch, heads, tokens, block)


def refuse_nan_keys(problem: Problem, k: TokenSource, best: Mapping[str, Any], batch: int = 0, head: int = 0) -> None:
    """Raise ArgumentError if a key with NaN ranks first in the ``best`` keys, which begin at ``batch`` and ``head``."""
    is_nan = np.isnan(to_host(best["scores"][..., 0]))  # a query, a bias or a formula may also be the cause
    if not is_nan.any():
        return
    listed = np.column_stack([*np.nonzero(is_nan)[:2], to_host(best["indices"][..., 0])[is_nan]])
    vector = np.empty((1, 1, 1, k.shape[3]))
    for entry, query_head, key in (np.unique(listed[listed[:, 2] >= 0], axis=0) + np.array([batch, head, 0])).tolist():
        key_head = query_head * k.shape[1] // problem.query_heads
        k.read(Range(entry, entry + 1), Range(key_head, key_head + 1), Range(key, key + 1), vector)
        if np.isnan(vector).any():
            sentence = f"key {key} has NaN or a missing value, so it would come first for every query that sees it"
            remedy = "Remove such keys, or hide them, as with mask=~np.isnan(k).any(axis=-1). Give patches a fill."
            raise ArgumentError("k", f"NaN in key {key}", "numbers", remedy, sentence=sentence)


@dataclass(frozen=True, slots=True)
class KeyCheckingSink:
    """A Sink of best keys that applies ``refuse_nan_keys`` to each block, and passes it on to ``sink``."""

    sink: Sink
    problem: Problem
    k: TokenSource
    _scores: dict[tuple[Range, ...], np.ndarray] = field(default_factory=dict)  # until their indices follow

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        if name == "scores":
            self._scores[batch, heads, tokens] = block[..., :1].copy()
        else:
            best = {"scores": self._scores.pop((batch, heads, tokens)), "indices": block}
            refuse_nan_keys(self.problem, self.k, best, batch.start, heads.start)
        self.sink.write(name, batch, heads, tokens, block)
