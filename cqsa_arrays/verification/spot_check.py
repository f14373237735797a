"""A short ``verify`` of a GPU's finished output. After the self-test of a kernel, nothing else looks at its results."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from ..calls.passes import reductions_of
from ..calls.request import Request
from ..durable import Stop
from ..planner.problem import visible_pairs
from ..storage import Locking, describe
from ..system.errors import CqsaError
from .api import StoredCall, opened_inputs, stored_call, verify
from .attention_verifier import StatisticsVerifier
from .changed_inputs import names_changed_input
from .checks import Computation
from .tolerance import Report
from .verifiers import verifier_for

logger = logging.getLogger("cqsa_arrays")

ROWS = 32
# A check may take this long, or this share of its job.
MAX_CHECK_S = 2.0
MAX_JOB_SHARE = 0.05

# Rough times of the references on one core, for each array of an output: of a head, and of a pair of short vectors.
# They are fixed, so that a repeated command decides as the first one did.
HEAD_S = 2e-3
COMPILED_PAIR_S = 8e-9
NUMPY_PAIR_S = 50e-9
# Vectors of this many elements in all double the time of a pair.
DOUBLING_ELEMENTS = 128
# Fewer rows take as long as these, because reading the keys then limits the speed.
MIN_TIMED_ROWS = 16


def spot_check(
    out: str, places: Mapping[str, Any], stop: Stop, *, locking: Locking, progress: bool | None
) -> Report | None:
    """Verify ``ROWS`` rows of each head of ``out``, whose inputs are at ``places``.

    Return None if no GPU has computed it, if the check would take too long or outlast ``stop``, or if an input has
    been edited since. Raises as ``verify`` does.
    """
    call = stored_call(out, locking)
    if call.device in ("cpu", ""):
        return None
    call = _with_inputs(call, places)
    with ExitStack() as stack:
        check_s = estimated_check_s(call.computation(stack))
    is_costly = check_s > MAX_CHECK_S and check_s > MAX_JOB_SHARE * _estimated_job_s(call)
    if is_costly or stop.reason_within(check_s):
        logger.debug("%s is not checked, which would take about %.3g s", out, check_s)
        return None
    report = verify(out, rows=ROWS, locking=locking, inputs=call.arrays, progress=progress)
    return None if names_changed_input(report) else report


def _with_inputs(call: StoredCall, places: Mapping[str, Any]) -> StoredCall:
    """Find the inputs at ``places``, or else where the output says: a place may be a link that is not followed here."""
    named = {name: place for name, place in places.items() if name in (*call.inputs, "bias", "mask")}
    try:
        return opened_inputs(call.path, call.locking, named, "structure")
    except CqsaError:
        return opened_inputs(call.path, call.locking)


def estimated_check_s(computation: Computation) -> float:
    """Return the rough time that the reference takes for ``ROWS`` rows of each head."""
    inputs = computation.inputs.named
    pairs = 0
    if "k" in inputs:  # all of them: the reference skips none
        batch, heads, queries, _ = inputs["q"].shape
        pairs = visible_pairs(computation.attention.mask, batch, heads, queries, inputs["k"].shape[2])
    is_compiled = isinstance(verifier_for(computation.reduction), StatisticsVerifier)
    elements = sum(inputs[name].shape[3] for name in "kv" if name in inputs)
    pair_s = (COMPILED_PAIR_S if is_compiled else NUMPY_PAIR_S) * (1 + elements / DOUBLING_ELEMENTS)
    seconds = 0.0
    for batch, heads, tokens, _ in computation.output_shapes().values():
        rows = max(MIN_TIMED_ROWS, min(ROWS, tokens))
        seconds += batch * heads * HEAD_S + rows * pairs / tokens * pair_s
    return seconds


def _estimated_job_s(call: StoredCall) -> float:
    """Return the time of the whole job by the planner's fixed rates. An output has only the plan of its last pass."""
    plan = json.loads(str(describe(call.path, locking=call.locking).attributes["plan"]))
    passes = reductions_of(call.reduction, Request())
    return len(passes) * float(plan["chosen"]["estimated_s"])
