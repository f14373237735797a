"""Repeated calls with arrays in memory: what depends on shapes, types and options is kept from one to the next.

The first call of a kind is planned and run like any other. Small calls on the CPU are prepared by the second one: from
then on, little is checked, and the calling thread shares the work with threads that wait for it. Calls with arrays on a
GPU are prepared by the first one: from then on, they are launches alone. The results have the same bits.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

import numpy as np

from ..kernels.cpu.segments import LEAST_KEYS
from ..scoring.masking.intervals import BandMask, Pieces
from ..scoring.scores.score import DotProduct
from ..system.forks import preload
from .job import Job

# Calls of more operations, which take about 0.1 s, are jobs of their own: those can be interrupted and show progress.
MOST_FLOPS, LEAST_FLOPS_PER_PAIR, MOST_ROWS = 10**10, 100, 1 << 16
# What all kinds of calls may keep, in memory of the host and of GPUs, and how many there are. The oldest is forgotten.
MOST_BYTES, MOST_KINDS = 32 << 20, 256

_TYPES = np.dtype("f4"), np.dtype("f8")
_PLAIN = frozenset({bool, int, float, str, type(None), *(type(dtype) for dtype in _TYPES)})
Compute = Callable[[Any, Any, Any, Any], Any]


class Kept(NamedTuple):
    """What computes calls of a kind, if they can be prepared and were seen often enough, and its size."""

    compute: Compute | None
    size_bytes: int


_KEPT: dict[Hashable, Kept] = {}


def kind_of(arrays: tuple[Any, ...], out: Any, mask: Any, numbers: tuple[Any, ...]) -> Hashable | None:
    """Return what distinguishes a call from those that need another preparation, or None if it is never kept.

    ``arrays`` are q, k and v. ``numbers`` are the other arguments; a call with arrays among them is not kept.
    """
    types = tuple(map(type, numbers))  # for 1 == True
    if not (mask is None or isinstance(mask, (BandMask, Pieces))) or not _PLAIN.issuperset(types):
        return None
    every = arrays if out is None else (*arrays, out)
    classes = set(map(type, every))
    if classes == {np.ndarray}:
        kinds = tuple(map(_kind_of_array, every))
    elif classes == {getattr(sys.modules.get("cupy"), "ndarray", None)}:
        kinds = tuple(map(_kind_of_device_array, every))
    else:
        return None
    if arrays[0].ndim < 2 or not arrays[0].dtype == arrays[1].dtype == arrays[2].dtype:  # not used as they are
        return None
    if None in kinds or (out is not None and any(_may_overlap(out, one) for one in arrays)):
        return None
    return kinds, mask, numbers, types


def _kind_of_array(array: np.ndarray) -> Hashable | None:
    return (array.shape, array.dtype) if array.dtype in _TYPES and array.flags.carray and array.ndim <= 4 else None


def _kind_of_device_array(array: Any) -> Hashable | None:
    if array.ndim > 4 or not array.size:
        return None
    return array.data.device_id, array.shape, array.strides, array.dtype, array.data.ptr % 16 == 0


def _may_overlap(out: Any, array: Any) -> bool:
    """Return whether writing ``out`` could change ``array``, as far as a glance can tell."""
    if isinstance(out, np.ndarray):
        return np.may_share_memory(out, array)
    if not (out.flags.c_contiguous and array.flags.c_contiguous):
        return True
    first, second = out.data.ptr, array.data.ptr
    return bool(first < second + array.nbytes and second < first + out.nbytes)


def known(kind: Hashable | None) -> Compute | None:
    """Return the function that computes calls of this ``kind``, if it is prepared."""
    found = None if kind is None else _KEPT.get(kind)
    return None if found is None else found.compute


def remember(kind: Hashable | None, job: Job, found: Any) -> None:
    """Prepare later calls of a ``kind`` like ``job``, whose result is ``found``. On a CPU that is worth it only for the
    second one.
    """
    if kind is None or known(kind) is not None:
        return
    prepared = None
    if job.plan.device != "cpu":
        prepared = _prepared_on_device(job, found)
    elif kind in _KEPT:
        prepared = _prepared(job)
    compute, size_bytes = prepared or Kept(None, 0)
    mask = job.request.mask
    size_bytes += mask.table.nbytes if isinstance(mask, Pieces) else 0
    if size_bytes > MOST_BYTES:
        return
    _KEPT.pop(kind, None)
    while kept := list(_KEPT.items()):  # other threads may add kinds
        if len(kept) < MOST_KINDS and sum(one.size_bytes for _, one in kept) + size_bytes <= MOST_BYTES:
            break
        _KEPT.pop(kept[0][0], None)
    _KEPT[kind] = Kept(compute, size_bytes)


def _prepared_on_device(job: Job, found: Any) -> Kept | None:
    """Return the function for calls like ``job`` on a GPU; None if they need more than launches."""
    from ..engine.cuda.repeated import repeated_launches

    launches = repeated_launches(job.plan, job.inputs, found)
    return None if launches is None else Kept(launches, launches.kept_bytes)


def _prepared(job: Job) -> Kept | None:
    """Return the function for calls like ``job``; None if they are too large, or need more than one pass."""
    plan, problem = job.plan, job.plan.problem
    (_, *more), score, size = problem.attention.mask.layers, problem.attention.score, plan.chosen.residency
    whole = size.query_chunk >= problem.query_tokens and size.key_chunk >= problem.key_tokens
    own = problem.attention.mask.by_batch or problem.attention.mask.by_head
    flops = problem.pairs * max(problem.flops_per_pair, LEAST_FLOPS_PER_PAIR)
    small = flops <= MOST_FLOPS and problem.key_tokens < LEAST_KEYS and problem.query_tokens <= MOST_ROWS
    if not small or not whole or plan.lanes > 1 or more or own or problem.token_major:
        return None
    if not isinstance(score, DotProduct) or problem.attention.bias is not None:
        return None
    if problem.result.dtype != problem.compute_dtype:
        return None
    attend = preload("cqsa_arrays.kernels.cpu.in_memory").attend
    if size.lean_scratch:
        return None

    def compute(q: np.ndarray, k: np.ndarray, v: np.ndarray, out: np.ndarray | None) -> np.ndarray:
        found = np.empty((*q.shape[:-1], problem.value_dim), q.dtype) if out is None else out
        axes = (None,) * (4 - q.ndim)
        attend(q[axes], k[axes], v[axes], problem.attention, found[axes], threads=size.threads)
        return found

    return Kept(compute, 0)
