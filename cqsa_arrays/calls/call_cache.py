"""The cache of small whole calls: checks and plans take as long as their arithmetic, and loops repeat them.

Its key has all that the checks and the plan read of a request. A call for which that is in doubt has none.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ..engine.whole import HostStep
from ..planner.reduction import Scored
from ..planner.whole import Stateless
from ..scoring.masking.intervals import Causal, Window
from ..scoring.scores.score import Distance
from ..storage import DeviceSource, HostSource, Layout, TokenSource, as_array, converted, unconverted
from ..storage.adapters import is_plain
from ..storage.converted import RepeatedHeads
from ..storage.inputs import Inputs
from ..storage.libraries.device import with_usual_strides
from ..storage.libraries.host import base_memmap
from ..system.devices import MIN_GPU_FLOPS
from ..system.limits import processors
from .options import DEFAULTS
from .request import Pass, Request
from .whole import WholeCall, allows_whole

MAX_CALLS = 256
# With twice as many keys, a call of this size still has the same device and plan.
MAX_PAIRS, MAX_FLOPS = 1 << 22, MIN_GPU_FLOPS // 2
# Arguments of these classes cannot change, and are small.
_VALUES = frozenset((type(None), bool, int, float, str, type, Causal, Window, Distance))
_KEY_AXES = {"k": -2, "v": -2, "bias": -1, "mask1": -1}


class _Input(NamedTuple):
    """How the argument ``name`` becomes a source: with elements of ``dtype``, and each head so many ``times``."""

    name: str
    layout: Layout
    dtype: np.dtype
    times: int

    def source(self, arrays: Mapping[str, Any]) -> TokenSource:
        kind = HostSource if type(array := arrays[self.name]) is np.ndarray else DeviceSource
        source = converted(kind(array, self.layout, self.name), self.dtype, self.name)
        return source if self.times == 1 else RepeatedHeads(source, self.times)


# A call, its inputs by key, and any check of elements, which must be false as it was for the first call.
_CALLS: dict[Hashable, tuple[WholeCall, dict[Hashable, _Input], Callable[[Mapping[str, Any]], bool] | None]] = {}


def describe_call(request: Request) -> tuple[Hashable, dict[str, Any]] | None:
    """Return the key of a checked ``request``, and its inputs as NumPy or CuPy arrays. Raises ArgumentError."""
    r, options, mask, out = request, request.options, request.mask, request.out
    if not (options is DEFAULTS or allows_whole(r)) or r.attention is not None or r.keeps_alive is not None:
        return None
    given = {"q": r.q, "k": r.k, "v": r.v, "bias": r.bias, **r.others}
    if mask is not None and is_plain(mask):
        given["mask1"], mask = mask, None
    values = (
        r.causal, mask, r.scale, r.softcap, r.score, r.distance_bias, r.layout, r.memory, r.device, r.dtype,
        options.host_memory, options.kernel, options.skip,
    )  # fmt: skip
    if not _VALUES.issuperset(types := tuple(map(type, values))):
        return None
    key = [r.reduction, values, types, options.threads or processors(), options.cpu_lanes, sys.modules.get("cupy")]
    arrays, keys, may_grow = {}, 0, mask is None and isinstance(r.reduction, Stateless)
    for name, argument in given.items():
        if argument is None:
            continue
        if (kind := type(argument)) is not np.ndarray and not is_plain(argument):
            return None
        arrays[name] = array = argument if kind is np.ndarray else as_array(argument, name.removesuffix("1"))
        if not (shape := array.shape):
            return None
        on_host = type(array) is np.ndarray
        if on_host and (not array.flags.aligned or (array.base is not None and base_memmap(array) is not None)):
            return None
        if out is not None and not (on_host and type(out) is np.ndarray and not np.may_share_memory(array, out)):
            return None
        # As in decoding, only the magnitude of the number of keys counts. On a GPU, the workspace grows with them.
        if may_grow and name in _KEY_AXES and (on_host or r.memory is None):
            axis = max(-len(shape), _KEY_AXES[name] - (name in "kv" and r.layout in ("bnhd", "nhd")))
            keys = keys or shape[axis]
            length = "keys" if shape[axis] == keys else shape[axis]  # any other must be 1, however many keys there are
            shape = shape[:axis], keys.bit_length(), length, shape[axis:][1:]
        key += name, kind, shape, array.dtype, array.strides[-1], on_host or ("cuda", array.data.device_id)
    if out is not None and arrays:
        key += out.shape, out.dtype, out.strides, out.flags.num
    return tuple(key), arrays


def run_cached(request: Request, key: Hashable, arrays: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the results of a call like an earlier one; None if there was none, or as ``WholeCall.run`` does."""
    if (cached := _CALLS.get(key)) is None:
        return None
    (call, inputs, needs_float64), sources = cached, {}
    in_place: dict[Hashable, Any] = {}
    if needs_float64 is not None and needs_float64(arrays):
        return None
    for name, one in inputs.items():
        if type(name) is str:
            view = one.layout.logical(arrays[name])
            in_place[name] = view if call.gpu is None else with_usual_strides(view)
        else:
            sources[name] = one.source(arrays)
    return call.run(request, in_place, sources)


def remember(
    key: Hashable, arrays: Mapping[str, Any], passes: Sequence[Pass], call: WholeCall,
    sources: Mapping[Hashable, TokenSource],
) -> None:  # fmt: skip
    """Keep a ``call`` that is small, and whose ``sources`` can be made again from the ``arrays``."""
    first, inputs, request, recheck = passes[0], dict[Hashable, _Input](), passes[0].request, None
    if not call.may_grow or (len(passes) > 1 and passes[-1].request.out is not None):
        return
    if isinstance(request.reduction, Stateless) and not first.gpus:
        pairs, pair_flops = request.reduction.max_work(first.inputs, first.attention)
        if pairs > MAX_PAIRS or pairs * pair_flops > MAX_FLOPS or isinstance(call.steps[0][0], HostStep):
            return
    for place, source in sources.items():
        name, stored = str(place[0] if isinstance(place, tuple) else place), unconverted(source)
        inputs[place] = one = _Input(name, stored.layout, source.dtype, source.shape[1] // stored.shape[1])
        if name not in arrays or (name != place and unconverted(one.source(arrays)).content_key != stored.content_key):
            return
    if type(scored := Scored.of(request.reduction)).needs_float64 is not Scored.needs_float64:
        q, k = (next(one for one in inputs.values() if one.name == name) for name in "qk")
        score, is_masked = first.attention.score, request.mask is not None or request.bias is not None

        def check(arrays: Mapping[str, Any]) -> bool:
            return scored.needs_float64(Inputs(q=q.source(arrays), k=k.source(arrays)), score, is_masked=is_masked)

        if (recheck := check)(arrays):
            return
    if len(_CALLS) >= MAX_CALLS:
        _CALLS.clear()
    _CALLS[key] = call, inputs, recheck
