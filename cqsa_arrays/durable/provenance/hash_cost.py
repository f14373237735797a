"""Decide whether a full hash of inputs is cheap enough for a new job or output to take it without being asked.

The output records the hashes, and its bytes must not depend on the machine. So both times are estimated from bytes and
operations, at fixed rates: no clock, calibration, budget or number of threads counts. The caller's time limit does,
because a hash that is cut short is lost: a job whose every run ended during the hash would never begin.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...planner import Plan
from ...planner.machine import Rates
from ...storage import Layout, describe_argument
from ...storage.libraries.sliced import SlicedInput
from ...storage.sources.source import Source
from .inputs import KnownInput, array_key

# Hashing is cheap if it takes at most this long, or this share of the job.
CHEAP_S = 1.0
CHEAP_SHARE = 0.03
# A call that is not durable may be short, so it spends only about as long as it takes to make its file.
CHEAP_FOR_A_CALL_S = 0.002
# Beyond CHEAP_S, it must also take less than this share of a time limit.
TIME_LIMIT_SHARE = 0.5
# Reading and SHA-256 on one core without instructions for it.
HASHED_BYTES_PER_S = 500e6
# Each head is read and hashed by itself, and each part is opened.
HEAD_S = 30e-6
PART_S = 1e-3
# The threads that a job on the CPU is assumed to have.
ASSUMED_THREADS = 4
# An array that is computed for each read is hashed up to this size. It has few chunks, which its samples compute too.
MAX_COMPUTED_BYTES = 64 << 20


def cheap_to_hash(
    known: Mapping[str, KnownInput], sources: Mapping[str, Source], plans: Sequence[Plan],
    max_time_s: float | None = None,
) -> list[str]:  # fmt: skip
    """Return the names of the ``known`` inputs that are cheap to hash for a job of these ``plans``.

    These are all that are stored, or none of them; and the small ones among the others.
    """
    stored = [name for name in known if _is_stored(sources[name].innermost)]
    small = [name for name in known if name not in stored and known[name].element_bytes <= MAX_COMPUTED_BYTES]
    hashing_s = _total_hashing_s(stored, known, sources)
    return stored + small if _is_cheap(hashing_s, plans, max_time_s) else small


def cheap_in_memory(known: Mapping[str, KnownInput], sources: Mapping[str, Source], plan: Plan) -> list[str]:
    """Return the names of the ``known`` inputs in memory that a call which is not durable hashes: all or none."""
    without_file = [name for name in known if known[name].hints is None]
    names = [name for name in without_file if not isinstance(sources[name].innermost, SlicedInput)]
    limit_s = max(CHEAP_FOR_A_CALL_S, CHEAP_SHARE * _computing_s(plan))
    return names if _total_hashing_s(names, known, sources) <= limit_s else []


def _is_cheap(hashing_s: float, plans: Sequence[Plan], max_time_s: float | None) -> bool:
    if hashing_s <= CHEAP_S:
        return True
    if max_time_s is not None and hashing_s >= TIME_LIMIT_SHARE * max_time_s:
        return False
    return hashing_s <= CHEAP_SHARE * sum(map(_computing_s, plans))


def _is_stored(source: Source) -> bool:
    """Whether the elements of ``source`` are in a file or in memory, and not computed for each read."""
    if not isinstance(source, SlicedInput) or "path" in source.identity:
        return True
    return not describe_argument(source.array).is_computed


def _total_hashing_s(names: list[str], known: Mapping[str, KnownInput], sources: Mapping[str, Source]) -> float:
    by_array = {array_key(known[name], sources[name]): known[name] for name in names}
    return sum(map(_hashing_s, by_array.values()))


def _hashing_s(known: KnownInput) -> float:
    batch, heads, _, _ = Layout(known.layout).logical_shape(known.shape)
    head_count = batch * heads * max(1, len(known.parts))
    return known.element_bytes / HASHED_BYTES_PER_S + head_count * HEAD_S + len(known.parts) * PART_S


def _computing_s(plan: Plan) -> float:
    """Return the time of the arithmetic. The kind of device may count, because the output records it anyway."""
    problem = plan.problem
    if plan.device == "cpu":
        return problem.pairs * Rates().cpu_s(problem.compute_dtype, problem.flops_per_pair, ASSUMED_THREADS)
    return problem.pairs * Rates().device_s(problem.rows.dtype, problem.flops_per_pair)
