"""A short ``verify`` of a GPU's finished output. After the self-test of a kernel, nothing else looks at its results."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from ..calls.passes import reductions_of
from ..calls.request import Request
from ..durable import Stop
from ..operations.attention.reference.rows import sample_rows
from ..planner.problem import visible_pairs
from ..planner.sample import HeadChoice
from ..storage import Locking, describe
from ..system.errors import CqsaError
from ..system.units import format_seconds
from .api import StoredCall, opened_inputs, stored_call, verify_call
from .files.changed_inputs import names_changed_input
from .files.computed_by import computed_by
from .reports.tolerance import Report
from .sampling.checks import Computation
from .sampling.chosen_heads import evenly_spaced, smaller_choices
from .sampling.row_search import MAX_PLACES

ROWS = 32
FEWER_ROWS = 16, 8, 4, 2
SEED = 0
# A check may take this long, or this share of its job.
MAX_CHECK_S = 2.0
MAX_JOB_SHARE = 0.05

# Rough times of the references on one core. They are fixed, so that a repeated command decides as the first one did.
# For each array of an output: of ``ROWS`` rows of a head, of a pair of short vectors, and what each element adds to it.
HEAD_S = 2e-3
PAIR_S = 33e-9
ELEMENT_S = 0.26e-9
# The same for all arrays together, if the values of the reference suffice. A result that needs the error bounds takes
# about four times as long.
VALUES_PAIR_S = 4.5e-9
VALUES_ELEMENT_S = 0.11e-9
# The reference keeps about this many keys for each that skipping keeps.
KEPT_KEYS = 4
# Reading the keys takes as long as this many more rows.
READING_ROWS = 16
# Looking at one more row of the output, if all sampled rows are NaN.
PLACE_S = 2e-4


@dataclass(frozen=True, slots=True)
class SpotCheck:
    """The ``report`` on up to ``rows`` rows of ``heads`` heads. The batch entries together have ``all_heads``."""

    report: Report
    rows: int
    heads: int
    all_heads: int


@dataclass(frozen=True, slots=True)
class Skipped:
    """The ``reason`` why the output of a GPU was not checked."""

    reason: str


def spot_check(
    out: str, places: Mapping[str, Any], stop: Stop, *, locking: Locking, progress: bool | None
) -> SpotCheck | Skipped | None:
    """Verify ``ROWS`` rows of each head of ``out``, whose inputs are at ``places``. None if no GPU has computed it.

    If that would take too long or outlast ``stop``, verify fewer heads, and then fewer rows. Raises as ``verify`` does.
    """
    origin = computed_by(out, locking=locking)
    if origin is None or not origin.has_used_gpu:
        return None
    call = _with_inputs(stored_call(out, locking), places)
    with ExitStack() as stack:
        computation = call.computation(stack)
        queries = "q" if "q" in computation.inputs.named else call.reduction.inputs[0].name
        batch, heads, _, _ = computation.inputs[queries].shape
        job_pairs = _plan_of(call).get("pairs")
        for choice, rows in _ever_smaller_checks(computation):
            check_s = estimated_check_s(replace(computation, choice=choice), rows, job_pairs)
            is_costly = _is_costly(call, check_s)
            if not is_costly and not stop.reason_within(check_s):
                break
        else:
            if is_costly:
                return Skipped(f"even the first and the last row would take about {format_seconds(check_s)}")
            return Skipped("there is no time left for it")
    call = opened_inputs(out, locking, call.arrays)
    max_places = _affordable_places(call, check_s, stop)
    check = partial(verify_call, call, seed=SEED, progress=progress, choice=choice, max_places=max_places)
    report = check(partial(_rows_to_check, rows))
    if report.verdict == "failed" and rows < ROWS:  # the rounding errors of very few elements do not average out
        rows = ROWS
        report = check(partial(_rows_to_check, rows))
    if names_changed_input(report):
        return Skipped("an input has been edited since")
    checked_heads = batch * heads if choice is None else math.prod(choice.shape(heads))
    return SpotCheck(report, rows, checked_heads, batch * heads)


def _is_costly(call: StoredCall, check_s: float) -> bool:
    return check_s > MAX_CHECK_S and check_s > MAX_JOB_SHARE * _estimated_job_s(call)


def _affordable_places(call: StoredCall, check_s: float, stop: Stop) -> int:
    """Return how many rows a search for numbers may look at, in the time that a check of ``check_s`` leaves."""
    place_s = PLACE_S * len(call.reduction.returns)
    places = MAX_PLACES
    while places:
        with_search_s = check_s + places * place_s
        # The rows that it finds must be checked before the job's time is over, too.
        if not _is_costly(call, with_search_s) and not stop.reason_within(with_search_s + check_s):
            break
        places //= 2
    return places


def _ever_smaller_checks(computation: Computation) -> list[tuple[HeadChoice | None, int]]:
    """Return choices of heads, each with a number of rows. The first has all heads, and the last is the smallest."""
    choices = [None, *smaller_choices(computation)]
    return [(choice, ROWS) for choice in choices] + [(choices[-1], rows) for rows in FEWER_ROWS]


def _rows_to_check(count: int, tokens: int) -> np.ndarray:
    """Return ``count`` of the ``ROWS`` rows that ``verify`` would choose, with the first and the last."""
    rows = sample_rows(tokens, ROWS, SEED)
    return rows[evenly_spaced(len(rows), min(count, len(rows)))]


def _with_inputs(call: StoredCall, places: Mapping[str, Any]) -> StoredCall:
    """Find the inputs at ``places``, or else where the output says: a place may be a link that is not followed here."""
    named = {name: place for name, place in places.items() if name in (*call.inputs, "bias", "mask")}
    try:
        return opened_inputs(call.path, call.locking, named, "structure")
    except CqsaError:
        return opened_inputs(call.path, call.locking)


def estimated_check_s(computation: Computation, rows: int = ROWS, job_pairs: int | None = None) -> float:
    """Return the rough time that the reference takes for ``rows`` rows of each head that is checked.

    The job has computed ``job_pairs``. If it has skipped others, so do the values of the reference.
    """
    inputs = computation.inputs.named
    pairs = 0
    if "k" in inputs:
        batch, heads, queries, _ = inputs["q"].shape
        pairs = visible_pairs(computation.attention.mask, batch, heads, queries, inputs["k"].shape[2])
    elements = sum(inputs[name].shape[3] for name in "kv" if name in inputs)
    head_s = HEAD_S if "k" in inputs else HEAD_S * rows / ROWS  # without keys, reading the rows takes most of it
    shapes = computation.output_shapes().values()
    seconds = sum(batch * heads * head_s for batch, heads, _, _ in shapes)
    if computation.has_values_first:
        scored_pairs = pairs if job_pairs is None else min(pairs, KEPT_KEYS * job_pairs)
        queries = inputs["q"].shape[2]
        timed_pairs = (min(rows, queries) * scored_pairs + READING_ROWS * pairs) / queries
        seconds += timed_pairs * (VALUES_PAIR_S + elements * VALUES_ELEMENT_S)
    else:
        timed_pairs = sum((min(rows, tokens) + READING_ROWS) * pairs / tokens for _, _, tokens, _ in shapes)
        seconds += timed_pairs * (PAIR_S + elements * ELEMENT_S)
    if computation.choice is None:
        return seconds
    batch, heads, _, _ = inputs["q"].shape
    return seconds * math.prod(computation.choice.shape(heads)) / (batch * heads)


def _estimated_job_s(call: StoredCall) -> float:
    """Return the time of the whole job by the planner's fixed rates. An output has only the plan of its last pass."""
    passes = reductions_of(call.reduction, Request())
    return len(passes) * float(_plan_of(call)["chosen"]["estimated_s"])


def _plan_of(call: StoredCall) -> dict[str, Any]:
    return json.loads(str(describe(call.path, locking=call.locking).attributes["plan"]))
