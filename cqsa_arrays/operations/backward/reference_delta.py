"""The exact delta, grad_output . out, of queries that see infinities.

A sum over the keys would turn most such infinities into NaN, so these deltas come from the reference of attention.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...planner.sample import HeadChoice, Sample
from ...scoring.ranges import Range
from ..attention.reference.rows import reference_rows
from ..exact import MIN_WEIGHTS, finite, limits_of, max_tokens, read_tokens


class Deltas(NamedTuple):
    """The deltas of some queries, and the infinite ones that are NaN if a tiny weight counts as 0. Both are (R, 1)."""

    values: np.ndarray
    may_be_nan: np.ndarray


@np.errstate(all="ignore")
def exact_deltas(sample: Sample, batch: int, head: int, queries: np.ndarray, deltas: np.ndarray) -> Deltas:
    """Return the ``deltas`` of ``queries``, with the exact value for each one that is not finite.

    Keys of the score -inf count where the stored delta is NaN, as on the CPU. Elsewhere they are hidden, as on a GPU.
    """
    exact = Deltas(deltas.copy(), np.zeros(deltas.shape, bool))
    is_stored_nan = np.isnan(read_tokens(sample.outputs["delta"], batch, head, queries))
    nonfinite = np.flatnonzero(~np.isfinite(deltas) | is_stored_nan)
    if not nonfinite.size:
        return exact
    inputs = sample.inputs
    forward = reference_rows(
        inputs.q, inputs.k, inputs.v, queries[nonfinite], attention=sample.attention, bias=inputs.bias,
        masks=inputs.masks, choice=HeadChoice.of_query_heads([batch], [head], inputs.q.shape[1]), loops=False,
        arithmetic="float64" if sample.arithmetic == "float64" else "float32",
    )  # fmt: skip
    forward = forward.hiding_weightless(~is_stored_nan[nonfinite])
    out = forward.out[0, 0]
    if forward.infinities is not None:
        # Where a tiny weight decides between NaN and an infinity, take the infinity and note that NaN passes, too.
        min_weight = max(MIN_WEIGHTS[sample.arithmetic], limits_of(sample).min_weight)
        may_be_nan = forward.infinities.may_be_nan(min_weight)[0, 0]
        out = np.where(may_be_nan, forward.infinities.sums[0, 0], out)
        exact.may_be_nan[nonfinite, 0] = may_be_nan.any(axis=1)
    grad = read_tokens(inputs["grad_output"], batch, head, queries[nonfinite])
    exact.values[nonfinite, 0] = (grad * out).sum(axis=1)
    return Deltas(exact.values, exact.may_be_nan & np.isinf(exact.values))


class ValueRange(NamedTuple):
    """The ``largest`` finite element of some values in magnitude, and whether one is infinite."""

    largest: float
    has_infinity: bool


def value_range(sample: Sample, batch: int, head: int) -> ValueRange:
    """Return the range of all values of a query head."""
    source = sample.inputs.v
    key_head = head * source.shape[1] // sample.inputs.q.shape[1]
    largest = 0.0
    has_infinity = False
    for keys in Range(0, source.shape[2]).split(max_tokens(sample)):
        values = read_tokens(source, batch, key_head, np.arange(keys.start, keys.stop))
        largest = max(largest, float(np.abs(finite(values)).max()))
        has_infinity = has_infinity or bool(np.isinf(values).any())
    return ValueRange(largest, has_infinity)
