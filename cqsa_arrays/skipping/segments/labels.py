"""Scores that are -inf unless the query and the key have the same label in a table."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from ...scoring.expressions.enclosure import Enclosure
from ...scoring.expressions.formula import SQUARE
from ...scoring.expressions.tree import Node, Table, nodes_of, variables_of
from ...scoring.scores.score import Distance
from ..bounds.decay import score_bounds
from .token_segments import Segments, are_few


class Labels(NamedTuple):
    """The two tables that a score compares. ``score`` is its form for equal labels; otherwise it is -inf."""

    queries: Table
    keys: Table
    score: Distance

    def segments(self, lengths: Mapping[str, int], dtype: str) -> Segments | None:
        """Return a segment for each label; None if ``dtype`` rounds labels, so that kernels may find others equal."""
        queries = self.queries.at(np.arange(lengths["query"]))
        keys = self.keys.at(np.arange(lengths["key"]))
        with np.errstate(over="ignore"):
            if not all(np.array_equal(labels, labels.astype(dtype), equal_nan=True) for labels in (queries, keys)):
                return None
        ids = np.union1d(np.unique(queries), np.unique(keys))  # NaN is an id too
        of_queries = np.asarray(ids.searchsorted(queries), np.int32)
        of_keys = np.asarray(ids.searchsorted(keys), np.int32)
        count = len(ids)
        if np.isnan(keys).any():  # NaN equals no label, not even NaN
            of_keys[np.isnan(keys)] = count
            count += 1
        segments = replace(Segments.of_entry(of_queries, of_keys, count + 1), score=self.score)
        return segments if are_few(segments) else None


def labels_of(score: Distance, dtype: str) -> Labels | None:
    """Return the labels of a score that is -inf unless they are equal, and that uses the tokens in no other way."""
    if "head" in variables_of(score.node):
        return None
    for comparison in nodes_of(score.node, "equal"):
        match comparison:
            case (_, ("table", "query", queries), ("table", "key", keys)):
                pass
            case (_, ("table", "key", keys), ("table", "query", queries)):
                pass
            case _:
                continue
        if_different = _with_result(score.node, comparison, 0.0)
        if variables_of(if_different) - {SQUARE}:
            return None
        all_squares = Enclosure(np.float64(0), np.float64(np.finfo(dtype).max))
        _, ceiling = score_bounds(if_different, {SQUARE: all_squares}, dtype)
        if ceiling == -np.inf:
            return Labels(queries, keys, replace(score, formula=_with_result(score.node, comparison, 1.0)))
    return None


def _with_result(node: Node, part: Node, result: float) -> Node:
    """Return the tree with a ``result`` in the place of a ``part``."""
    if not isinstance(node, tuple):
        return node
    if node == part:
        return result
    return node[0], *(_with_result(argument, part, result) for argument in node[1:])
