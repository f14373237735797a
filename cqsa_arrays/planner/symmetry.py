"""Which plans the CPU computes in symmetric mode, where one weight serves the pairs (i, j) and (j, i)."""

from __future__ import annotations

from ..scoring.attention import Attention
from ..scoring.masking.intervals import Full
from ..scoring.scores.score import Distance
from ..storage.inputs import Inputs
from .problem import Problem
from .protocols import Compiled
from .sizes import Residency

# Its name among the ``cpu_kernels`` of a reduction, and in the ``arithmetic`` of a plan.
SYMMETRIC = "symmetric"
# It gains less than 1.3 times with fewer points, and with long values, which each direction multiplies for itself.
MIN_TOKENS, MIN_CHUNK_TOKENS = 6144, 1536
# Its time, as a share of that for the same keys in another order.
TIME_SHARE = 0.65


def q_is_k(inputs: Inputs) -> bool:
    """Whether q and k are the same array or data set. Their elements are not read."""
    q, k = (inputs[name].content_key if name in inputs.named else None for name in "qk")
    return q is not None and q == k


def gains_by_symmetry(attention: Attention, shape: tuple[int, ...], value_dim: int) -> bool:
    """Whether symmetric mode is right and faster for this attention of points of ``shape`` over themselves."""
    score, (_, _, tokens, dim) = attention.score, shape
    if not isinstance(score, Distance) or score.formula is not None:
        return False
    max_value_dim = max(4, min(dim, 64), min(dim // 2, 256))
    return (
        type(attention.mask) is Full and attention.bias is None and tokens >= MIN_TOKENS and value_dim <= max_value_dim
    )


def may_be_symmetric(problem: Problem) -> bool:
    """Whether some plans of ``problem`` are symmetric."""
    if (
        not problem.q_is_k
        or SYMMETRIC not in (compiled := Compiled.of(problem.reduction)).cpu_kernels
        or compiled.uses_numba
    ):
        return False
    return problem.bias is None and gains_by_symmetry(problem.attention, problem.q.shape, problem.value_dim)


def is_symmetric(problem: Problem, sizes: Residency) -> bool:
    """Whether this plan is: each task must have (b, a) with (a, b). An even number of chunks has pairs without."""
    has_quorums = sizes.cqs_chunks % 2 == 1 and sizes.key_chunk >= MIN_CHUNK_TOKENS
    return may_be_symmetric(problem) and (has_quorums or min(sizes.query_chunk, sizes.key_chunk) >= problem.key_tokens)
