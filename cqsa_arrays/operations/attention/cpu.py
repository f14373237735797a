"""Attention by the CPU kernels."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ...kernels.base import KeyBlock, StoredBlock
from ...kernels.cpu.segments import LEAST_KEYS
from ...planner import Problem
from ...planner.kernel import Part, Slots
from ...planner.sizes import Residency
from ...planner.symmetry import may_be_symmetric
from ...scoring.block_statistics import BlockStatistics
from ...scoring.masking.condition import Condition
from ...scoring.ranges import Range
from ...scoring.state_layout import State
from ...system.forks import preload


def key_blocks(part: Part) -> list[KeyBlock]:
    """Return the keys and values of ``part``. Without values, their vectors have no elements."""
    return [KeyBlock(one.tokens.start, one["k"], one.arrays.get("v", one["k"][..., :0])) for one in part.columns]


def load_kernel(problem: Problem, needs_panels: bool) -> None:
    """Compile or load the code that ``problem`` needs."""
    by_rows = not needs_panels and _by_rows(problem)
    preload("cqsa_arrays.kernels.cpu.kernel").load(problem.compute_dtype, by_rows, _is_biased(problem))
    if not by_rows:
        load_scores(problem)
    if problem.key_tokens >= 2 * LEAST_KEYS:
        preload("cqsa_arrays.kernels.cpu.join").load(problem.compute_dtype)


def require_vector_kernel(problem: Problem, needs_panels: bool) -> None:
    """Raise KernelError unless the code for ``problem`` passes its self-test and compiles."""
    arrays = problem.bias is not None, isinstance(problem.definition.mask, Condition)
    variant = problem.compute_dtype, not needs_panels and _by_rows(problem), problem.definition, problem.head_dim
    preload("cqsa_arrays.kernels.cpu.self_test").require_sound(*variant, *arrays)
    load_kernel(problem, needs_panels)
    if may_be_symmetric(problem):
        load_symmetric(problem)


def load_symmetric(problem: Problem) -> None:
    """Compile or load the code of symmetric mode. Raises KernelError unless it passes its self-test."""
    variant = problem.compute_dtype, problem.attention.score, problem.value_dim
    preload("cqsa_arrays.kernels.cpu.self_test").require_sound_symmetry(*variant)
    preload("cqsa_arrays.kernels.cpu.symmetric").load(*variant)


def load_scores(problem: Problem) -> None:
    """Compile or load the code that computes the scores of ``problem`` in panels."""
    arrays = problem.bias is not None, isinstance(problem.definition.mask, Condition)
    descriptor = preload("cqsa_arrays.kernels.cpu.descriptor")
    descriptor.load_scores(problem.compute_dtype, problem.definition, problem.head_dim, *arrays)


def finalized(state: BlockStatistics, name: str, in_place: bool) -> np.ndarray:
    """Return the output "out" or "lse" of a state. NumPy would be slow for short rows."""
    like = state.m if name == "lse" else state.acc
    result = like if in_place else np.empty(like.shape, like.dtype)
    preload("cqsa_arrays.kernels.cpu.finalize").finalize(state, **{name: result})
    return result


def _by_rows(problem: Problem) -> bool:
    """Whether single rows are computed, not panels of them."""
    from ...kernels.cpu.rows import suits

    attention, shape = problem.attention, (problem.query_tokens, problem.head_dim, problem.value_dim)
    return attention.score.is_product and suits(problem.compute_dtype, *shape, problem.key_tokens, _is_biased(problem))


def _is_biased(problem: Problem) -> bool:
    """Whether the kernel gets biases or booleans."""
    attention = problem.attention
    return attention.bias is not None or problem.bias is not None or isinstance(attention.mask, Condition)


class _Attention:
    _kernel: Any

    def accumulate(self, part: Part, state: State) -> None:
        self._kernel.accumulate(
            part.rows["q"], part.rows.tokens.start, key_blocks(part), BlockStatistics(**state),
            attention=part.attention, done=part.done, bias=part.rows.arrays.get("bias"), masks=part.rows.masks,
        )  # fmt: skip

    def close(self) -> None:
        self._kernel.close()


class NumbaAttention(_Attention):
    """The HostKernel of attention by the plain loops."""

    def __init__(self, threads: int) -> None:
        self._kernel = preload("cqsa_arrays.kernels.plain.kernel").NumbaKernel(threads)


class SymmetricAttention(_Attention):
    """The HostKernel of attention in symmetric mode."""

    def __init__(self, problem: Problem, slots_of: Slots) -> None:
        load_symmetric(problem)
        symmetric = preload("cqsa_arrays.kernels.cpu.symmetric")
        self._kernel = symmetric.SymmetricKernel(slots_of("scratch"), slots_of("totals")[0], problem.key_tokens)

    def accumulate(self, part: Part, state: State) -> None:
        self._kernel.accumulate(part.rows.tokens, key_blocks(part), BlockStatistics(**state), part.attention, part.done)


class HostAttention(_Attention):
    """The HostKernel of attention, which is also a ``StreamingKernel``."""

    def __init__(self, problem: Problem, sizes: Residency, slots_of: Slots, needs_panels: bool) -> None:
        from ...kernels.cpu.kernel import CpuKernel

        self._kernel = CpuKernel(
            problem.compute_dtype, rows=sizes.query_chunk, head_dim=problem.head_dim, value_dim=problem.value_dim,
            scratch=slots_of("scratch"), key_tokens=problem.key_tokens, by_rows=not needs_panels and _by_rows(problem),
        )  # fmt: skip

    def accumulate_stored(self, part: Part, stored: Mapping[str, StoredBlock], state: State) -> bool:
        from ...kernels.cpu.stream import KeyStream

        rows, q, finished = part.rows, part.rows["q"], list[Range]()
        stream = KeyStream(stored["k"], stored.get("v", stored["k"]), q.shape[3], state["acc"].shape[3], q.itemsize)
        if not stream.is_possible or isinstance(part.attention.mask, Condition):
            return False
        updated = {name: array.copy() for name, array in state.items()}
        self._kernel.accumulate(
            q, rows.tokens.start, key_blocks(part), BlockStatistics(**updated), attention=part.attention,
            done=finished.append, bias=rows.arrays.get("bias"), stream=stream,
        )  # fmt: skip
        if stream.failed[0]:
            return False
        for name, array in updated.items():
            state[name][...] = array
        for tokens in finished:
            part.done(tokens)
        return True
