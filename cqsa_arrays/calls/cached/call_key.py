"""The key of a call in the cache of calls: everything that its checks and its plan can read, apart from elements.

Every field of a ``Request`` and of its ``Options`` is in the key, unless ``_DESCRIBED`` says that it is handled here.
So a new field is covered without a change to this file. A value of an unknown type makes the call uncacheable.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, fields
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
from ...storage import SUPPORTED, Argument, as_array, describe_argument
from ...storage.kinds.memory import is_plain
from ...storage.libraries.host import base_memmap, is_mapped
from ...system.addresses import address_of, address_range, ranges_overlap
from ...system.errors import ArgumentError
from ...system.gpu_scope import is_cupy
from ...system.limits import THREADS_VARIABLE, processors
from ..arguments import check_options
from ..options import DEFAULTS
from ..request import NO_STATE, Request, describe_arguments

_DESCRIBED = frozenset({
    "reduction", "arguments", "mask", "distance_bias", "out", "options", "state", "batch_axes", "given_shapes",
    "scoring_note",
    "files_read_earlier",  # they matter only if ``out`` is a path, and such a call is not cached
})  # fmt: skip
_settings_of = attrgetter(*(field.name for field in fields(Request) if field.name not in _DESCRIBED))
# Values of these classes cannot change, and are small.
VALUE_TYPES = frozenset({
    type(None), bool, int, float, str, type, type(Path()), Distance,
    np.bool_, np.int32, np.int64, np.float32, np.float64, *map(type, SUPPORTED.values()),
})  # fmt: skip
_SMALL_MASKS = Full, Causal, Window
TOKEN_MAJOR_LAYOUTS = ("bnhd", "nhd")
# The axis along the keys, if the heads come before the tokens.
_KEY_AXES = {"k": -2, "v": -2, "bias": -1, **dict.fromkeys(MASKS, -1)}


class StepKey(NamedTuple):
    """The rest of the key: what may change while a decoder adds tokens.

    Masks and biases cannot change, but may have large tables. So all but the smallest masks count by their ``id``.
    """

    reduction: Reduction
    shapes_and_strides: tuple[tuple[int, ...], ...]
    mask: object
    distance_bias: int


@dataclass(slots=True)
class CallDescription:
    """The key of a call: that of its ``loop``, and that of its ``step``."""

    request: Request
    # The inputs as NumPy or CuPy arrays.
    arrays: dict[str, Any]
    # What stays the same from one step of a loop to the next. The keys of attention count only by their magnitude.
    # It is a plain tuple, because a named one is slow to make.
    loop: Hashable
    has_mask_object: bool

    @property
    def step(self) -> StepKey:
        request = self.request
        mask_key: object = None
        if self.has_mask_object:
            mask = request.mask
            mask_key = (mask, causal_offsets(mask)) if _is_small(mask) else id(mask)
        shapes_and_strides = tuple([array.shape + array.strides for array in self.arrays.values()])
        return StepKey(request.reduction, shapes_and_strides, mask_key, id(request.distance_bias))

    @property
    def identified(self) -> tuple[object, ...]:
        """The objects whose ``id`` is in the key of the step."""
        request = self.request
        bias = () if request.distance_bias is None else (request.distance_bias,)
        return (*bias, request.mask) if self.has_mask_object and not _is_small(request.mask) else bias


def _is_small(mask: Mask) -> bool:
    """Whether a mask is only a few integers, as ``window(3, 3)`` and ``~window(0, 0)`` are."""
    if type(mask) is not Condition:
        return type(mask) in _SMALL_MASKS
    match mask.node:
        case ("not", ("within", hidden, "query", "key", 0.0, 0.0)):
            return type(hidden) is Window and type(mask.intervals) is Full
    return False


def describe_call(request: Request) -> CallDescription | None:
    """Describe ``request``, which need not be checked; None if it cannot be cached."""
    arguments = request.arguments
    if request.state is not NO_STATE or MASKS[0] in arguments:
        return None
    settings = _settings_of(request)
    options = request.options
    if options is not DEFAULTS:
        if type(options) is not type(DEFAULTS):
            return None
        settings += tuple(vars(options).values())
    setting_types = tuple(map(type, settings))  # 1, 1.0 and True are equal, but not all are valid
    if not VALUE_TYPES.issuperset(setting_types):  # such as a formula, which could change
        return None
    if request.scale is not None and not request.scale:  # 0.0 equals -0.0, but its scores have another sign
        return None

    mask = request.mask
    has_mask_object = mask is not None and type(mask) is not np.ndarray and isinstance(mask, Mask)
    if has_mask_object:
        mask_arrays = _arrays_of_mask(mask)
        if mask_arrays is None:
            return None
        if mask_arrays:
            arguments = {**arguments, **describe_arguments(**mask_arrays)}
    elif mask is not None:
        arguments = {**arguments, "mask1": describe_argument(mask, "mask")}

    reduction = request.reduction
    keys_may_grow = isinstance(reduction, HasWholeKernel)
    try:
        if options.scratch is not None:  # its folder may be gone
            check_options(options, request.out)
        described = _described_arrays(arguments, request.layout, keys_may_grow)
    except ArgumentError:  # the checks raise it again, after those that come first
        return None
    if described is None:
        return None
    arrays, array_keys = described
    outs = () if request.out is None else out_keys(request.out, arrays)
    if outs is None:
        return None

    has_points = request.score is not None and "q" in arrays and "k" in arrays
    loop: tuple[Any, ...] = (
        reduction.without_offset(),
        settings,
        setting_types,
        has_mask_object,
        request.distance_bias is None,
        has_points and address_of(arrays["q"]) == address_of(arrays["k"]),
        processors(),
        os.environ.get(THREADS_VARIABLE),
        sys.modules.get("cupy"),  # once it is imported, "auto" may choose another device
        array_keys,
        outs,
        type(request.out),
    )
    return CallDescription(request, arrays, loop, has_mask_object)


def _arrays_of_mask(mask: Mask) -> dict[str, Any] | None:
    """Return the user's arrays in ``mask`` by their names as inputs; None unless checks take the mask as it is."""
    if not isinstance(mask, Condition):
        return {}
    parts = mask.arrays
    if len(parts) > len(MASKS) or any(not isinstance(part, GivenArray) or part.is_transposed for part in parts):
        return None
    return {name: part.array for name, part in zip(MASKS, parts, strict=False)}


def _described_arrays(
    arguments: Mapping[str, Argument], layout: str | None, keys_may_grow: bool
) -> tuple[dict[str, Any], tuple[Hashable, ...]] | None:
    """Return the ``arguments`` as NumPy or CuPy arrays, and their keys; None if a key would not be enough.

    Such arrays have no labels, so those of a mask or score cannot affect the call.
    """
    arrays = {}
    array_keys: list[Any] = []
    keys = 0
    for name, argument in arguments.items():
        given = argument.given
        if not is_plain(given):
            return None
        array = as_array(given, argument.role)
        shape = array.shape
        if not shape or argument.positions or (keys_may_grow and argument.layout is not None):
            return None
        gpu = None
        if type(array) is not np.ndarray:
            gpu = array.data.device_id
        elif not array.flags.aligned or (array.base is not None and base_memmap(array) is not None):
            return None

        lengths: Hashable = shape, array.strides, argument.layout
        if keys_may_grow and name in _KEY_AXES:
            is_token_major = name in ("k", "v") and layout in TOKEN_MAJOR_LAYOUTS
            axis = max(0, len(shape) + _KEY_AXES[name] - is_token_major)
            keys = keys or shape[axis]
            other_length = None if shape[axis] == keys else shape[axis]  # it must be 1, however many keys there are
            lengths = shape[:axis], keys.bit_length(), other_length, shape[axis + 1 :], array.strides[-1]
        arrays[name] = array
        array_keys.append((name, type(given), lengths, array.dtype, gpu))
    return arrays, tuple(array_keys)


def out_keys(out: Any, inputs: dict[str, Any]) -> tuple[tuple[Hashable, ...], tuple[Hashable, ...]] | None:
    """Return the key of each array of ``out``, and its shape and strides, which a family checks itself.

    The result is None if ``out`` is anything else, or may overlap an input or itself.
    """
    keys: list[Hashable] = []
    shapes = []
    others = list(inputs.values())
    for target in out if type(out) is tuple else (out,):
        if type(target) is np.ndarray and not is_mapped(target):  # the checks look for its file among the inputs
            flags = target.flags
            # With other strides, its own elements may overlap.
            keys.append((target.dtype, flags.num, flags.c_contiguous or target.shape + target.strides))
            overlaps = [np.may_share_memory(target, other) for other in others if type(other) is np.ndarray]
        elif is_cupy(target):
            keys.append((target.dtype, target.data.device_id))
            written = address_range(target)
            overlaps = [ranges_overlap(written, address_range(other)) for other in others]
        else:
            return None
        if any(overlaps):
            return None
        shapes.append((target.shape, target.strides))
        others.append(target)
    return tuple(keys), tuple(shapes)
