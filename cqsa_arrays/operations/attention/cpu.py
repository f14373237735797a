"""Attention by the CPU kernel."""

from __future__ import annotations

from ...kernels.base import KeyBlock
from ...kernels.cpu.tiles import SMALL_FLOPS
from ...planner import Problem
from ...planner.reduction import Part, Slots
from ...planner.sizes import Residency
from ...scoring.block_statistics import BlockStatistics
from ...scoring.masking.condition import Condition
from ...scoring.state_layout import State
from ...system.forks import preload


def key_blocks(part: Part) -> list[KeyBlock]:
    """Return the keys and values of ``part``. Without values, their vectors have no elements."""
    return [KeyBlock(one.tokens.start, one["k"], one.arrays.get("v", one["k"][..., :0])) for one in part.columns]


def load_kernel(problem: Problem) -> None:
    """Compile or load the code that ``problem`` needs."""
    preload("cqsa_arrays.kernels.cpu.small")  # which imports the others
    from ...kernels.cpu.kernel import load
    from ...kernels.cpu.rows import load_rows
    from ...kernels.cpu.small import load_small

    by_rows = _by_rows(problem)
    (load_rows if by_rows else load)(problem.compute_dtype)
    if problem.flops <= SMALL_FLOPS:  # repeated calls then take no lock of LLVM
        load_small(problem.compute_dtype, by_rows)


def _by_rows(problem: Problem) -> bool:
    """Whether single rows are computed, not panels of them."""
    from ...kernels.cpu.rows import suits

    attention, shape = problem.attention, (problem.query_tokens, problem.head_dim, problem.value_dim)
    is_plain = attention.score.is_product and attention.bias is None and problem.bias is None
    is_plain &= not isinstance(attention.mask, Condition)
    return is_plain and suits(problem.compute_dtype, *shape, problem.key_tokens)


class HostAttention:
    """The HostKernel of attention."""

    def __init__(self, problem: Problem, sizes: Residency, slots_of: Slots) -> None:
        from ...kernels.cpu.kernel import CpuKernel

        self._kernel = CpuKernel(
            problem.compute_dtype, rows=sizes.query_chunk, head_dim=problem.head_dim, value_dim=problem.value_dim,
            scratch=slots_of("scratch"), enough_items=-(-2 * sizes.threads // sizes.query_heads),
            key_tokens=problem.key_tokens, by_rows=_by_rows(problem),
        )  # fmt: skip

    def accumulate(self, part: Part, state: State) -> None:
        rows = part.rows
        self._kernel.accumulate(
            rows["q"], rows.tokens.start, key_blocks(part), BlockStatistics(**state), attention=part.attention,
            done=part.done, bias=rows.arrays.get("bias"), masks=rows.masks,
        )  # fmt: skip

    def close(self) -> None:
        self._kernel.close()
