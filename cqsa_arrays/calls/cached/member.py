"""The key of a family, made from the arguments as the caller has passed them. Even a ``Request`` would be too slow.

Every argument is in the key, so a new one is covered without a change to this file. This checks nothing: a family
exists only after a call with its key has passed all checks, and ``call_key`` has found that it can be cached.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

from ...planner import MASKS
from ...scoring.masking.base import Mask
from ...scoring.scores.bias import DistanceBias
from ...storage import as_array
from ...storage.kinds.memory import is_plain
from ...storage.libraries.dlpack import import_tensor, torch_of
from ...storage.libraries.host import base_memmap
from ...system.errors import ArgumentError
from ...system.limits import THREADS_VARIABLE, processors
from ..options import Options
from ..request import Scoring
from .call_key import TOKEN_MAJOR_LAYOUTS, VALUE_TYPES, out_keys

# The kinds of arguments besides NumPy's arrays.
# Masks and biases by distance are objects, which count only by their class.
_TENSOR, _VALUE, _OBJECT, _OPTIONS, _OTHER = range(5)
_VECTORS = frozenset(("q", "k", "v", "grad_output"))
# A loop may try a new value of these in each call.
_SWEPT_PARAMETERS = ("scale",), ("softcap",), ("score",), ("count",)
_INPUT_OF_PAIRS = {"mask": MASKS[0], "bias": "bias"}


@dataclass(slots=True)
class Member:
    """A call on the host: the ``key`` of its family, and all in which it may differ from other members."""

    key: tuple[Hashable, ...]
    given: Mapping[str, Any]
    # As NumPy arrays, by the names of their inputs.
    arrays: dict[str, np.ndarray]
    rows: int
    keys: int
    # A family sets it, if the result records how the call has scored its pairs.
    scoring: Scoring | None = None

    @property
    def key_of_sweep(self) -> Hashable:
        """The ``key`` without the score and the ``count`` of ``top_k``."""
        return tuple([part for part in self.key if type(part) is not tuple or part[:1] not in _SWEPT_PARAMETERS])


@lru_cache
def _kind_of(cls: Any) -> int:
    if cls in VALUE_TYPES:
        return _VALUE
    if issubclass(cls, (Mask, DistanceBias)):
        return _OBJECT
    if cls is Options:
        return _OPTIONS
    return _TENSOR if torch_of(cls) else _OTHER


def describe_member(
    operation: Hashable, names: Sequence[str], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Member | None:
    """Describe the call of an operation whose parameters have these ``names``; None if no family can have it.

    The key has the magnitudes of the numbers of queries and keys. An axis with all of them has None as its length.
    """
    given = dict(zip(names, args), **kwargs)  # noqa: B905, the keyword would slow it down
    inner_axes = 3 if "layout" in given and _is_token_major(given["layout"]) else 2
    key: list[Hashable] = [operation, len(args), len(kwargs)]
    arrays = {}
    rows = keys = 0
    for name, value in given.items():
        cls: type = type(value)
        if name == "out":
            key.append((name, cls))
            continue
        if cls is not np.ndarray:
            kind = _kind_of(cls)
            if kind == _VALUE:
                key.append((name, cls, value))  # 1, 1.0 and True are equal, but not all are valid
                continue
            if kind == _OBJECT:
                key.append((name, cls))
                continue
            if kind == _OPTIONS and (settings := _settings(value)):
                key.append((name, settings))
                continue
            value = _host_array(value) if kind == _TENSOR else None
            if value is None:
                return None

        shape = value.shape
        if not (shape and value.flags.aligned):
            return None
        base = value.base
        is_in_ram = base is None or (type(base) is np.ndarray and base.base is None)  # most arrays, without a search
        if not is_in_ram and base_memmap(value) is not None:
            return None
        if name in _VECTORS:
            axis = len(shape) - inner_axes if len(shape) > 2 else 0
            if name == "q":
                rows = shape[axis]
            elif name == "k":
                keys = shape[axis]
            elif shape[axis] != (keys if name == "v" else rows):
                return None
            key.append((name, cls, value.dtype, value.strides[-1], shape[:axis], shape[axis + 1 :]))
            arrays[name] = value
        elif name in _INPUT_OF_PAIRS and rows and keys:
            tokens = shape[-2] if len(shape) > 1 else -1
            pairs = None if tokens == rows else tokens, None if shape[-1] == keys else shape[-1]
            key.append((name, cls, value.dtype, value.strides[-1], shape[:-2], pairs))
            arrays[_INPUT_OF_PAIRS[name]] = value
        else:
            return None

    if "out" in given and given["out"] is not None:
        outs = out_keys(given["out"], arrays)
        if outs is None:
            return None
        key.append(outs[0])
    limit = os.environ.get(THREADS_VARIABLE)
    threads = 1 if limit == "1" else processors()  # a system call, which cannot lower that limit
    # Once CuPy is imported, "auto" may choose another device.
    key.append((rows.bit_length(), keys.bit_length(), limit, threads, "cupy" in sys.modules))
    return Member(tuple(key), given, arrays, rows, keys)


def _is_token_major(layout: object) -> bool:
    return type(layout) is str and layout in TOKEN_MAJOR_LAYOUTS


def _host_array(tensor: Any) -> np.ndarray | None:
    if not is_plain(tensor):
        return None
    array = import_tensor(tensor)
    if array is None and tensor.is_cpu:  # bfloat16, or a tensor that is refused
        with suppress(ArgumentError):  # the checks raise it again, with the name of the argument
            array = as_array(tensor, "array")
    return array


def _settings(options: Options) -> Hashable | None:
    """Return the key of ``options``; None if a value could change, or if each call must look for a folder."""
    values = tuple(vars(options).values())
    types = tuple(map(type, values))
    return (values, types) if options.scratch is None and VALUE_TYPES.issuperset(types) else None
