"""How a cached call makes the inputs of its kernels from the arrays of a later call."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, cast

import numpy as np

from ...planner.protocols import Scored
from ...planner.reduction import Reduction
from ...scoring.scores.score import Score
from ...storage import DeviceSource, HostSource, Layout, TokenSource, converted, unconverted
from ...storage.sources.centred import is_wide_integer
from ...storage.sources.converted import RepeatedHeads
from ...storage.sources.inputs import Inputs
from ...storage.sources.source import MemorySource
from ...system.addresses import address_of
from ..inputs.large_integers import has_large_integers
from ..point_range import distances_leave_float32, reads_squared_distances
from ..request import Request
from ..whole_call import InputKey


class CachedInput(NamedTuple):
    """How the argument ``name`` becomes a source: with elements of ``dtype``, and each head ``head_repeats`` times."""

    name: str
    layout: Layout
    dtype: np.dtype
    head_repeats: int

    def source(self, arrays: Mapping[str, Any]) -> TokenSource:
        array = arrays[self.name]
        source_class = HostSource if type(array) is np.ndarray else DeviceSource
        source = converted(source_class(array, self.layout, self.name), self.dtype, self.name)
        if self.head_repeats == 1:
            return source
        return RepeatedHeads(source, self.head_repeats)


def cached_inputs(
    sources: Mapping[InputKey, TokenSource], arrays: Mapping[str, Any]
) -> dict[InputKey, CachedInput] | None:
    """Return how to make each source from ``arrays``; None if one was made in another way."""
    inputs = {}
    for key, source in sources.items():
        if key.name not in arrays:
            return None
        stored = unconverted(source)
        if not isinstance(stored, MemorySource) or len(stored.layout.name) != arrays[key.name].ndim:
            return None
        described = CachedInput(key.name, stored.layout, source.dtype, source.shape[1] // stored.shape[1])
        made = cast("MemorySource", unconverted(described.source(arrays)))
        if _view_of(made.array) != _view_of(stored.array):
            return None
        inputs[key] = described
    return inputs


def _view_of(array: Any) -> tuple[object, ...]:
    return address_of(array), array.shape, array.strides


def reads_magnitudes(reduction: Reduction) -> bool:
    """Whether the elements of q and k can make ``reduction`` compute in float64."""
    return type(Scored.of(reduction)).needs_float64 is not Scored.needs_float64


def has_wide_integers(request: Request, arrays: Mapping[str, Any]) -> bool:
    """Whether a score of distances may get integers that float64 cannot hold."""
    return request.score is not None and any(is_wide_integer(array.dtype) for array in arrays.values())


def needs_other_plan(request: Request, score: Score, inputs: Iterable[CachedInput], arrays: Mapping[str, Any]) -> bool:
    """Whether the elements of q and k need float64, or are integers that even float64 would round."""
    may_round = has_wide_integers(request, arrays)
    has_formula = reads_squared_distances(request.reduction, score)
    if not (may_round or has_formula or reads_magnitudes(request.reduction)):
        return False
    points = {each.name: each.source(arrays) for each in inputs if each.name in ("q", "k")}
    if may_round and has_large_integers(score, points):
        return True
    if has_formula:
        return distances_leave_float32(Inputs(**points), score, is_masked=request.has_mask_or_bias)
    return Scored.of(request.reduction).needs_float64(Inputs(**points), score, is_masked=request.has_mask_or_bias)
