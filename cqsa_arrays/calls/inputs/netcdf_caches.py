"""Leave the chunk caches of netCDF4 inputs untouched if the budget has room for them. No plan depends on this."""

from __future__ import annotations

import sys
from contextlib import suppress

from ...engine import Inputs
from ...planner import Plan
from ...planner.memory_table import for_devices, total_bytes
from ...storage.libraries.netcdf_cache import InputCache
from ...storage.libraries.sliced import NETCDF_LOCK, SLICE_ERRORS, SlicedInput


def fit_netcdf_caches(inputs: Inputs, plan: Plan, max_bytes: int = sys.maxsize) -> None:
    """Lift the limit on the caches if together they fit into the RAM that ``plan`` leaves, and into ``max_bytes``.

    Otherwise limit them. Call it again whenever the plan changes.
    """
    caches = _caches_of(inputs)
    if not caches:
        return
    with NETCDF_LOCK, suppress(*SLICE_ERRORS):  # the next read reports a file that is closed or gone
        has_room = _size_bytes(caches) <= min(_spare_ram_bytes(plan), max_bytes)
        for cache in caches:
            cache.set_room(has_room=has_room)


def empty_netcdf_caches(inputs: Inputs) -> None:
    """Empty the caches whose limit is lifted. Those of a loop over variables would otherwise add up."""
    for cache in _caches_of(inputs):
        with NETCDF_LOCK, suppress(*SLICE_ERRORS):  # a file that is closed has no cache
            cache.set_room(has_room=False)


def kept_cache_bytes(inputs: Inputs) -> int:
    """Return the memory of the caches whose limit is lifted."""
    caches = [cache for cache in _caches_of(inputs) if cache.has_room]
    if not caches:
        return 0
    with NETCDF_LOCK, suppress(*SLICE_ERRORS):
        return _size_bytes(caches)
    return 0


def _caches_of(inputs: Inputs) -> list[InputCache]:
    stored = (source.innermost for source in inputs.named.values())
    return [source.netcdf_cache for source in stored if isinstance(source, SlicedInput) and source.netcdf_cache]


def _size_bytes(caches: list[InputCache]) -> int:
    sizes_bytes = {id(variable): size for variable, size in map(InputCache.variable_and_size, caches)}
    return sum(sizes_bytes.values())  # inputs of one variable share its cache


def _spare_ram_bytes(plan: Plan) -> int:
    budget = plan.budget
    if budget.host_bytes is None:  # the CPU computes
        return budget.memory_bytes - plan.memory_bytes
    host_bytes = total_bytes(for_devices(plan.chosen.host_terms, budget.devices))
    spare_bytes = budget.host_bytes - host_bytes
    if budget.shared_bytes is None:
        return spare_bytes
    return min(spare_bytes, budget.shared_bytes - host_bytes - plan.memory_bytes)
