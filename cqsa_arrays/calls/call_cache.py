"""The cache of small whole calls: checks and plans take as long as their arithmetic, and loops repeat them.

The key holds everything that the checks and the plan read from a request. If that is in doubt, the call is not cached.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ..engine.whole_step import HostStep
from ..planner.protocols import Scored
from ..planner.reduction import Reduction
from ..planner.whole_plan import HasWholeKernel
from ..scoring.masking.intervals import Causal, Window
from ..scoring.scores.score import Distance
from ..storage import DeviceSource, HostSource, Layout, TokenSource, as_array, converted, unconverted
from ..storage.converted import RepeatedHeads
from ..storage.inputs import Inputs
from ..storage.libraries.device import with_usual_strides
from ..storage.libraries.host import base_memmap
from ..storage.opening.adapters import is_plain
from ..system.devices import MIN_GPU_FLOPS
from ..system.limits import processors
from .options import DEFAULTS
from .request import Pass, Request
from .whole_call import InputKey, WholeCall, allows_whole

MAX_CALLS = 256
# With twice as many keys, a call of this size still has the same device and plan.
MAX_PAIRS = 1 << 22
MAX_FLOPS = MIN_GPU_FLOPS // 2
# Arguments of these classes cannot change, and are small.
_VALUE_TYPES = frozenset((type(None), bool, int, float, str, type, Causal, Window, Distance))
# The axis along the keys, if the heads come before the tokens.
_KEY_AXES = {"k": -2, "v": -2, "bias": -1, "mask1": -1}
_TOKEN_MAJOR_LAYOUTS = ("bnhd", "nhd")


class GrowingShape(NamedTuple):
    """A shape whose axis of keys counts only by its magnitude, as in decoding."""

    before: tuple[int, ...]
    key_bits: int
    # None if that axis has all keys. Any other length must be 1, however many keys there are.
    other_length: int | None
    after: tuple[int, ...]


class ArrayKey(NamedTuple):
    """What the checks and the plan read of an input array."""

    name: str
    given_type: type
    shape: tuple[int, ...] | GrowingShape
    dtype: np.dtype
    last_stride: int
    gpu: int | None


class OutKey(NamedTuple):
    """What the checks and the plan read of an array that is given as ``out``."""

    shape: tuple[int, ...]
    dtype: np.dtype
    strides: tuple[int, ...]
    flags: int


class CacheKey(NamedTuple):
    """Everything that the checks and the plan read of a request."""

    reduction: Reduction
    settings: tuple[object, ...]
    setting_types: tuple[type, ...]  # 1, 1.0 and True are equal, but not all are valid
    threads: int
    cpu_lanes: object
    cupy: object  # the module, if it is imported: "auto" may then choose another device
    arrays: tuple[ArrayKey, ...]
    out: OutKey | None


class CallDescription(NamedTuple):
    """The key of a call, and its inputs as NumPy or CuPy arrays."""

    cache_key: CacheKey
    arrays: dict[str, Any]


class _Input(NamedTuple):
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


class _CachedCall(NamedTuple):
    call: WholeCall
    inputs: dict[InputKey, _Input]
    # Tells whether the elements of some arrays need another plan, if the reduction has such a check.
    needs_float64: Callable[[Mapping[str, Any]], bool] | None


_CALLS: dict[CacheKey, _CachedCall] = {}


def describe_call(request: Request) -> CallDescription | None:
    """Describe a checked ``request``; None if it cannot be cached. Raises ArgumentError."""
    options = request.options
    if options is not DEFAULTS and not allows_whole(request):  # the default options need no such test
        return None
    # The key cannot hold the stored attention of a job, or the caller's function in ``map_rows``.
    if request.attention is not None or request.keeps_alive is not None:
        return None
    arguments = {"q": request.q, "k": request.k, "v": request.v, "bias": request.bias, **request.others}
    mask = request.mask
    if mask is not None and is_plain(mask):  # an array is the input "mask1"; any other mask is a setting
        arguments["mask1"] = mask
        mask = None
    settings = (
        request.causal, mask, request.scale, request.softcap, request.score, request.distance_bias, request.layout,
        request.memory, request.device, request.dtype, options.host_memory, options.kernel, options.skip,
    )  # fmt: skip
    setting_types = tuple(map(type, settings))
    if not _VALUE_TYPES.issuperset(setting_types):  # such as a formula, which could change
        return None

    arrays = _plain_arrays(arguments, request.out)
    if arrays is None:
        return None
    # Attention without a mask object finds its call again while the keys grow, as in decoding.
    keys_may_grow = mask is None and isinstance(request.reduction, HasWholeKernel)
    array_keys = _array_keys(request, arguments, arrays, keys_may_grow)
    out_key = None
    if request.out is not None and arrays:  # ``_plain_arrays`` has then checked that ``out`` is a NumPy array
        out_key = OutKey(request.out.shape, request.out.dtype, request.out.strides, request.out.flags.num)
    threads = options.threads or processors()
    cupy = sys.modules.get("cupy")
    cache_key = CacheKey(
        request.reduction, settings, setting_types, threads, options.cpu_lanes, cupy, array_keys, out_key
    )
    return CallDescription(cache_key, arrays)


def _plain_arrays(arguments: Mapping[str, Any], out: Any) -> dict[str, Any] | None:
    """Return the given ``arguments`` as NumPy or CuPy arrays; None if any needs more checks than its key shows."""
    arrays = {}
    for name, argument in arguments.items():
        if argument is None:
            continue
        if type(argument) is np.ndarray:
            array = argument
        elif is_plain(argument):
            array = as_array(argument, "mask" if name == "mask1" else name)
        else:
            return None
        if not _is_ordinary(array, out):
            return None
        arrays[name] = array
    return arrays


def _is_ordinary(array: Any, out: Any) -> bool:
    """Whether it has axes, is aligned, maps no file, and cannot overlap ``out``."""
    if not array.shape:
        return False
    if type(array) is not np.ndarray:
        return out is None
    if not array.flags.aligned:
        return False
    if array.base is not None and base_memmap(array) is not None:
        return False
    if out is None:
        return True
    return type(out) is np.ndarray and not np.may_share_memory(array, out)


def _array_keys(
    request: Request, arguments: Mapping[str, Any], arrays: Mapping[str, Any], keys_may_grow: bool
) -> tuple[ArrayKey, ...]:
    """Return the key of each array. If ``keys_may_grow``, it has only the magnitude of the number of keys."""
    array_keys = []
    key_count = 0
    for name, array in arrays.items():
        gpu = None if type(array) is np.ndarray else array.data.device_id
        shape = array.shape
        # On a GPU the workspace grows with the keys, which a budget may not allow.
        if keys_may_grow and name in _KEY_AXES and (gpu is None or request.memory is None):
            axis = _key_axis(name, len(shape), request.layout)
            if key_count == 0:
                key_count = shape[axis]
            other_length = None if shape[axis] == key_count else shape[axis]
            shape = GrowingShape(shape[:axis], key_count.bit_length(), other_length, shape[axis + 1 :])
        array_keys.append(ArrayKey(name, type(arguments[name]), shape, array.dtype, array.strides[-1], gpu))
    return tuple(array_keys)


def _key_axis(name: str, rank: int, layout: str | None) -> int:
    axis = rank + _KEY_AXES[name]
    if name in ("k", "v") and layout in _TOKEN_MAJOR_LAYOUTS:
        axis -= 1
    return max(0, axis)


def run_cached(request: Request, description: CallDescription) -> dict[str, Any] | None:
    """Return the results of a call like an earlier one; None if none is cached, or if ``WholeCall.run`` gives up."""
    cached = _CALLS.get(description.cache_key)
    if cached is None:
        return None
    arrays = description.arrays
    if cached.needs_float64 is not None and cached.needs_float64(arrays):
        return None
    in_place: dict[InputKey, Any] = {}
    sources: dict[InputKey, TokenSource] = {}
    for key, described in cached.inputs.items():
        if key.is_copy:
            sources[key] = described.source(arrays)
        elif cached.call.gpu is None:
            in_place[key] = described.layout.logical(arrays[key.name])
        else:
            in_place[key] = with_usual_strides(described.layout.logical(arrays[key.name]))
    return cached.call.run(request, in_place, sources)


def remember(
    description: CallDescription, passes: Sequence[Pass], call: WholeCall, sources: Mapping[InputKey, TokenSource]
) -> None:
    """Keep a ``call`` that is small, and whose ``sources`` can be made again from the arrays of a description."""
    if not _stays_valid(passes, call):
        return
    inputs = _described_inputs(sources, description.arrays)
    if inputs is None:
        return
    needs_float64 = _float64_check(passes[0], inputs)
    if needs_float64 is not None and needs_float64(description.arrays):
        return
    if len(_CALLS) >= MAX_CALLS:
        _CALLS.clear()
    _CALLS[description.cache_key] = _CachedCall(call, inputs, needs_float64)


def _stays_valid(passes: Sequence[Pass], call: WholeCall) -> bool:
    """Whether ``call`` is the right plan for all requests with its key."""
    if not call.may_grow:
        return False
    if len(passes) > 1 and passes[-1].request.out is not None:
        return False
    first = passes[0]
    reduction = first.request.reduction
    if first.gpus or not isinstance(reduction, HasWholeKernel):
        return True
    if isinstance(call.steps[0].kernel, HostStep):  # planned for this very number of keys
        return False
    pairs, pair_flops = reduction.max_work(first.inputs, first.attention)
    return pairs <= MAX_PAIRS and pairs * pair_flops <= MAX_FLOPS


def _described_inputs(
    sources: Mapping[InputKey, TokenSource], arrays: Mapping[str, Any]
) -> dict[InputKey, _Input] | None:
    """Return how to make each source from ``arrays``; None if one was made in another way."""
    inputs = {}
    for key, source in sources.items():
        if key.name not in arrays:
            return None
        stored = unconverted(source)
        described = _Input(key.name, stored.layout, source.dtype, source.shape[1] // stored.shape[1])
        if key.is_copy and unconverted(described.source(arrays)).content_key != stored.content_key:
            return None
        inputs[key] = described
    return inputs


def _float64_check(first: Pass, inputs: Mapping[InputKey, _Input]) -> Callable[[Mapping[str, Any]], bool] | None:
    """Return the reduction's check of the elements of q and k, if it has one."""
    request = first.request
    scored = Scored.of(request.reduction)
    if type(scored).needs_float64 is Scored.needs_float64:
        return None
    q = next(described for described in inputs.values() if described.name == "q")
    k = next(described for described in inputs.values() if described.name == "k")
    score = first.attention.score
    is_masked = request.mask is not None or request.bias is not None

    def needs_float64(arrays: Mapping[str, Any]) -> bool:
        return scored.needs_float64(Inputs(q=q.source(arrays), k=k.source(arrays)), score, is_masked=is_masked)

    return needs_float64
