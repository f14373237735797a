"""Refuse Dask arrays whose rows change from one compute to the next.

Inputs are computed apart and in slices. The keys and the values of such a table would therefore not belong together.
"""

from __future__ import annotations

import gc
import logging
import math
from collections.abc import Iterable, Sequence
from types import FunctionType
from typing import Any
from weakref import WeakValueDictionary

import ml_dtypes
import numpy as np

from ...system.errors import ArgumentError
from ...system.library_internals import (
    dask_called_methods,
    dask_has_unordered_shuffle,
    dask_has_used_generator,
    dask_task_parts,
)
from ..base.dtypes import SUPPORTED
from ..metadata.conventions import library_of
from .dask_arrays import computed, dask_array_in
from .recomputation import kept_results_of, within_spare_memory
from .wrappers import without_unit

logger = logging.getLogger("cqsa_arrays")

SAMPLE_ELEMENTS = 1 << 16
_BITS_BEYOND_FLOAT32 = (1 << 29) - 1  # of the mantissa of a float64
# Any function from elsewhere counts as the user's.
_KNOWN_LIBRARIES = frozenset((
    "_operator", "builtins", "cqsa_arrays", "cytoolz", "dask", "distributed", "functools", "numpy", "operator",
    "pandas", "toolz", "xarray",
))  # fmt: skip
_RANDOM_MODULES = ("dask.bag.random", "numpy.random")
_SHUFFLE = "a shuffle of Dask, as after merge, groupby or sort_values, which orders the rows anew in each compute"
_DRAWS = "random draws, or another function whose results differ from one compute to the next"
# Each call examines its inputs anew. Reads outside a call, such as of single rows of patches, rely on this record.
_PASSED: WeakValueDictionary[str, Any] = WeakValueDictionary()


def refuse_changing_rows(array: Any, argument: str) -> None:
    """Raise ArgumentError if ``array`` is or wraps a Dask array that is found to give other values each time."""
    if dask_array_in(array) is not None:
        refuse_changing_inputs([(argument, array)])


def refuse_changing_inputs(inputs: Iterable[tuple[str, Any]], *, is_plan: bool = False) -> None:
    """Do that for several arrays, each with its argument. Their samples are computed together, and once in a call.

    A plan reads no values, so only the graphs count for it.
    """
    new: dict[int, tuple[str, Any]] = {}
    for argument, array in inputs:
        lazy = dask_array_in(array)
        if lazy is not None and not _has_passed(lazy):
            new.setdefault(id(lazy), (argument, lazy))
    try:
        sampled = [(argument, _sample(lazy)) for argument, lazy in new.values() if _needs_sample(lazy, argument)]
        if sampled and not is_plan:
            _compare_two_computes(sampled)
    except ArgumentError:
        raise
    except Exception:  # a graph may hold layers of any library; and if a task fails, its read reports that
        logger.debug("the graph of a Dask array cannot be examined", exc_info=True)
        if len(new) > 1:  # each is examined alone when it is opened
            return
    for _, lazy in new.values():
        kept = kept_results_of(lazy)
        if kept is not None:
            kept.is_repeatable = True
        if not is_plan:
            _PASSED[lazy.name] = lazy


def _has_passed(lazy: Any) -> bool:
    kept = kept_results_of(lazy)
    return _PASSED.get(lazy.name) is lazy if kept is None else kept.is_repeatable


def _needs_sample(lazy: Any, argument: str) -> bool:
    """Whether only its values can tell if ``lazy`` changes. Raises ArgumentError if its graph shows that it does."""
    parts = list(dask_task_parts(lazy))
    if dask_has_unordered_shuffle(lazy) or "partd" in map(_package_of, parts):  # a bag shuffles through partd
        raise _refusal(argument, _SHUFFLE)
    if dask_has_used_generator(parts):
        raise _refusal(argument, _DRAWS)
    return _may_change(parts)


def _refusal(argument: str, cause: str) -> ArgumentError:
    example = "table.persist().to_dask_array(lengths=True)" if cause == _SHUFFLE else "table = table.persist()"
    sentence = f"it comes from {cause}, so its slices would not fit each other, or the other inputs"
    remedy = f"Store the common table, or persist it, before you take its columns: {example}."
    return ArgumentError(argument, f"an array from {cause}", "the same values each time", remedy, sentence=sentence)


def _may_change(parts: Sequence[Any]) -> bool:
    """Whether these functions and constants of tasks hold a function of the user, a generator or pandas' sample."""
    methods = dask_called_methods(parts)
    if "sample" in methods or (methods and not _KNOWN_LIBRARIES.issuperset(map(library_of, parts))):
        return True  # Dask calls a method by its name, perhaps of an object of the user
    waiting = list(parts)
    seen: dict[int, Any] = {}  # it keeps them alive, so that no id is used again
    while waiting:
        part = waiting.pop()
        if type(part).__name__ in ("Generator", "Random", "RandomState"):
            return True
        if id(part) in seen or not (callable(part) or type(part) in (dict, list, tuple)):
            continue
        seen[id(part)] = part
        if _package_of(part) not in _KNOWN_LIBRARIES or getattr(part, "__name__", "") == "sample":
            return True
        if isinstance(part, type):
            continue
        if _module_of(part).startswith(_RANDOM_MODULES):
            return True
        # A library's wrapper may hold a function of the user, as np.vectorize does.
        holders = (part.__closure__ or ()) if isinstance(part, FunctionType) else (part,)
        waiting += gc.get_referents(*holders)
    return False


def _module_of(part: Any) -> str:
    """Return the module that defines a function or class, or else the type of ``part``."""
    return str((callable(part) and getattr(part, "__module__", None)) or type(part).__module__)


def _package_of(part: Any) -> str:
    return _module_of(part).partition(".")[0]


def _sample(lazy: Any) -> Any:
    """Return a Dask matrix of evenly spaced elements from the first and the last filled chunk along each axis."""
    lazy = lazy[:, None] if lazy.ndim == 1 else lazy
    filled = map(np.flatnonzero, lazy.chunks)  # a filter of a table leaves empty chunks
    corners = lazy.blocks[tuple(slice(axis[0], axis[-1] + 1, max(1, axis[-1] - axis[0])) for axis in filled)]
    longest = corners.shape.index(max(corners.shape))
    step = math.ceil(corners.size / SAMPLE_ELEMENTS) | 1  # an odd step also meets every second row
    thinned = corners[(slice(None),) * longest + (slice(None, None, step),)]
    return thinned.rechunk(-1).reshape(-1, thinned.shape[-1])


def _compare_two_computes(sampled: Sequence[tuple[str, Any]]) -> None:
    """Raise ArgumentError for the first argument whose sample differs by more than rounding."""
    import dask.array

    joined = dask.array.concatenate([sample.astype(np.float64).ravel() for _, sample in sampled])
    with within_spare_memory(joined):
        first = _numbers(joined)
        second = _numbers(joined[::-1])[::-1]  # a cluster may still hold the result of the very same graph
    start = 0
    for argument, sample in sampled:
        own = slice(start, start + sample.size)
        start = own.stop
        values = first[own].reshape(sample.shape)
        tolerance = _rounding(values, sample.dtype)
        if not np.isclose(values, second[own].reshape(sample.shape), rtol=0, atol=tolerance, equal_nan=True).all():
            raise _refusal(argument, _DRAWS)


def _numbers(lazy: Any) -> np.ndarray:
    return np.ma.filled(without_unit(computed(lazy)), np.nan)


def _rounding(values: np.ndarray, dtype: np.dtype) -> np.ndarray | float:
    """Return the difference that rounding explains in each column, as when a sum takes its terms in another order."""
    if dtype.name not in SUPPORTED:  # integers and flags
        return 0.0
    finite = np.ma.masked_invalid(values)
    # Cancellation, or a step in float32, costs more digits. The spread does not grow with the offset of a column.
    was_float32 = not (finite.filled(0).view(np.uint64) & _BITS_BEYOND_FLOAT32).any()
    share_of_spread = 1e-4 if was_float32 else 1e-6
    tolerance = 16 * float(ml_dtypes.finfo(dtype).eps) * abs(finite).max() + share_of_spread * finite.ptp(axis=0)
    return np.ma.filled(tolerance, 0.0)
