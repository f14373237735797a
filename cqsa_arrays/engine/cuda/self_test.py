"""Tests each kernel on the user's GPU: it computes a probe, a small test problem, before it computes anything else.

The verdict is cached beside the machine code, for that code, GPU model, driver and compiler.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import cupy
import numpy as np

from ...kernels.base import KeyBlock
from ...kernels.cuda import recording
from ...kernels.cuda.bounds import BOUND_SLOTS
from ...kernels.cuda.cache import cache_file
from ...kernels.cuda.call import PART_UNIT, Finish
from ...kernels.cuda.cubin import load
from ...kernels.cuda.failures import cuda_failure, describe_machine, record_failure, require_no_failure
from ...kernels.cuda.few import merge_variant
from ...kernels.cuda.kernel import CudaKernel
from ...kernels.cuda.mask_filler import MaskScratch
from ...kernels.cuda.mask_tiling import kernel_attention
from ...kernels.cuda.parts import kept_scores
from ...kernels.cuda.probe import HEADS, SPAN_TILES, Probe, make_probe
from ...kernels.cuda.score import layout_of
from ...kernels.cuda.score_memory import ScoreMemory
from ...kernels.cuda.uploads import set_and_wait
from ...kernels.cuda.variant import Variant
from ...planner import Problem
from ...planner.buffers import attention_tiling, keys_of_block
from ...planner.sizes import Residency, aligned
from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.expressions.long_tables import has_long_tables
from ...system.blas import without_blas_threads
from ...system.compile_time import compiling
from ...system.cupy_internals import is_out_of_memory, library_errors
from ...system.gpu_capture import refuse_in_capture
from ...version import __version__
from .arena import allocate_device

logger = logging.getLogger("cqsa_arrays")
# The kernels that this process may launch.
_CLEARED: set[object] = set()
# Computes a probe. Returns what is wrong, or "", and whether the probe is conclusive.
Trial = Callable[[], tuple[str, bool]]


class ProbeSpec(NamedTuple):
    """What a probe has in common with the call that it precedes. ``bias_dtype`` is None without a bias array."""

    head_dim: int
    value_dim: int
    attention: Attention
    bias_dtype: str | None

    @classmethod
    def of(cls, problem: Problem) -> ProbeSpec:
        return cls(problem.head_dim, problem.value_dim, problem.attention, problem.bias_dtype)


def checked_kernel(problem: Problem, size: Residency, slots_of: Callable[[str], Sequence[Any]]) -> CudaKernel:
    """Return the kernel of attention on the current device; it launches only variants that pass their self-test.

    ``slots_of`` returns the device arrays for a buffer of the plan, by its name.
    """
    tiling = attention_tiling(problem, size)
    tiles = slots_of("mask tiles")
    return CudaKernel(
        problem.q.dtype,
        head_dim=problem.head_dim,
        value_dim=problem.value_dim,
        attention=kernel_attention(problem.attention, lean=size.lean_scratch),
        pairs=problem.bias_dtype,
        bounds=slots_of("bounds"),
        numbers=score_memory(problem, slots_of),
        rows=size.rows_per_key_head,
        part_keys=keys_of_block(problem, size),
        partial=slots_of("partial states"),
        mask_scratch=MaskScratch(tiles[0], tiling) if tiling and tiles else None,
        scores=slots_of("kept scores"),
        check=partial(require_self_test, ProbeSpec.of(problem)),
        general=problem.general_kernel,
    )


def score_memory(problem: Problem, slots_of: Callable[[str], Sequence[Any]]) -> ScoreMemory:
    """Return the memory that the plan of attention has for the numbers and tables of its score."""
    return ScoreMemory.of(problem.attention.score, slots_of("numbers"), BOUND_SLOTS)


def cleared_kernels() -> frozenset[object]:
    """Return the kernels that may be launched, for ``are_still_cleared``."""
    return frozenset(_CLEARED)


def are_still_cleared(kernels: frozenset[object]) -> bool:
    """Whether no failure since ``cleared_kernels`` has put one of them in doubt."""
    return kernels <= _CLEARED


def require_self_test(spec: ProbeSpec, variant: Variant, merged: bool) -> None:
    """Raise GpuKernelError unless ``variant`` passes on the current device; if ``merged``, with the merging kernel."""
    if merged:
        require_self_test(spec, variant, merged=False)

    def trial() -> tuple[str, bool]:
        dims = spec.head_dim, spec.value_dim
        probe, expected = make_probe(variant, *dims, spec.attention, spec.bias_dtype, divided=merged)
        return expected.mismatch(*_compute(probe, variant, merged)), expected.is_conclusive

    variants = (variant, merge_variant(variant.element)) if merged else (variant,)
    require_passed(spec, variants, trial)


def require_passed(spec: ProbeSpec, variants: tuple[Variant, ...], trial: Trial) -> None:
    """Raise GpuKernelError unless ``variants`` pass their ``trial`` on the current device, or have passed it before."""
    cache_key = cupy.cuda.runtime.getDevice(), variants, spec.head_dim, spec.value_dim
    if cache_key in _CLEARED:
        return
    # An inconclusive probe clears the kernel only for this score and bias, whose numbers may be the cause.
    score = spec.attention.score
    score_key = hash(score) if has_long_tables(score.formula) else score  # the key outlives the call
    narrow_key = cache_key, score_key, spec.attention.bias
    if narrow_key in _CLEARED:
        return
    is_conclusive = _self_test(spec, variants, trial)
    _CLEARED.add(cache_key if is_conclusive else narrow_key)


def _self_test(spec: ProbeSpec, variants: tuple[Variant, ...], trial: Trial) -> bool:
    """Compute the probe, unless the cache has a verdict. Return whether it is conclusive. Raises GpuKernelError.

    The same code serves several dimensions. It has to pass for each, and a failure counts for all.
    """
    index = cupy.cuda.runtime.getDevice()
    code = tuple(load(variant, index).digest for variant in variants)
    name = f"the kernel {' with '.join(variant.source for variant in variants)} for {variants[0].element}"
    if not _run_trial(name, code, (spec.head_dim, spec.value_dim), variants[0].options, trial):
        logger.info(
            "the self-test of %s is inconclusive: the score is undefined or too sensitive for its random data."
            " Compare some rows of the result with the CPU.", variants[0].source,
        )  # fmt: skip
        return False
    return True


def require_cupy_passed(name: str, probe: object, trial: Callable[[], str]) -> None:
    """Raise GpuKernelError unless the operation ``name`` passes its own ``trial`` on this device, or has before.

    This is for operations that call CuPy besides our kernels. ``probe`` is a hashable description of what the trial
    computes, and identifies its verdict. ``trial`` returns what is wrong, or "" if nothing is.
    """
    cache_key = cupy.cuda.runtime.getDevice(), name, probe
    if cache_key in _CLEARED:
        return

    def conclusive_trial() -> tuple[str, bool]:
        return trial(), True

    code = name, probe, cupy.__version__  # another CuPy has to pass again
    dims = ()  # the probe has them
    _run_trial(name, code, dims, [repr(probe)], conclusive_trial)
    _CLEARED.add(cache_key)


def _run_trial(name: str, code: object, dims: tuple[int, ...], options: Sequence[str], trial: Trial) -> bool:
    """Test ``code`` for ``dims``, unless the cache has a verdict. Return whether it is conclusive.

    ``name`` and ``options`` describe the code in the record of a failure. Raises GpuKernelError.
    """
    index = cupy.cuda.runtime.getDevice()
    recording.give_up()  # a probe is no part of the call that it precedes
    require_no_failure(code, index)
    passed = cache_file((code, dims, describe_machine(index), __version__), "passed")
    if passed.load() is not None:
        return True
    refuse_in_capture(f"waits for the self-test of {name}", "Make the same call once before the capture.")
    cupy.cuda.get_current_stream().synchronize()  # a crash of earlier work must not be blamed on this kernel
    try:
        with compiling(), without_blas_threads():  # the float64 reference calls BLAS
            mismatch, is_conclusive = trial()
    except library_errors() as error:
        if is_out_of_memory(error):
            raise
        _CLEARED.clear()  # the same code may have passed for other dimensions
        cause = _crash_behind(error)
        raise cuda_failure(code, index, f"{name} fails its self-test (CUDA reports {cause})", options, cause) from error
    if mismatch:
        _CLEARED.clear()
        raise record_failure(code, index, f"{name} fails its self-test ({mismatch})", options)
    if is_conclusive:
        passed.save(b"")
    return is_conclusive


def _crash_behind(error: Exception) -> Exception:
    """Return the error of a kernel that has crashed, or else ``error``. cuBLAS does not report crashes."""
    try:
        cupy.cuda.get_current_stream().synchronize()
    except library_errors() as crash:
        return crash
    return error


def _compute(probe: Probe, variant: Variant, merged: bool) -> tuple[np.ndarray, np.ndarray]:
    """Return the output and the log-sum-exp that ``variant`` computes for ``probe``.

    With ``merged``, thread blocks divide the keys, and a second kernel merges their partial states.
    """
    *row_shape, head_dim = probe.q.shape
    _, _, query_tokens = row_shape
    key_tokens = probe.k.shape[2]
    value_dim = probe.v.shape[3]

    def blank(*shape: int, dtype: np.dtype = probe.real) -> np.ndarray:
        return np.broadcast_to(np.array(np.nan, dtype), shape)  # what the kernel fails to write stays NaN

    q, k, v, bias, shown, bounds, numbers, parts, scores, out, lse, *state = upload(
        probe.q,
        probe.k,
        probe.v,
        probe.bias,
        probe.shown,  # a boolean mask, or None
        np.zeros((2, query_tokens), np.int64),  # bounds: the range of keys that each row sees
        blank(layout_of(probe.attention, HEADS, head_dim).size(slots=1)),  # numbers: the parameters of the score
        blank(2 * HEADS * query_tokens * (value_dim + 2)),  # parts: two partial states for each row
        blank(kept_scores(variant.element, head_dim, value_dim, HEADS, query_tokens, key_tokens)),  # scores
        blank(*row_shape, value_dim, dtype=probe.q.dtype),  # out
        blank(*row_shape),  # lse
        blank(*row_shape, value_dim),  # the three fields of the state
        blank(*row_shape),
        blank(*row_shape),
    )
    kernel = CudaKernel(
        variant.element,
        head_dim=head_dim,
        value_dim=value_dim,
        attention=probe.attention,
        variant=variant,
        bounds=[bounds],
        numbers=ScoreMemory.of(probe.attention.score, [numbers], slot_count=1),
        part_keys=PART_UNIT if merged else None,
        partial=[parts],
        scores=[scores] if scores.size else (),
    )
    for keys, mask in probe.launches:  # the first begins the state, and the last finishes the rows
        key_block = KeyBlock(keys.start, k[:, :, keys.slice], v[:, :, keys.slice])
        calls, _copied = kernel.calls(  # ``_copied`` keeps host arrays alive until the stream has copied them
            q,
            0,  # the first row
            [key_block],
            BlockStatistics(*state),
            attention=replace(probe.attention, mask=mask),
            bias=bias,
            mask=shown,
            fresh=keys.start == 0,
            finish=Finish(out, lse) if keys.stop == key_tokens else None,
        )
        for call in calls:
            call["span_keys"] = SPAN_TILES * variant.block_keys  # short, so that the probe has several spans
            for launch in kernel.launches(call):
                launch.start()
        cupy.cuda.get_current_stream().synchronize()
    return out.get(), lse.get()


def upload(*arrays: np.ndarray | None) -> list[Any]:
    """Return device copies of ``arrays``, in one allocation that is freed with them; None stays None."""
    sizes = [0 if array is None else aligned(array.nbytes) for array in arrays]
    memory = allocate_device(sum(sizes), "the kernel's self-test")
    copies: list[Any] = []
    for array, size_bytes in zip(arrays, sizes, strict=True):
        copies.append(None if array is None else cupy.ndarray(array.shape, array.dtype, memptr=memory))
        if array is not None and size_bytes:
            set_and_wait(copies[-1], array)
        memory = memory + size_bytes
    return copies
