"""Check only some heads: choose them, and give the rows of a report the numbers that they have in the output."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from ...planner.sample import HeadChoice
from ..reports.error_report import ErrorReport, Index
from ..reports.outputs_report import OutputsReport
from .checks import Computation


def evenly_spaced(total: int, count: int) -> list[int]:
    """Return ``count`` of the numbers below ``total``, with the first and the last.

    >>> evenly_spaced(10, 4)
    [0, 3, 6, 9]
    """
    return np.linspace(0, total - 1, count).round().astype(int).tolist()


def smaller_choices(computation: Computation) -> list[HeadChoice]:
    """Return choices of ever fewer heads, down to the first and the last key head of the first and the last entry."""
    inputs = computation.inputs.named
    if "k" not in inputs:  # a layer may mix its heads
        return []
    all_batches = inputs["q"].shape[0]
    all_key_heads = math.gcd(*(inputs[name].shape[1] for name in "qkv" if name in inputs))
    batches = all_batches
    key_heads = all_key_heads
    choices = []
    while max(batches, key_heads) > 2:
        if batches >= key_heads:
            batches = max(2, batches // 2)
        else:
            key_heads = max(2, key_heads // 2)
        batch = evenly_spaced(all_batches, batches)
        choices.append(HeadChoice(batch, evenly_spaced(all_key_heads, key_heads), all_key_heads))
    return choices


def with_true_heads(report: ErrorReport | OutputsReport, computation: Computation) -> ErrorReport | OutputsReport:
    """Return ``report`` with the batch entries and heads of the output, not their places in the choice of heads."""
    choice = computation.choice
    if choice is None:
        return report

    def true_index(index: Index, head_count: int) -> Index:
        batch, head, *rest = index
        return choice.batch[batch], choice.heads(head_count)[head], *rest

    if isinstance(report, OutputsReport):
        shapes = computation.output_shapes()
        outputs = []
        for errors in report.outputs:
            batch, head, token = true_index(errors.worst, shapes[errors.name][1])
            outputs.append(replace(errors, worst=(batch, head, token)))
        return replace(report, outputs=tuple(outputs))
    heads = computation.inputs.q.shape[1]
    row = replace(report.worst_row, index=true_index(report.worst_row.index, heads))
    element = replace(report.worst_element, index=true_index(report.worst_element.index, heads))
    lse = None if report.lse is None else replace(report.lse, index=true_index(report.lse.index, heads))
    return replace(report, worst_row=row, worst_element=element, lse=lse)
