"""Gives kernels the paged masks and biases of the keys where they expect them: among the arrays of the queries."""

from __future__ import annotations

from dataclasses import replace

from ..kernels.base import ignore_rows
from ..kernels.selection import part_of
from ..planner import Problem
from ..planner.groups import ROWS
from ..planner.kernel import InputBlock, Part
from ..storage.sources.inputs import PAIRS


def kernel_parts(problem: Problem, part: Part) -> list[Part]:
    """Return the parts for the kernel, which merges them in this order. Only the last reports its rows as done.

    A kernel takes a single array for each mask or bias. So if these are paged, each block of keys is a part of its own.
    """
    names = problem.paged_names
    if not names:
        return [part]
    if problem.axes["k"] == ROWS:
        columns = [_with_pairs_of(queries, part.rows, names) for queries in part.columns]
        return [replace(part, rows=_without(part.rows, names), columns=columns)]
    parts = []
    for keys in part.columns:
        rows = _with_pairs_of(part.rows, keys, names)
        done = part.done if keys is part.columns[-1] else ignore_rows
        parts.append(replace(part, rows=rows, columns=[_without(keys, names)], done=done))
    return parts


def _with_pairs_of(queries: InputBlock, keys: InputBlock, paged_names: tuple[str, ...]) -> InputBlock:
    """Return the block of ``queries`` with the elements that each mask and bias has for the block of ``keys``."""
    arrays = dict(queries.arrays)
    for name in arrays.keys() & PAIRS:
        arrays[name] = part_of(arrays[name], slice(None), keys.tokens.slice)
    for name in paged_names:
        arrays[name] = keys[name].swapaxes(2, 3)
    return InputBlock(queries.tokens, arrays, first_key=keys.tokens.start)


def _without(block: InputBlock, names: tuple[str, ...]) -> InputBlock:
    return InputBlock(block.tokens, {name: array for name, array in block.arrays.items() if name not in names})
