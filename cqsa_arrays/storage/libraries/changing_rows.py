"""Refuse Dask arrays whose rows change from one compute to the next.

Inputs are computed apart and in slices. The keys and the values of such a table would therefore not belong together.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType, MethodType
from typing import Any

import numpy as np

from ...system.errors import ArgumentError
from ...system.library_internals import dask_has_unordered_shuffle, dask_has_used_generator, dask_task_parts
from .dask_arrays import computed, dask_array_in
from .recomputation import kept_results_of
from .wrappers import without_unit

logger = logging.getLogger("cqsa_arrays")

# A function that uses such a name may draw random numbers.
_DRAWING_NAME = re.compile(r"random|rng|^(rand|randint|randn|rvs|sample|shuffle)$", re.IGNORECASE)
# Their functions draw only from a seed or a generator that the task holds.
_SEEDED_LIBRARIES = frozenset(("cqsa_arrays", "dask", "distributed", "numpy", "pandas", "xarray"))
_SHUFFLE = "a shuffle of Dask, as after merge, groupby or sort_values, which orders the rows anew in each compute"
_DRAWS = "random draws, which Dask makes anew in each compute"


def refuse_changing_rows(array: Any, argument: str) -> None:
    """Raise ArgumentError if ``array`` is or wraps a Dask array that is known to give other values each time."""
    lazy = dask_array_in(array)
    if lazy is None:
        return
    kept = kept_results_of(lazy)
    if kept is not None and kept.is_repeatable:
        return
    cause = _cause_of_change(lazy)
    if cause is not None:
        example = "table.persist().to_dask_array(lengths=True)" if cause == _SHUFFLE else "table = table.persist()"
        sentence = f"it comes from {cause}, so its slices would not fit each other, or the other inputs"
        remedy = f"Store the common table, or persist it, before you take its columns: {example}."
        raise ArgumentError(argument, f"an array from {cause}", "the same values each time", remedy, sentence=sentence)
    if kept is not None:
        kept.is_repeatable = True


def _cause_of_change(lazy: Any) -> str | None:
    try:
        if dask_has_unordered_shuffle(lazy):
            return _SHUFFLE
        parts = list(dask_task_parts(lazy))
        if dask_has_used_generator(parts) or (_may_draw(parts) and not _repeats(lazy)):
            return _DRAWS
    except Exception:  # a graph may hold layers of any library; and if a task fails, its read reports that
        logger.debug("the graph of a Dask array cannot be examined", exc_info=True)
    return None


def _may_draw(parts: Iterable[Any]) -> bool:
    """Whether these functions and constants of tasks mention random numbers. A seed may still make them repeat."""
    waiting = list(parts)
    seen: dict[int, Any] = {}  # it keeps them alive, so that no id is used again
    while waiting:
        part = waiting.pop()
        if _is_generator(part):
            return True
        if id(part) in seen or not callable(part):
            continue
        seen[id(part)] = part
        waiting += _held_by(part)
        if not isinstance(part, FunctionType):
            continue
        if str(part.__module__).partition(".")[0] in _SEEDED_LIBRARIES:
            if part.__name__ == "sample":  # of pandas, whose seed is optional
                return True
            continue
        names = list(_names_in(part.__code__))
        if any(map(_DRAWING_NAME.search, names)):
            return True
        waiting += map(part.__globals__.get, names)
    return False


def _is_generator(value: Any) -> bool:
    """Whether ``value`` is a generator of random numbers, or a method of one."""
    kind = type(value.__self__ if hasattr(type(value), "__self__") else value)
    return kind.__name__ in ("Generator", "Random", "RandomState")


def _held_by(function: Any) -> Iterator[Any]:
    """Yield the values and functions inside a function, a method or a callable object."""
    if isinstance(function, FunctionType):
        yield from function.__defaults__ or ()
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                yield cell.cell_contents
    elif isinstance(function, MethodType):
        yield function.__func__
        yield from getattr(function.__self__, "__dict__", {}).values()
    elif isinstance(type(function).__call__, FunctionType):
        yield MethodType(type(function).__call__, function)


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _repeats(lazy: Any) -> bool:
    """Whether the first and the last chunk each have the same bytes in two computes."""
    for index in {(0,) * lazy.ndim, tuple(count - 1 for count in lazy.numblocks)}:
        first, second = (np.asarray(without_unit(computed(lazy.blocks[index]))) for _ in range(2))
        if not first.dtype.hasobject and first.tobytes() != second.tobytes():
            return False
    return True
