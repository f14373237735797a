"""Look for NaN in finished rows. Reading them again could take half as long as a job with a narrow window."""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np

from ..planner import Problem
from ..scoring.ranges import Range
from ..storage import ArraySink, Sink
from ..storage.base.scanning import flat_pieces
from ..storage.sources.inputs import Inputs
from .missing_rows import MissingRows, missing_queries
from .nan_keys import NanKeys, checks_keys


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


class WatchedSink:
    """A Sink that adds each block to ``note``, blanks its missing rows, checks its keys, and passes it to ``sink``."""

    def __init__(self, sink: Sink, problem: Problem, inputs: Inputs, note: NanNote | None) -> None:
        self._sink = sink
        self._note = note
        self._missing = MissingRows.of(problem, inputs)
        self._keys = NanKeys(problem, inputs) if checks_keys(problem, inputs) else None
        self._scores: dict[tuple[Range, ...], np.ndarray] = {}  # until their indices follow

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        if self._note is not None:
            self._note.add(name, block)
        if self._missing is not None:
            self._missing.blank(block, tokens)
        if self._keys is not None and name == "scores":
            has_nan = np.isnan(block[..., 0]).any()  # it ranks first
            self._scores[batch, heads, tokens] = (block if has_nan else block[..., :1]).copy()
        elif self._keys is not None:
            best = {"scores": self._scores.pop((batch, heads, tokens)), "indices": block}
            self._keys.check(best, batch.start, heads.start, tokens.start)
        self._sink.write(name, batch, heads, tokens, block)


def watched_sink(sink: Sink, problem: Problem, inputs: Inputs, note: NanNote | None) -> Sink:
    """Return ``sink`` itself if rows need no watching. Kernels may bypass an ArraySink: see ``finish_arrays``."""
    is_plain = note is None and missing_queries(inputs) is None and not checks_keys(problem, inputs)
    return sink if is_plain or isinstance(sink, ArraySink) else WatchedSink(sink, problem, inputs, note)


def finish_arrays(sink: ArraySink, problem: Problem, inputs: Inputs) -> None:
    """Blank the missing rows and check the keys, after a run."""
    missing = MissingRows.of(problem, inputs)
    if missing is not None:
        for array in sink.arrays.values():
            missing.blank(array, Range(0, missing.cells.cell_count))
    if checks_keys(problem, inputs):
        NanKeys(problem, inputs).check(sink.arrays)
