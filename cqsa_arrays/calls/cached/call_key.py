"""The key of a call in the cache of calls: everything that its checks and its plan can read, apart from elements.

Every field of a ``Request`` and of its ``Options`` is in the key, unless ``_DESCRIBED`` says that it is handled here.
So a new field is covered without a change to this file. A value of an unknown type makes the call uncacheable.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import fields
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ...planner import MASKS
from ...planner.reduction import Reduction
from ...planner.whole_plan import HasWholeKernel
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition, GivenArray, causal_offsets
from ...scoring.masking.intervals import Causal, Full, Window
from ...scoring.scores.score import Distance
from ...storage import SUPPORTED, Argument, Layout, as_array, describe_argument
from ...storage.kinds.memory import is_plain
from ...storage.libraries.host import base_memmap, is_mapped
from ...system.addresses import address_of, address_range, ranges_overlap
from ...system.gpu_scope import is_cupy
from ...system.limits import processors, thread_limit
from ..options import DEFAULTS
from ..request import NO_STATE, Request, describe_arguments

_DESCRIBED = frozenset({
    "reduction", "arguments", "mask", "distance_bias", "out", "options", "state", "batch_axes", "given_shapes",
    "scoring_note",
    "files_read_earlier",  # they matter only if ``out`` is a path, and such a call is not cached
})  # fmt: skip
_settings_of = attrgetter(*(field.name for field in fields(Request) if field.name not in _DESCRIBED))
# Values of these classes cannot change, and are small.
_VALUE_TYPES = frozenset({
    type(None), bool, int, float, str, type, type(Path()), Distance,
    np.bool_, np.int32, np.int64, np.float32, np.float64, *map(type, SUPPORTED.values()),
})  # fmt: skip
_SMALL_MASKS = Full, Causal, Window
# The axis along the keys, if the heads come before the tokens.
_KEY_AXES = {"k": -2, "v": -2, "bias": -1, **dict.fromkeys(MASKS, -1)}
_TOKEN_MAJOR_LAYOUTS = ("bnhd", "nhd")


class GrowingShape(NamedTuple):
    """A shape whose axis of keys counts only by its magnitude, as in decoding."""

    before: tuple[int, ...]
    key_bits: int
    # None if that axis has all keys. Any other length must be 1, however many keys there are.
    other_length: int | None
    after: tuple[int, ...]


class ArrayKey(NamedTuple):
    """What the checks read of an input. The ``layout`` is None unless it is matched."""

    name: str
    given_type: type
    layout: Layout | None
    shape: tuple[int, ...] | GrowingShape
    strides: tuple[int, ...]  # only the last one if the keys may grow
    dtype: np.dtype
    gpu: int | None


class OutKey(NamedTuple):
    """What the checks and the plan read of an array that is given as ``out``."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: np.dtype
    host_flags: int | None
    gpu: int | None


class LoopKey(NamedTuple):
    """The part of the key that stays the same from one step of a loop to the next."""

    reduction: Reduction  # without its offset
    settings: tuple[object, ...]
    setting_types: tuple[type, ...]  # 1, 1.0 and True are equal, but not all are valid
    has_mask_object: bool
    has_distance_bias: bool
    q_is_k: bool
    processors: int
    thread_limit: int | None
    cupy: object  # the module, if it is imported: "auto" may then choose another device
    arrays: tuple[ArrayKey, ...]
    out: tuple[OutKey, ...]
    out_type: type


class StepKey(NamedTuple):
    """The rest of the key: what may change while a decoder adds tokens.

    Masks and biases cannot change, but may have large tables. So all but the smallest masks count by their ``id``.
    """

    reduction: Reduction
    shapes_and_strides: tuple[tuple[int, ...], ...]
    mask: object
    distance_bias: int


class CallDescription(NamedTuple):
    """The key of a call, and its inputs as NumPy or CuPy arrays. The key has the ``id`` of each ``identified``."""

    loop: LoopKey
    step: StepKey
    arrays: dict[str, Any]
    identified: tuple[object, ...]


def describe_call(request: Request) -> CallDescription | None:
    """Describe ``request``; None if it cannot be cached. Raises ArgumentError for an array that cannot be read."""
    if request.state is not NO_STATE or MASKS[0] in request.arguments:
        return None
    settings = _settings_of(request)
    if request.options is not DEFAULTS:
        if type(request.options) is not type(DEFAULTS):
            return None
        settings += tuple(vars(request.options).values())
    setting_types = tuple(map(type, settings))
    if not _VALUE_TYPES.issuperset(setting_types):  # such as a formula, which could change
        return None
    if request.scale is not None and not request.scale:  # 0.0 equals -0.0, but its scores have another sign
        return None

    arguments = request.arguments
    identified: tuple[object, ...] = () if request.distance_bias is None else (request.distance_bias,)
    mask = request.mask
    mask_key: object = None
    if isinstance(mask, Mask):
        mask_arrays = _arrays_of_mask(mask)
        if mask_arrays is None:
            return None
        if mask_arrays:
            arguments = {**arguments, **describe_arguments(**mask_arrays)}
        if type(mask) in _SMALL_MASKS:
            mask_key = mask, causal_offsets(mask)
        else:
            mask_key = id(mask)
            identified += (mask,)
    elif mask is not None:
        arguments = {**arguments, "mask1": describe_argument(mask, "mask")}

    described = _described_arrays(request, arguments)
    if described is None:
        return None
    arrays, array_keys = described
    out_keys = () if request.out is None else _out_keys(request.out, arrays)
    if out_keys is None:
        return None

    has_points = request.score is not None and "q" in arrays and "k" in arrays
    loop = LoopKey(
        reduction=request.reduction.without_offset(),
        settings=settings,
        setting_types=setting_types,
        has_mask_object=mask_key is not None,
        has_distance_bias=request.distance_bias is not None,
        q_is_k=has_points and address_of(arrays["q"]) == address_of(arrays["k"]),
        processors=processors(),
        thread_limit=thread_limit(),
        cupy=sys.modules.get("cupy"),
        arrays=array_keys,
        out=out_keys,
        out_type=type(request.out),
    )
    shapes_and_strides = tuple([array.shape + array.strides for array in arrays.values()])
    step = StepKey(request.reduction, shapes_and_strides, mask_key, id(request.distance_bias))
    return CallDescription(loop, step, arrays, identified)


def _arrays_of_mask(mask: Mask) -> dict[str, Any] | None:
    """Return the user's arrays in ``mask`` by their names as inputs; None unless checks take the mask as it is."""
    if not isinstance(mask, Condition):
        return {}
    parts = mask.arrays
    if len(parts) > len(MASKS) or any(not isinstance(part, GivenArray) or part.is_transposed for part in parts):
        return None
    return {name: part.array for name, part in zip(MASKS, parts, strict=False)}


def _described_arrays(
    request: Request, arguments: Mapping[str, Argument]
) -> tuple[dict[str, Any], tuple[ArrayKey, ...]] | None:
    """Return the ``arguments`` as NumPy or CuPy arrays, and their keys; None if a key would not be enough.

    Such arrays have no labels, so those of a mask or score cannot affect the call.
    """
    keys_may_grow = isinstance(request.reduction, HasWholeKernel)
    arrays = {}
    array_keys = []
    key_count = 0
    for name, argument in arguments.items():
        if argument.positions or not is_plain(argument.given):
            return None
        array = as_array(argument.given, argument.role)
        shape = array.shape
        strides = array.strides
        if not shape:
            return None
        gpu = None
        if type(array) is not np.ndarray:
            gpu = array.data.device_id
        elif not array.flags.aligned or (array.base is not None and base_memmap(array) is not None):
            return None

        if keys_may_grow and name in _KEY_AXES:
            axis = _key_axis(name, len(shape), request.layout)
            key_count = key_count or shape[axis]
            other_length = None if shape[axis] == key_count else shape[axis]
            shape = GrowingShape(shape[:axis], key_count.bit_length(), other_length, shape[axis + 1 :])
            strides = strides[-1:]
        arrays[name] = array
        array_keys.append(ArrayKey(name, type(argument.given), argument.layout, shape, strides, array.dtype, gpu))
    return arrays, tuple(array_keys)


def _key_axis(name: str, rank: int, layout: str | None) -> int:
    axis = rank + _KEY_AXES[name]
    if name in ("k", "v") and layout in _TOKEN_MAJOR_LAYOUTS:
        axis -= 1
    return max(0, axis)


def _out_keys(out: Any, inputs: dict[str, Any]) -> tuple[OutKey, ...] | None:
    """Return the key of each array of ``out``; None if it is anything else, or may overlap an input or another."""
    keys = []
    others = list(inputs.values())
    for target in out if type(out) is tuple else (out,):
        if type(target) is np.ndarray and not is_mapped(target):  # the checks look for its file among the inputs
            key = OutKey(target.shape, target.strides, target.dtype, target.flags.num, None)
            overlaps = [np.may_share_memory(target, other) for other in others if type(other) is np.ndarray]
        elif is_cupy(target):
            key = OutKey(target.shape, target.strides, target.dtype, None, target.data.device_id)
            written = address_range(target)
            overlaps = [ranges_overlap(written, address_range(other)) for other in others]
        else:
            return None
        if any(overlaps):
            return None
        keys.append(key)
        others.append(target)
    return tuple(keys)
