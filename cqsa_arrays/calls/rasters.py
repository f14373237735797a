"""Treat many short heads of queries that share their keys as one set, such as the cells of a raster (ny, nx, 2).

A search for near keys sorts the queries of each head, and builds a tree of all keys for each. So the query heads of a
key head are *stacked*: their rows follow each other in one head. Only the first pass, the plan and the engine see that
shape. Inputs, outputs and their records keep the caller's, whose elements are in the same order.
"""

from __future__ import annotations

from dataclasses import replace
from typing import cast

from ..durable.records.job_record import JobRecord
from ..durable.setup import STACKED
from ..engine.hidden_queries import has_flag_per_query
from ..scoring.expressions.tree import variables_of
from ..scoring.masking.algebra import is_listed
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition, intervals_of
from ..scoring.masking.intervals import PiecewiseMask
from ..scoring.masking.tables import HIGH, LOW
from ..scoring.scores.score import Distance
from ..storage import ArraySink, Output, OutputFile, Sink
from ..storage.sources.inputs import MASKS, PAIRS, Inputs
from ..storage.sources.stacked_heads import StackedHeads, stacked_shape, unstacked
from .first_pass import is_large
from .outputs.out_arrays import disk_targets, given_arrays
from .request import Job, Pass

# The first pass of a head takes at least as long as that of this many tokens.
HEAD_OVERHEAD_TOKENS = 4000
# Heads are stacked if that makes the first pass this many times as fast.
MIN_GAIN = 2
_OF_ROWS = frozenset(("head", "query"))


def as_searched[P: Pass](checked: P, record: JobRecord | None = None) -> P:
    """Return the pass as its first pass sees it: with stacked heads, if that is possible and pays.

    An unfinished job that skips keeps the shape of its ``record``.
    """
    if record is not None and "skipping" in record.problem:
        is_wanted = STACKED in record.problem and isinstance(checked.attention.score, Distance)
    else:
        is_wanted = has_short_heads(checked)
    return with_stacked_heads(checked) if is_wanted and not why_not_stacked(checked) else checked


def has_short_heads(checked: Pass) -> bool:
    """Whether stacked heads would have a search for near points, and a much faster one. This looks only at shapes."""
    if not isinstance(checked.attention.score, Distance) or checked.attention.bias is not None:
        return False
    _, heads, queries, _ = checked.inputs.q.shape
    _, key_heads, keys, _ = checked.inputs.k.shape
    shared_tokens = keys + HEAD_OVERHEAD_TOKENS
    gains = queries + shared_tokens >= MIN_GAIN * (queries + shared_tokens * key_heads / heads)
    return gains and is_large(with_stacked_heads(checked))


def why_not_stacked(checked: Pass) -> str:
    """Return what keeps the heads of the queries apart; "" if nothing does."""
    if variables_of(checked.attention.score.node) & _OF_ROWS:
        return "the score depends on the head or the query"
    if _depends_on_rows(checked.attention.mask, checked.inputs.q.shape[0]):
        return "the mask depends on the head or the query"
    for name in checked.inputs.named:
        if name in PAIRS and not (_is_along_keys(checked, name) or _is_along_queries(checked, name)):
            return f"the {'mask' if name in MASKS else name} depends on the head or the query"
    outputs = _outputs_along_queries(checked)
    if checked.inputs.q.token_major or any(output.layout.tokens_outside_heads for output in outputs):
        return "its tokens come before its heads"
    if not disk_targets(checked.request.out):
        for output, target in zip(checked.outputs, given_arrays(checked.request.out), strict=False):
            _, head_stride, token_stride, _ = output.logical(target).strides
            if output in outputs and output.shape[2] > 1 and head_stride != output.shape[2] * token_stride:
                return "the heads of out do not follow each other in memory"
    return ""


def _depends_on_rows(mask: Mask, batch: int) -> bool:
    """Whether the intervals or the condition of a ``mask`` may differ by head or by query. Its arrays do not count."""
    if mask.by_head or (isinstance(mask, Condition) and variables_of(mask.node) & _OF_ROWS):
        return True
    intervals = intervals_of(mask)
    if not is_listed(intervals):
        return True
    for entry in range(batch if intervals.by_batch else 1):
        for layer in intervals.of(entry, 0).layers:
            table = cast(PiecewiseMask, layer).table
            if table.shape[1] > 1 or table[LOW[1], 0] or table[HIGH[1], 0]:  # several pieces, or a slope
                return True
    return False


def _is_along_keys(checked: Pass, name: str) -> bool:
    """Whether the mask or bias ``name`` concerns only the keys. One flag for all keys hides a head's only query."""
    source = checked.inputs[name]
    hides_queries = name in MASKS and has_flag_per_query(source, checked.inputs.q.shape[2])
    return source.shape[1:3] == (1, 1) and not hides_queries


def _is_along_queries(checked: Pass, name: str) -> bool:
    """Whether the input ``name`` has a vector for each query of each head. A mask of the queries has one boolean."""
    if name in PAIRS:
        return name in MASKS and checked.inputs[name].shape[1:] == (*checked.inputs.q.shape[1:3], 1)
    reduction = checked.request.reduction
    return reduction.axis_of(name) == reduction.axis_of("q")


def _outputs_along_queries(checked: Pass) -> list[Output]:
    reduction = checked.request.reduction
    return [output for output in checked.outputs if _is_along_queries(checked, reduction.labelled_like(output.name)[0])]


def with_stacked_heads[P: Pass](checked: P) -> P:
    """Return the pass with inputs that have one head of queries for each key head. Its outputs keep their shapes."""
    heads = checked.inputs.k.shape[1]
    stacked = {
        name: StackedHeads(source, heads)
        for name, source in checked.inputs.named.items()
        if _is_along_queries(checked, name)
    }
    return replace(checked, inputs=checked.inputs.updated(**stacked))


def with_given_heads[P: Pass](checked: P) -> P:
    """The inverse of ``with_stacked_heads``."""
    given = {name: unstacked(source) for name, source in checked.inputs.named.items()}
    return replace(checked, inputs=checked.inputs.updated(**given))


def has_stacked_plan(job: Job) -> bool:
    """Whether the plan of a ``job`` with the caller's inputs computes stacked heads."""
    problem = job.plan.problem
    return problem.skipping is not None and problem.q.shape[1] != job.inputs.q.shape[1]


def computed_inputs(job: Job) -> Inputs:
    """Return the caller's inputs of a ``job`` in the shapes of its plan."""
    return with_stacked_heads(job).inputs if has_stacked_plan(job) else job.inputs


def stacked_sink(sink: Sink, heads: int) -> Sink:
    """Return a view of ``sink`` in which each output has this many ``heads``."""
    if isinstance(sink, OutputFile):
        return sink.with_heads(heads)
    assert isinstance(sink, ArraySink)
    # ``why_not_stacked`` has checked that these are views.
    return ArraySink({name: array.reshape(stacked_shape(array.shape, heads)) for name, array in sink.arrays.items()})
