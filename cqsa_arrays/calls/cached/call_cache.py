"""The cache of whole calls: checks and plans take as long as the arithmetic of a small call, and loops repeat them.

A small call of attention, its gradients or ``top_k`` on the CPU is launched by its ``Family``. Any other call with the
key of an earlier one (see ``call_key``) runs that one's steps. If it shares only the key of the loop, as the next token
of a decoder does, it skips the checks of its arrays and gets its own kernel. No entry refers to arrays.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, cast

from ...engine.whole_step import HostStep
from ...planner.reduction import Reduction
from ...planner.whole_plan import HasWholeKernel
from ...scoring.attention import Attention
from ...scoring.expressions.long_tables import has_long_tables
from ...scoring.expressions.tree import nodes_of, tables_of
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition
from ...scoring.masking.intervals import Full, Pieces
from ...scoring.scores.score import Score
from ...storage import Output, TokenSource
from ...storage.sources.device import with_usual_strides
from ...storage.sources.inputs import PAIRS, Inputs
from ...system.caches import clear_plan_caches
from ...system.devices import Gpu
from ..empty_rows import with_empty_rows
from ..masks import is_column, refuse_missing_batch, resolve_mask
from ..rasters import as_searched
from ..request import Pass, Request, Scoring
from ..scores import checked_bias, has_large_bias
from ..skipping import possible_first_pass
from ..whole_call import BOUNDS, InputKey, WholeCall, WholeStep, attention_kernel, hidden_queries
from .call_key import CallDescription, StepKey, describe_call
from .entry_bounds import EntryBounds, TakesBounds, are_diagonals, bounded_mask
from .family import MAX_FLOPS, MAX_PAIRS, family_of
from .inputs import CachedInput, cached_inputs, needs_other_plan
from .member import Member

# The entries of one loop, and of all. A full cache is emptied.
MAX_STEPS = 64
MAX_CALLS = 1024
# Calls that differ only in their score or count get this many families at once. A further value must come twice.
MAX_SWEPT_FAMILIES = 4
# The caches of plans share the tables of a mask or bias. If these are larger, those caches are cleared when it ends.
MAX_SHARED_TABLE_BYTES = 256 << 10


class _CachedCall(NamedTuple):
    call: WholeCall
    inputs: dict[InputKey, CachedInput]
    attention: Attention
    # Set if the mask of each call is the input ``BOUNDS``. The ``attention`` then has none.
    entry_bounds: EntryBounds | None = None

    def with_single_step(self, step: WholeStep, attention: Attention) -> _CachedCall | None:
        """Return the call with this one step instead of its own; None if that does not fit the host's budget."""
        call = self.call.with_steps([step])
        return None if call is None else self._replace(call=call, attention=attention)


@dataclass(frozen=True, slots=True)
class _AttentionLoop:
    """What calls of attention share while their keys grow and their masks and biases change.

    ``checked`` has no steps. ``fixed_mask`` is the mask of calls that have no mask object.
    """

    checked: _CachedCall
    score: Score
    fixed_mask: Mask | None
    outputs: list[Output]
    gpus: tuple[Gpu, ...]

    def step_for(self, request: Request, description: CallDescription) -> _CachedCall | None:
        """Return the call of ``request``; None if it needs all checks. Raises ArgumentError for its mask or bias."""
        request = detached(request, description)
        described = self.checked.inputs
        inputs = Inputs(**{key.name: described[key].source(description.arrays) for key in described})
        mask = self.fixed_mask
        if mask is None:
            refuse_missing_batch(request, inputs)
            mask = resolve_mask(request.causal, request.mask, inputs)
        attention = Attention(mask, self.score, checked_bias(request.distance_bias, heads=inputs.q.shape[1]))
        request, attention = with_empty_rows(request, attention)
        checked = Pass(request, inputs, inputs.q, attention, self.outputs, began=0.0, gpus=self.gpus)
        if may_depend_on_elements(checked) or (attention.bias and has_large_bias(request.reduction, attention, None)):
            return None
        kernel = attention_kernel(checked)
        if kernel is None or kernel.size_bytes > self.checked.call.room_to_grow_bytes:
            return None
        keys = {key.name: key for key in described}
        cached = self.checked
        entry_bounds = EntryBounds.of_pass(checked)
        if entry_bounds is not None:
            keys[BOUNDS.name] = BOUNDS
            cached = cached._replace(entry_bounds=entry_bounds)
            kernel = cast("TakesBounds", kernel).without_mask(gets_diagonals=entry_bounds.are_diagonals)
            attention = Attention(Full(), self.score, attention.bias)
        step = WholeStep.of(kernel, keys, self.outputs, hidden_queries(checked))
        return cached.with_single_step(step, attention)


@dataclass(frozen=True, slots=True)
class _SharedStep:
    """A step that suits all calls of its loop, whatever the offset of its ``reduction``; see ``without_offset``."""

    checked: _CachedCall
    reduction: Reduction

    def step_for(self, request: Request, description: CallDescription) -> _CachedCall | None:
        if request.reduction == self.reduction:
            return self.checked
        [step] = self.checked.call.steps
        kernel = cast("HostStep", step.kernel).with_reduction(request.reduction)
        return self.checked.with_single_step(WholeStep.of(kernel, step.inputs, step.outputs), self.checked.attention)


class _Entry(NamedTuple):
    """A cached value. It is removed when an object of its key ends, which the weak ``references`` notice."""

    value: Any
    references: list[weakref.ref[Any]]


# The entries of each loop: calls by their ``StepKey``, results of ``cached_check``, the copies of ``detached``,
# and under _LOOP what calls share. The key of a family has at most the entry _FAMILY, which may hold None.
_CALLS: dict[Hashable, dict[Hashable, _Entry]] = {}
_LOOP = "loop"
_FAMILY = "family"
_COPY = "copy"
_BANDS = "bands"
# The ids of the masks and biases at whose end the caches of plans are cleared.
_WATCHED_IDS: set[int] = set()


def run_family(member: Member) -> dict[str, Any] | None:
    """Return the results of a small call on the CPU; None if it has no family, or if that leaves it to the checks."""
    entries = _CALLS.get(member.key)
    family = entries and entries[_FAMILY].value
    return family.run(member) if family else None


def may_begin_family(member: Member | None) -> bool:
    """Whether the key of ``member`` has no entry yet. It then needs the checks, of which a family is made."""
    return member is not None and not _CALLS.get(member.key)


def _may_recur(member: Member) -> bool:
    """Note ``member`` with an empty entry. Return False if its score or count is new, and like calls have had many.

    A search for a bandwidth has a new score in each call. Its families would take time to make, and never serve.
    """
    sweep = member.key_of_sweep
    if sweep == member.key or member.key in _CALLS:
        return True
    _make_room()
    _CALLS.setdefault(member.key, {})
    for number in range(MAX_SWEPT_FAMILIES):
        if (sweep, number) not in _CALLS:
            _CALLS[sweep, number] = {}
            return True
    return False


def run_cached(request: Request, description: CallDescription) -> dict[str, Any] | None:
    """Return the results of a call like an earlier one; None if none is cached, or if ``WholeCall.run`` gives up."""
    entries = _CALLS.get(description.loop, {})
    step_key = description.step
    entry = entries.get(step_key)
    cached = _next_step(entries, description, step_key) if entry is None else entry.value
    if cached is None:
        return None
    arrays = description.arrays
    if needs_other_plan(request, cached.attention.score, cached.inputs.values(), arrays):
        return None
    attention = cached.attention
    bounds = None
    if cached.entry_bounds is not None:
        bands = bounded_mask(request)
        assert bands is not None
        attention = Attention(bands, attention.score, attention.bias)
        bounds = cached.entry_bounds.of(bands)
        if bounds is None:
            return None
    if request.scoring_note is not None:
        request.scoring_note.append(Scoring(attention, "bias" in arrays, arrays["k"].size))
    in_place: dict[InputKey, Any] = {}
    sources: dict[InputKey, TokenSource] = {}
    for key, described in cached.inputs.items():
        if key.copy_shape is not None:
            sources[key] = described.source(arrays)
            if key.name == "bias" and has_large_bias(request.reduction, attention, sources[key]):
                return None
        elif cached.call.gpu is None:
            in_place[key] = described.layout.logical(arrays[key.name])
        else:
            in_place[key] = with_usual_strides(described.layout.logical(arrays[key.name]))
    return cached.call.run(request, in_place, sources, bounds=bounds)


def _next_step(entries: dict[Hashable, _Entry], description: CallDescription, step_key: StepKey) -> _CachedCall | None:
    """Return a call from what the calls of its loop share, and keep it; None if that is not known."""
    loop = entries.get(_LOOP)
    if loop is None:
        return None
    request = description.request
    bands = None if loop.value.checked.call.gpu is None else bounded_mask(request)
    key_of_any_bands = None
    if bands is not None:
        key_of_any_bands = _BANDS, bands.by_batch, are_diagonals(bands), step_key._replace(mask=None)
    shared = entries.get(key_of_any_bands)
    if shared is not None:
        return shared.value
    cached = loop.value.step_for(request, description)
    if cached is None:
        return None
    if cached.entry_bounds is None:
        _store(description, step_key, cached, description.identified)
    else:
        biases = [] if request.distance_bias is None else [request.distance_bias]
        _store(description, key_of_any_bands, cached, biases)
    return cached


def detached(request: Request, description: CallDescription) -> Request:
    """Return ``request`` with shallow copies of the mask and the bias that its key identifies.

    What is derived from it then does not refer to the caller's objects. These can end, and their entries with them.
    """
    for held in description.identified:
        if held is request.mask:
            request = replace(request, mask=_shared_copy(held, description))
        else:
            request = replace(request, distance_bias=_shared_copy(held, description))
    return request


def _shared_copy(held: object, description: CallDescription) -> Any:
    """Return one copy of ``held`` for all steps of a loop, so that its lazy attributes are computed once."""
    cache_key = _COPY, id(held)
    entry = _CALLS.get(description.loop, {}).get(cache_key)
    if entry is not None:
        return entry.value
    duplicate = copy.copy(held)
    if isinstance(held, Mask):  # a class with slots copies only its fields, and not its causal offsets
        vars(duplicate).update(vars(held))
    _store(description, cache_key, duplicate, [held])
    return duplicate


def cached_check[T](check: Callable[..., T], request: Request, *flags: bool) -> T:
    """Return ``check(request, *flags)``, for an operation that must open its inputs before it can describe its call.

    ``check`` may not read elements, and its result may not refer to arrays.
    """
    description = describe_call(request)
    if description is None:
        return check(request, *flags)
    cache_key = check, flags, description.step
    entry = _CALLS.get(description.loop, {}).get(cache_key)
    if entry is not None:
        return entry.value
    result = check(detached(request, description), *flags)
    _store(description, cache_key, result, description.identified)
    return result


def may_depend_on_elements(first: Pass) -> bool:
    """Whether other elements of the same shapes might let the call skip pairs, and so have another plan."""
    return bool(first.request.options.skip) and possible_first_pass(as_searched(first)) is not None


def remember(
    description: CallDescription, passes: Sequence[Pass], call: WholeCall, sources: Mapping[InputKey, TokenSource],
    member: Member | None,
) -> None:  # fmt: skip
    """Keep a ``call`` whose ``sources`` can be made again from the arrays of a description."""
    if member is not None and not _may_recur(member):
        return
    first = passes[0]
    inputs = cached_inputs(sources, description.arrays)
    if inputs is None or (call.has_tree and first.inputs.masks):  # that step refers to the arrays of its mask
        return
    if not call.has_tree and may_depend_on_elements(first):
        return
    cached = _CachedCall(call, inputs, first.attention)
    request = first.request
    arrays = description.arrays
    if request.state.keeps_float32_results or needs_other_plan(request, first.attention.score, inputs.values(), arrays):
        return  # the next arrays may be moderate
    if _table_bytes(first) > MAX_SHARED_TABLE_BYTES:
        _watch(description.identified)
    if member is not None and may_begin_family(member):
        family = family_of(member, description, passes, call, inputs)
        _make_room()
        _CALLS[member.key] = {_FAMILY: _Entry(family, [])}
        if family is not None and family.attention_of(member) is not None:
            return
    _store(description, description.step, cached, description.identified)
    loop = _loop_of(description, passes, cached)
    if loop is not None:
        _store(description, _LOOP, loop, ())


def release_long_tables(first: Pass) -> None:
    """Call this when a call ends, so that the caches of plans do not keep its long tables alive.

    The tables of a mask may serve further calls, also in other masks. So its plans stay until one of these ends.
    """
    mask = first.request.mask  # as it was given: the plans have only aliases of its tables, or intervals in their place
    has_long_record = first.request.resumes and _table_bytes(first) > MAX_SHARED_TABLE_BYTES
    if has_long_record or has_long_tables(first.attention.score.formula):
        clear_plan_caches()
    elif isinstance(mask, Condition) and has_long_tables(mask.node):
        _watch(tables_of(mask.node))


def _watch(callers_objects: Sequence[object]) -> None:
    """Clear the caches of plans when a mask, a bias or a table of a call ends."""
    for held in callers_objects:
        if id(held) not in _WATCHED_IDS:
            _WATCHED_IDS.add(id(held))
            weakref.finalize(held, _release_tables, id(held))


def _release_tables(held_id: int) -> None:
    _WATCHED_IDS.discard(held_id)
    clear_plan_caches()


def _table_bytes(checked: Pass) -> int:
    """Estimate the size of the tables of a pass's mask and bias."""
    mask = checked.attention.mask
    bias = checked.attention.bias
    layer_bytes = sum(layer.table.nbytes for layer in mask.layers if isinstance(layer, Pieces))
    size_bytes = layer_bytes * mask.count(*checked.rows.shape[:2])
    if isinstance(mask, Condition):
        size_bytes += sum(table.numbers.nbytes for *_, table in nodes_of(mask.node, "table"))
    return size_bytes if bias is None else size_bytes + bias.numbers.nbytes


def _make_room() -> None:
    if sum(map(len, list(_CALLS.values()))) + len(_CALLS) >= MAX_CALLS:
        _CALLS.clear()


def _store(description: CallDescription, cache_key: Hashable, value: object, identified: Sequence[object]) -> None:
    """Keep ``value`` among the entries of its loop, for as long as the ``identified`` objects live."""
    _make_room()
    entries = _CALLS.setdefault(description.loop, {})
    if len(entries) >= MAX_STEPS:
        for old_key in list(entries):
            if old_key is not _LOOP:
                entries.pop(old_key, None)
    references = [weakref.ref(held, lambda _: entries.pop(cache_key, None)) for held in identified]
    entries[cache_key] = _Entry(value, references)


def _loop_of(
    description: CallDescription, passes: Sequence[Pass], cached: _CachedCall
) -> _AttentionLoop | _SharedStep | None:
    """Return what all calls of this loop share; None if each of them needs all checks and its own plan."""
    if len(passes) > 1:
        return None
    [checked] = passes
    if any(is_column(array) for name, array in description.arrays.items() if name in PAIRS):
        return None  # it may be refused once there are as many keys as queries
    reduction = checked.request.reduction
    is_general_step = isinstance(cached.call.steps[0].kernel, HostStep)  # planned for these very shapes and this mask
    has_mask_object = description.has_mask_object
    has_fixed_attention = not has_mask_object and description.request.distance_bias is None
    shared_step = _SharedStep(cached, description.request.reduction)
    if not isinstance(reduction, HasWholeKernel):
        return shared_step if is_general_step and has_fixed_attention else None
    if is_general_step or cached.call.room_to_grow_bytes < 0:
        return None
    if not checked.gpus:
        pairs, pair_flops = reduction.max_work(checked.inputs, checked.attention)
        if pairs > MAX_PAIRS or pairs * pair_flops > MAX_FLOPS:
            return None
        if has_fixed_attention and checked.request.score is None:  # this kernel takes any number of keys
            return shared_step
    # The loop outlives the mask and the bias of this call, so it may not hold their tables.
    without_steps = cached._replace(
        call=replace(cached.call, steps=[]), attention=Attention(Full(), checked.attention.score)
    )
    fixed_mask = None if has_mask_object else checked.attention.mask
    return _AttentionLoop(without_steps, checked.attention.score, fixed_mask, checked.outputs, checked.gpus)
