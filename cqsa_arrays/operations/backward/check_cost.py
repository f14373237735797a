"""Estimate whether comparing some rows of given statistics with the inputs takes longer than computing all again."""

from __future__ import annotations

from typing import NamedTuple

from ...calls.arguments import max_threads
from ...calls.prepare import checked_request
from ...calls.request import Request, unfinished_call
from ...planner.problem import visible_pairs
from ...scoring.attention import Attention
from ...scoring.masking.condition import intervals_of
from ...scoring.ranges import Range
from ...storage.sources.inputs import Inputs
from ...system.devices import MIN_GPU_FLOPS, usable_gpus

# The check computes in NumPy and float64. For each key, one thread of the kernel computes about this many pairs.
PAIRS_PER_CHECKED_KEY = 768
# Preparing a row takes as long as checking this many keys.
KEYS_PER_CHECKED_ROW = 1500
# A GPU computes as fast as this many threads.
THREADS_PER_GPU = 500


def checked_heads(inputs: Inputs) -> dict[tuple[int, int], int]:
    """Return the (batch entry, head) pairs whose last row is checked, each with its index in the statistics."""
    batches, heads, _, _ = inputs.q.shape
    return {(0, 0): 0, (batches - 1, heads - 1): -1}


class CheckCost(NamedTuple):
    """The ``pairs`` and ``flops`` of a forward pass, and the ``checked_keys`` that are as much work as its check."""

    pairs: int
    flops: int
    checked_keys: int

    @classmethod
    def of(cls, inputs: Inputs, attention: Attention) -> CheckCost:
        batches, heads, queries, dim = inputs.q.shape
        key_count, value_dim = inputs.v.shape[2:]
        pairs = visible_pairs(attention.mask, batches, heads, queries, key_count)
        checked_keys = 0
        for batch, head in checked_heads(inputs):
            mask = intervals_of(attention.mask).of(batch, head)
            checked_keys += KEYS_PER_CHECKED_ROW + mask.work(Range(queries - 1, queries), Range(0, key_count))
        return cls(pairs, 2 * (dim + value_dim) * pairs, checked_keys)

    def exceeds_forward_pass(self, request: Request) -> bool:
        """Whether ``request`` should compute the forward pass instead. An unfinished job goes on as it began."""
        job = unfinished_call(checked_request(request)) if request.options.durable else None
        if job is not None:
            return "acc" not in job.inputs
        pairs_per_thread = PAIRS_PER_CHECKED_KEY * self.checked_keys
        if self.pairs < pairs_per_thread * max_threads(request.options, None):
            return True
        may_use_gpu = request.device != "cpu" and self.flops >= MIN_GPU_FLOPS
        return may_use_gpu and self.pairs < pairs_per_thread * THREADS_PER_GPU and bool(usable_gpus())
