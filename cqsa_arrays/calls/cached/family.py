"""A family: the small calls on the CPU that differ only in their elements, masks, and lengths of one magnitude.

The checks of one member hold for all, and so does the plan of the largest. A later member is only packed and launched.
Whatever is in doubt goes to the ordinary checks, so nothing here raises an error of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import Context
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Any, NamedTuple, cast

import numpy as np

from ...engine.hidden_queries import HiddenQueries
from ...planner.whole_plan import FamilyKernel, HasFamilies
from ...scoring.attention import Attention
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition
from ...scoring.masking.hidden_queries import query_lengths
from ...scoring.masking.intervals import Full
from ...scoring.scores.score import Distance
from ...storage import Layout, Output, copy_elements, like
from ...storage.arguments.result_arrays import empty_for
from ...storage.base.halves import load_conversions
from ...storage.base.layout import LOGICAL_AXES
from ...storage.sources.inputs import PAIRS, Inputs
from ...system.devices import MIN_GPU_FLOPS
from ...system.errors import KernelError
from ..first_pass import is_large
from ..masks import is_column
from ..out_arrays import given_arrays
from ..request import Pass, Request, Scoring
from ..scores import has_large_bias
from ..whole_call import InputKey, WholeCall, copied_to, plan_whole
from .call_key import CallDescription
from .inputs import CachedInput, has_wide_integers, needs_other_plan

# With twice as many keys, a call of this size on the CPU still has the same device and plan.
MAX_PAIRS = 1 << 22
MAX_FLOPS = MIN_GPU_FLOPS // 2

# Returns an array with the axes (batch, heads, tokens, dim).
type View = Callable[[np.ndarray], np.ndarray]


def _view_for(layout: Layout) -> View:
    """Return ``layout.logical``, or a faster function if the axes are in order."""
    is_in_order = layout.name == "".join(axis for axis in LOGICAL_AXES if axis in layout.name)
    if layout.name == LOGICAL_AXES or not is_in_order:
        return layout.logical
    return itemgetter(tuple(slice(None) if axis in layout.name else None for axis in LOGICAL_AXES))


class _Result(NamedTuple):
    """An output, whose shape has the rows between ``before`` and ``after``. It ``is_rounded`` from another array."""

    name: str
    before: tuple[int, ...]
    after: tuple[int, ...]
    dtype: np.dtype
    view: View
    is_rounded: bool

    @classmethod
    def of(cls, output: Output, compute_dtype: np.dtype) -> _Result:
        shape = output.physical_shape
        axis = output.layout.name.index("n")
        is_rounded = output.dtype not in (compute_dtype, np.int64)
        return cls(output.name, shape[:axis], shape[axis + 1 :], output.dtype, _view_for(output.layout), is_rounded)


@dataclass(frozen=True, slots=True)
class Family:
    """All that the members of a family share. It refers to no array, mask object or bias of a caller."""

    kernel: FamilyKernel
    # That of a member without a mask object and without a bias by distance.
    attention: Attention
    batch: int
    heads: int
    inputs: tuple[CachedInput, ...]
    # By the name of the input: kernels read these in place, and the others as copies.
    views: dict[str, View]
    copied: tuple[CachedInput, ...]
    has_wide_integers: bool
    results: tuple[_Result, ...]
    compute_dtype: np.dtype
    hidden: HiddenQueries | None
    library_of_result: dict[str, str]

    def attention_of(self, request: Request, description: CallDescription) -> Attention | None:
        """Return the attention of a member; None if its mask or its bias by distance needs the ordinary checks."""
        mask = self.attention.mask
        score = self.attention.score
        if description.has_mask_object:
            mask = request.mask
            lengths = self.batch, self.heads, description.rows, description.keys
            if request.causal or isinstance(mask, Condition) or not _fits(mask, lengths):
                return None
            if not self.kernel.takes_mask(mask, lengths) or (type(score) is Distance and query_lengths(mask)):
                return None
        bias = request.distance_bias
        attention = Attention(mask, score, bias)
        if bias is None:
            return attention
        is_plain = bias.heads in (1, self.heads) and not has_large_bias(request.reduction, attention, None)
        return attention if is_plain else None

    def run(self, request: Request, description: CallDescription) -> dict[str, Any] | None:
        """Return the results of a member by name; None if it needs the ordinary checks."""
        attention: Attention | None = self.attention
        if description.has_mask_object or request.distance_bias is not None:
            attention = self.attention_of(request, description)
        if attention is None:
            return None
        arrays = description.arrays
        inputs = {}
        for name, view in self.views.items():
            inputs[name] = view(arrays[name])
        try:
            if self.copied and not self._add_copies(inputs, request, attention, arrays):
                return None
            is_in_doubt = self.has_wide_integers or not self.kernel.has_moderate_points(attention, inputs)
            if is_in_doubt and needs_other_plan(request, attention.score, self.inputs, arrays):
                return None
            results = self._launch(request, attention, inputs, description.rows)
        except (KernelError, MemoryError):  # the executor can work around both
            return None
        if request.scoring_note is not None:
            request.scoring_note.append(Scoring(attention, "bias" in arrays, arrays["k"].size))
        return results

    def _add_copies(
        self, inputs: dict[str, np.ndarray], request: Request, attention: Attention, arrays: Mapping[str, np.ndarray]
    ) -> bool:
        """Add the converted inputs. Return False if the bias needs float64."""
        load_conversions()  # the compiled loops that widen 16-bit floats
        for described in self.copied:
            name = described.name
            array = arrays[name]
            if array.dtype == np.float16 == described.dtype:  # the commonest copy needs no source
                stored = described.layout.logical(array)
                inputs[name] = np.empty(stored.shape, self.compute_dtype)
                copy_elements(inputs[name], stored)
                continue
            source = described.source(arrays)
            if name == "bias" and has_large_bias(request.reduction, attention, source):
                return False
            inputs[name] = copied_to(np.empty(array.size, self.compute_dtype), source)
        return True

    def _launch(
        self, request: Request, attention: Attention, inputs: dict[str, np.ndarray], rows: int
    ) -> dict[str, Any] | None:
        model = request.arguments["q"].given
        targets = None if request.out is None else iter(given_arrays(request.out))
        results = {}
        outputs = {}
        rounded = []
        for name, before, after, dtype, view, is_rounded in self.results:
            shape = (*before, rows, *after)
            array = empty_for(model, shape, dtype) if targets is None else next(targets)
            if array.shape != shape:
                return None
            results[name] = array
            outputs[name] = output = view(array)
            if is_rounded:
                outputs[name] = np.empty(output.shape, self.compute_dtype)
                rounded.append((output, outputs[name]))
        if not self.kernel.run(attention, inputs, outputs):
            return None
        if self.hidden is not None:
            self.hidden.zero_whole(outputs["out"], inputs)
        for output, computed in rounded:
            Context().run(copy_elements, output, computed)  # as in the engine, without the caller's np.errstate
        for name, argument in self.library_of_result.items():
            results[name] = like(results[name], request.arguments[argument].given)
        return results


def _fits(mask: Mask, lengths: tuple[int, ...]) -> bool:
    """Whether ``mask`` was made for (batch, heads, queries, keys)."""
    for allowed, length in zip(mask.sizes, lengths, strict=True):  # noqa: SIM110, a generator takes twice as long
        if not allowed.start <= length < allowed.stop:
            return False
    return True


def family_of(
    description: CallDescription, checked: Pass, call: WholeCall, inputs: Mapping[InputKey, CachedInput]
) -> Family | None:
    """Return the family of a pass that has run as ``call``; None if its members may need different checks or plans."""
    request = checked.request
    arrays = description.arrays
    if call.gpu is not None or isinstance(description.request.mask, Condition):
        return None
    if any(is_column(array) for name, array in arrays.items() if name in PAIRS):
        return None  # it may be refused once there are as many keys as queries
    if not all(out.flags.aligned and out.strides[-1:] == (out.itemsize,) for out in given_arrays(request.out)):
        return None
    if any(each.head_repeats > 1 for each in inputs.values()):
        return None

    largest = _largest_member(description, checked, inputs)
    reduction = cast("HasFamilies", request.reduction)
    pairs, pair_flops = reduction.max_work(largest.inputs, largest.attention)
    if pairs > MAX_PAIRS or pairs * pair_flops > MAX_FLOPS or is_large(largest):
        return None
    planned = plan_whole([largest])
    if planned is None or planned[0].may_run_long:
        return None
    [step] = planned[0].steps
    kernel = reduction.family_kernel(step.kernel, largest.inputs)
    if kernel is None:
        return None

    batch, heads, _, _ = checked.rows.shape
    return Family(
        kernel=kernel,
        attention=Attention(largest.attention.mask, largest.attention.score),
        batch=batch,
        heads=heads,
        inputs=tuple(inputs.values()),
        views={key.name: _view_for(each.layout) for key, each in inputs.items() if not key.is_copy},
        copied=tuple(each for key, each in inputs.items() if key.is_copy),
        has_wide_integers=has_wide_integers(request, arrays),
        results=tuple(_Result.of(output, call.compute_dtype) for output in checked.outputs),
        compute_dtype=call.compute_dtype,
        hidden=step.hidden,
        library_of_result=call.library_of_result,
    )


def _largest_member(description: CallDescription, checked: Pass, inputs: Mapping[InputKey, CachedInput]) -> Pass:
    """Return the pass with the most rows and keys of its magnitudes, and without any mask object. Its arrays are 0."""
    rows = (1 << description.rows.bit_length()) - 1
    keys = (1 << description.keys.bit_length()) - 1
    arrays = {}
    for key, described in inputs.items():
        given = description.arrays[key.name]
        batch, heads, tokens, last = described.layout.logical_shape(given.shape)
        if key.name in PAIRS:
            shape = batch, heads, rows if tokens > 1 else 1, keys if last > 1 else 1
        else:
            shape = batch, heads, rows if key.name == "q" else keys, last
        is_broadcast = key.is_copy or described.layout.logical(given).strides[3] == 0
        vector = np.zeros(1 if is_broadcast else shape[3], given.dtype)
        arrays[key.name] = described.layout.physical(np.broadcast_to(vector, shape))
    sources = Inputs(**{each.name: each.source(arrays) for each in inputs.values()})
    attention = checked.attention
    if description.has_mask_object:
        attention = Attention(Full(), attention.score, attention.bias)
    outputs = [replace(each, shape=(*each.shape[:2], rows, each.shape[3])) for each in checked.outputs]
    return replace(checked, inputs=sources, rows=sources.q, attention=attention, outputs=outputs)
