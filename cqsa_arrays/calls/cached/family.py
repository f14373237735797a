"""A family: the small calls on the CPU that differ only in their elements, masks, and lengths of one magnitude.

The checks of one member hold for all, and so does the plan of the largest. A later member is only packed and launched.
Whatever is in doubt goes to the ordinary checks, so nothing here raises an error of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import Context
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np

from ...engine.hidden_queries import HiddenQueries
from ...planner.reduction import Reduction
from ...planner.whole_plan import FamilyKernel, HasFamilies
from ...scoring.attention import Attention
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition
from ...scoring.masking.hidden_queries import query_lengths
from ...scoring.masking.intervals import Full
from ...scoring.scores.score import Distance
from ...storage import Layout, Output, copy_elements, like
from ...storage.base.halves import load_conversions
from ...storage.base.layout import LOGICAL_AXES
from ...storage.sources.inputs import PAIRS, Inputs
from ...system.devices import MIN_GPU_FLOPS
from ...system.errors import KernelError
from ..first_pass import is_large
from ..masks import is_column
from ..outputs.out_arrays import given_arrays
from ..point_range import are_moderate, reads_squared_distances
from ..request import Pass, Pending, Request, Scoring
from ..scores import has_large_bias
from ..whole_call import InputKey, WholeCall, copied_to, plan_whole
from .call_key import CallDescription
from .inputs import CachedInput, has_wide_integers, needs_other_plan, reads_magnitudes
from .member import Member

# With twice as many keys, a call of this size on the CPU still has the same device and plan.
MAX_PAIRS = 1 << 22
MAX_FLOPS = MIN_GPU_FLOPS // 2
_KEY_INPUTS = "k", "v"
_HALF = np.dtype(np.float16)

# Returns an array with the axes (batch, heads, tokens, dim).
type View = Callable[[np.ndarray], np.ndarray]


def _view_for(layout: Layout) -> View | None:
    """Return ``layout.logical``, or a faster function; None if the array has these axes already."""
    if layout.name == LOGICAL_AXES:
        return None
    if layout.name != "".join(axis for axis in LOGICAL_AXES if axis in layout.name):
        return layout.logical
    return itemgetter(tuple(slice(None) if axis in layout.name else None for axis in LOGICAL_AXES))


class _Result(NamedTuple):
    """An output, with the queries or keys between the axes ``before`` and ``after``. It may be rounded from a copy."""

    name: str
    is_along_keys: bool
    before: tuple[int, ...]
    after: tuple[int, ...]
    dtype: np.dtype
    view: View | None
    is_rounded: bool

    @classmethod
    def of(cls, output: Output, reduction: Reduction, compute_dtype: np.dtype) -> _Result:
        shape = output.physical_shape
        axis = output.layout.name.index("n")
        is_rounded = output.dtype not in (compute_dtype, np.int64)
        is_along_keys = _is_along_keys(output, reduction)
        view = _view_for(output.layout)
        return cls(output.name, is_along_keys, shape[:axis], shape[axis + 1 :], output.dtype, view, is_rounded)


def _is_along_keys(output: Output, reduction: Reduction) -> bool:
    return reduction.labelled_like(output.name)[0] in _KEY_INPUTS


@dataclass(frozen=True, slots=True)
class Family:
    """All that the members of a family share. It refers to no array, mask object or bias of a caller."""

    kernel: FamilyKernel
    # These two have neither the mask object nor the bias by distance of a member, and the request has no arrays.
    request: Request
    attention: Attention
    has_mask_object: bool
    has_distance_bias: bool
    batch: int
    heads: int
    inputs: tuple[CachedInput, ...]
    # Kernels read the ``copied`` inputs as copies, and all others in place. Some need ``views`` with four axes.
    views: tuple[tuple[str, View], ...]
    copied: tuple[CachedInput, ...]
    reads_points: bool
    reads_distances: bool  # in float32, for a formula
    results: tuple[_Result, ...]
    compute_dtype: np.dtype
    hidden: HiddenQueries | None
    # For each result that is no NumPy array, the argument whose library it gets.
    library_of_result: dict[str, str]

    def attention_of(self, member: Member) -> Attention | None:
        """Return the attention of a member; None if its mask or its bias by distance needs the ordinary checks."""
        mask = self.attention.mask
        score = self.attention.score
        if self.has_mask_object:
            mask = member.given["mask"]
            lengths = self.batch, self.heads, member.rows, member.keys
            if not (_fits(mask, lengths) and self.kernel.takes_mask(mask, lengths)):
                return None
            if type(score) is Distance and query_lengths(mask):
                return None
        if not self.has_distance_bias:
            return Attention(mask, score)
        bias = member.given["bias"]
        attention = Attention(mask, score, bias)
        is_plain = bias.heads in (1, self.heads) and not has_large_bias(self.request.reduction, attention, None)
        return attention if is_plain else None

    def run(self, member: Member) -> dict[str, Any] | None:
        """Return the results of a member by name; None if it needs the ordinary checks."""
        attention = self.attention_of(member) if self.has_mask_object or self.has_distance_bias else self.attention
        if attention is None:
            return None
        arrays = member.arrays
        inputs = arrays.copy()
        for name, view in self.views:
            inputs[name] = view(arrays[name])
        try:
            if self.copied and not self._add_copies(inputs, attention):
                return None
            is_in_doubt = self.reads_points and not self.kernel.has_moderate_points(inputs)
            if is_in_doubt and np.isnan(inputs["q"]).any():  # the kernel would give up, but only after its work
                return None
            if self.reads_distances:
                is_in_doubt = not are_moderate(inputs["q"], inputs["k"], inputs["q"].shape[3])
            if is_in_doubt and needs_other_plan(self.request, attention.score, self.inputs, arrays):
                return None
            results = self._launch(member, attention, inputs)
        except (KernelError, MemoryError):  # the executor can work around both
            return None
        if self.request.scoring_note is not None:
            member.scoring = Scoring(attention, "bias" in arrays, arrays["k"].size)
        return results

    def _add_copies(self, inputs: dict[str, np.ndarray], attention: Attention) -> bool:
        """Replace the ``copied`` inputs. Return False if the bias needs float64."""
        load_conversions()  # the compiled loops that widen 16-bit floats
        for described in self.copied:
            name = described.name
            array = inputs[name]
            if array.dtype == _HALF == described.dtype:  # the commonest copy needs no source
                stored = described.layout.logical(array)
                inputs[name] = np.empty(stored.shape, self.compute_dtype)
                copy_elements(inputs[name], stored)
                continue
            source = described.source(inputs)
            if name == "bias" and has_large_bias(self.request.reduction, attention, source):
                return False
            inputs[name] = copied_to(np.empty(array.size, self.compute_dtype), source)
        return True

    def _launch(self, member: Member, attention: Attention, inputs: dict[str, np.ndarray]) -> dict[str, Any] | None:
        out = member.given.get("out")
        targets = None if out is None else iter(given_arrays(out))
        results = {}
        outputs = {}
        rounded = []
        for name, is_along_keys, before, after, dtype, view, is_rounded in self.results:
            shape = (*before, member.keys if is_along_keys else member.rows, *after)
            if targets is None:
                array = np.empty(shape, dtype)
            elif (array := next(targets)).shape != shape:
                return None
            results[name] = array
            outputs[name] = output = array if view is None else view(array)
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
            results[name] = like(results[name], member.given[argument])
        return results


def _fits(mask: Mask, lengths: tuple[int, ...]) -> bool:
    """Whether ``mask`` was made for (batch, heads, queries, keys)."""
    batches, heads, queries, keys = mask.sizes
    batch, head_count, rows, key_count = lengths
    return (
        batches.start <= batch < batches.stop
        and heads.start <= head_count < heads.stop
        and queries.start <= rows < queries.stop
        and keys.start <= key_count < keys.stop
    )


def family_of(
    member: Member, description: CallDescription, passes: Sequence[Pass], call: WholeCall,
    inputs: Mapping[InputKey, CachedInput],
) -> Family | None:  # fmt: skip
    """Return the family of ``passes`` that have run as ``call``; None if its members may need other checks or plans."""
    request = description.request
    checked = passes[-1]
    reduction = checked.request.reduction
    if not isinstance(reduction, HasFamilies) or call.gpu is not None or not _is_typical(member, description):
        return None
    if len(inputs) != len(member.arrays):  # an argument is unused, or the passes read it in two ways
        return None

    if not _is_small(reduction, checked):  # this spares a large call the rest
        return None
    largest_passes = _largest_member(member, passes, inputs, has_mask_object=description.has_mask_object)
    largest = largest_passes[-1]
    if not _is_small(reduction, largest) or any(map(is_large, largest_passes)):
        return None
    planned = plan_whole(largest_passes)
    if planned is None or planned[0].may_run_long:
        return None
    steps = planned[0].steps
    kernel = reduction.family_kernel([step.kernel for step in steps], largest.inputs)
    if kernel is None:
        return None

    batch, heads, _, _ = checked.rows.shape
    views = {key.name: _view_for(each.layout) for key, each in inputs.items() if not key.is_copy}
    libraries = call.library_of_result.items()
    has_formula = reads_squared_distances(reduction, checked.attention.score)
    return Family(
        kernel=kernel,
        request=Request(
            reduction=request.reduction,
            mask=Full() if request.has_mask_or_bias else None,
            scoring_note=None if request.scoring_note is None else [],
        ),
        attention=Attention(largest.attention.mask, largest.attention.score),
        has_mask_object=description.has_mask_object,
        has_distance_bias=request.distance_bias is not None,
        batch=batch,
        heads=heads,
        inputs=tuple(inputs.values()),
        views=tuple((name, view) for name, view in views.items() if view is not None),
        copied=tuple(each for key, each in inputs.items() if key.is_copy),
        reads_points=reads_magnitudes(request.reduction),
        reads_distances=has_formula and call.compute_dtype == np.float32,
        results=tuple(_Result.of(output, reduction, call.compute_dtype) for output in checked.outputs),
        compute_dtype=call.compute_dtype,
        hidden=steps[-1].hidden,
        library_of_result={name: model for name, model in libraries if type(member.given[model]) is not np.ndarray},
    )


def _is_small(reduction: HasFamilies, checked: Pass) -> bool:
    pairs, pair_flops = reduction.max_work(checked.inputs, checked.attention)
    return pairs <= MAX_PAIRS and pairs * pair_flops <= MAX_FLOPS


def _is_typical(member: Member, description: CallDescription) -> bool:
    """Whether the checks have taken the arguments as they are, and would take those of all other members."""
    request = description.request
    arrays = member.arrays
    if request.batch_axes or arrays.keys() != description.arrays.keys() or has_wide_integers(request, arrays):
        return False
    if description.has_mask_object and (request.causal or isinstance(request.mask, Condition)):
        return False
    if any(is_column(array) for name, array in arrays.items() if name in PAIRS):
        return False  # it may be refused once there are as many keys as queries
    return all(out.flags.aligned and out.strides[-1:] == (out.itemsize,) for out in given_arrays(request.out))


def _largest_member(
    member: Member, passes: Sequence[Pass], inputs: Mapping[InputKey, CachedInput], *, has_mask_object: bool
) -> list[Pass]:
    """Return the passes with the most rows and keys of their magnitudes, on zeros, and without any mask object."""
    rows = (1 << member.rows.bit_length()) - 1
    keys = (1 << member.keys.bit_length()) - 1
    arrays = {}
    for key, described in inputs.items():
        given = member.arrays[key.name]
        batch, heads, tokens, last = described.layout.logical_shape(given.shape)
        if key.name in PAIRS:
            shape = batch, heads, rows if tokens > 1 else 1, keys if last > 1 else 1
        else:
            shape = batch, heads, keys if key.name in _KEY_INPUTS else rows, last
        is_broadcast = key.is_copy or described.layout.logical(given).strides[3] == 0
        vector = np.zeros(1 if is_broadcast else shape[3], given.dtype)
        arrays[key.name] = described.layout.physical(np.broadcast_to(vector, shape))
    sources = {each.name: each.source(arrays) for each in inputs.values()}

    largest = []
    for checked in passes:
        attention = checked.attention
        if has_mask_object:
            attention = Attention(Full(), attention.score, attention.bias)
        outputs = []
        for output in checked.outputs:
            tokens = keys if _is_along_keys(output, checked.request.reduction) else rows
            outputs.append(replace(output, shape=(*output.shape[:2], tokens, output.shape[3])))
        of_pass = Inputs(**{name: sources[name] for name in checked.inputs.named})
        largest.append(replace(checked, inputs=of_pass, rows=of_pass.q, attention=attention, outputs=outputs))
        sources |= {output.name: Pending(output, False, None) for output in outputs}
    return largest
