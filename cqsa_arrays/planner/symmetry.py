"""Which plans the CPU computes in symmetric mode, where one weight serves the pairs (i, j) and (j, i)."""

from __future__ import annotations

from ..scoring.attention import Attention
from ..scoring.masking.intervals import Full
from ..scoring.scores.score import Distance
from ..storage.sources.inputs import Inputs
from .problem import Problem
from .protocols import Compiled
from .sizes import Residency

# The name of this mode among the ``cpu_kernels`` of a reduction, and in the ``arithmetic`` of a plan.
SYMMETRIC = "symmetric"
# With fewer points than these, the mode is less than 1.3 times as fast.
MIN_TOKENS = 6144
MIN_CHUNK_TOKENS = 1536
# The time of this mode, as a share of the time for the same keys in another order.
TIME_SHARE = 0.65


def q_is_k(inputs: Inputs) -> bool:
    """Whether q and k are the same array or dataset. Their elements are not read."""
    q, k = (inputs[name].content_key if name in inputs.named else None for name in "qk")
    return q is not None and q == k


def gains_by_symmetry(attention: Attention, shape: tuple[int, ...], value_dim: int) -> bool:
    """Whether symmetric mode is right and faster for this attention of points of ``shape`` over themselves."""
    score = attention.score
    if not isinstance(score, Distance) or score.formula is not None:
        return False
    if type(attention.mask) is not Full or attention.bias is not None:
        return False
    _, _, tokens, dim = shape
    # Long values also leave a gain of less than 1.3 times, because each direction multiplies them separately.
    max_value_dim = max(4, min(dim, 64), min(dim // 2, 256))
    return tokens >= MIN_TOKENS and value_dim <= max_value_dim


def may_be_symmetric(problem: Problem) -> bool:
    """Whether some plans of ``problem`` are symmetric."""
    if not problem.q_is_k:
        return False
    compiled = Compiled.of(problem.reduction)
    if SYMMETRIC not in compiled.cpu_kernels or compiled.uses_numba:
        return False
    return problem.bias is None and gains_by_symmetry(problem.attention, problem.q.shape, problem.value_dim)


def is_symmetric(problem: Problem, sizes: Residency) -> bool:
    """Whether a plan with these ``sizes`` is symmetric.

    A task that has the chunk pair (a, b) must also have (b, a). With an even number of chunks, some tasks do not.
    """
    has_quorums = sizes.cqs_chunks % 2 == 1 and sizes.key_chunk >= MIN_CHUNK_TOKENS
    is_one_chunk = min(sizes.query_chunk, sizes.key_chunk) >= problem.key_tokens
    return may_be_symmetric(problem) and (has_quorums or is_one_chunk)
