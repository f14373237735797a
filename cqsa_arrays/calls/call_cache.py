"""The cache of small whole calls: checks and plans take as long as their arithmetic, and loops repeat them.

Its key has all that the checks and the plan read of a request. A call for which that is in doubt has none.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import numpy as np

from ..engine.whole import HostStep
from ..planner.reduction import Scored
from ..planner.whole import Stateless
from ..scoring.masking.intervals import Causal, Window
from ..scoring.scores.score import Distance
from ..storage import Layout, TokenSource, as_array
from ..storage.adapters import is_plain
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
_CALLS: dict[Hashable, tuple[WholeCall, dict[str, Layout]]] = {}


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
    call, layouts = cached
    inputs: dict[Hashable, Any] = {name: layout.logical(arrays[name]) for name, layout in layouts.items()}
    return call.run(request, inputs if call.gpu is None else {n: with_usual_strides(x) for n, x in inputs.items()})


def remember(
    key: Hashable, arrays: Mapping[str, Any], passes: Sequence[Pass], call: WholeCall,
    sources: Mapping[Hashable, TokenSource],
) -> None:  # fmt: skip
    """Keep a ``call`` that is small, uses the ``arrays`` in place, and whose checks have not read their elements."""
    first = passes[0]
    if not sources.keys() <= arrays.keys() or (len(passes) > 1 and passes[-1].request.out is not None):
        return
    if type(Scored.of(first.request.reduction)).needs_float64 is not Scored.needs_float64:
        return
    if isinstance(reduction := first.request.reduction, Stateless) and not first.gpus:
        pairs, pair_flops = reduction.max_work(first.inputs, first.attention)
        if pairs > MAX_PAIRS or pairs * pair_flops > MAX_FLOPS or isinstance(call.steps[0][0], HostStep):
            return
    if len(_CALLS) >= MAX_CALLS:
        _CALLS.clear()
    _CALLS[key] = call, {str(name): source.layout for name, source in sources.items()}
