"""safetensors files: a JSON header with the place of each array, https://huggingface.co/docs/safetensors."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import ml_dtypes
import numpy as np

from ..base.dtypes import BFLOAT16
from .array import (
    ALIGNMENT,
    MAX_AXES,
    MAX_HEADER_BYTES,
    FlatArray,
    FlatFile,
    NewFile,
    damaged,
    read_record,
    record_text,
)

KIND = "safetensors"
# A file begins with the length of its header, in this many bytes.
_LENGTH_BYTES = 8
# Larger headers are not cached.
_MAX_CACHED_BYTES = 256 << 10
# The name of an output's record in the metadata.
_RECORD = "cqsa_arrays"
# This is searched for before the header is parsed, because parsing takes many times the header's size in memory.
_TOO_MANY_AXES = re.compile(rb'"shape"\s*+:\s*+\[(?:[\s\d]*+,){%d}' % MAX_AXES)
_DTYPES = {"F16": np.dtype("<f2"), "BF16": BFLOAT16, "F32": np.dtype("<f4"), "F64": np.dtype("<f8")}
_DTYPES |= {"BOOL": np.dtype(bool), "C64": np.dtype("<c8")}
_DTYPES |= {"F8_E4M3": np.dtype(ml_dtypes.float8_e4m3fn), "F8_E5M2": np.dtype(ml_dtypes.float8_e5m2)}
_DTYPES |= {f"{kind}{8 * size}": np.dtype(f"<{kind.lower()}{size}") for kind in "UI" for size in (1, 2, 4, 8)}


def is_format(path: str, start: bytes) -> bool:
    """Whether the file at ``path``, which begins with the bytes ``start``, has this format."""
    if path.lower().endswith(".safetensors"):
        return True
    length = int.from_bytes(start[:_LENGTH_BYTES], "little")
    return start.startswith(b"{", _LENGTH_BYTES) and 2 <= length <= min(MAX_HEADER_BYTES, os.path.getsize(path))


def read(path: str) -> FlatFile:
    """Read the header. Raises StorageError if it is damaged, or if arrays overlap or leave gaps."""
    size = os.path.getsize(path)
    with open(path, "rb") as file:
        length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        if length > min(MAX_HEADER_BYTES, size - _LENGTH_BYTES):
            raise damaged(
                path, f"its header claims {length} bytes, in a file of {size} (the limit is {MAX_HEADER_BYTES})"
            )
        text = file.read(length)
    if length <= _MAX_CACHED_BYTES:
        return _parse_header(path, text, size)
    return _parse_header.__wrapped__(path, text, size)


@lru_cache(maxsize=1)  # the weights of a model are opened one by one
def _parse_header(path: str, text: bytes, size: int) -> FlatFile:
    """Parse the header ``text`` of a file of ``size`` bytes. Raises StorageError if it is damaged."""
    data_start = _LENGTH_BYTES + len(text)
    if _TOO_MANY_AXES.search(text):
        raise damaged(path, f"an array has more than {MAX_AXES} axes")
    try:
        header = json.loads(text, object_pairs_hook=_dict_without_duplicates)
        if not isinstance(header, dict):
            raise ValueError("its header is not a JSON object")
        metadata = header.pop("__metadata__", None) or {}
        if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
            raise ValueError("__metadata__ does not consist of strings")
        attributes, layouts = read_record(metadata.pop(_RECORD)) if _RECORD in metadata else ({}, {})
        arrays = {name: _array(name, entry, data_start, layouts.get(name)) for name, entry in header.items()}
        _check_places(arrays, header, data_start, size)
    except (ValueError, RecursionError) as error:
        raise damaged(path, error) from error
    return FlatFile.with_tables(KIND, arrays, {**metadata, **attributes})


def _dict_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entries = dict(pairs)
    if len(entries) < len(pairs):
        raise ValueError("its header has a name twice")
    return entries


def _array(name: str, entry: Any, data_start: int, layout: str | None) -> FlatArray:
    """Return the array of an ``entry`` of the header, whose offsets count from ``data_start``. Raises ValueError."""
    if not isinstance(entry, dict) or entry.keys() != {"dtype", "shape", "data_offsets"}:
        raise ValueError(f"{name!a:.80} needs exactly a dtype, a shape and data_offsets")
    kind = entry["dtype"]
    shape = entry["shape"]
    offsets = entry["data_offsets"]
    if not (_are_sizes(shape) and _are_sizes(offsets) and len(offsets) == 2 and isinstance(kind, str)):
        raise ValueError(f"{name!a:.80} has the shape {shape!a:.80} and the data_offsets {offsets!a:.80}")
    if kind not in _DTYPES:
        return FlatArray(tuple(shape), np.dtype("V1"), data_start + offsets[0], f"elements of type {kind!a:.20}")
    return FlatArray(tuple(shape), _DTYPES[kind], data_start + offsets[0], layout=layout)


def _are_sizes(values: Any) -> bool:
    is_short_list = isinstance(values, list) and len(values) <= MAX_AXES
    return is_short_list and all(type(value) is int and 0 <= value < 2**64 for value in values)


def _check_places(arrays: dict[str, FlatArray], header: dict[str, Any], data_start: int, size: int) -> None:
    """Raise ValueError unless the arrays lie one after the other, from ``data_start`` to the end of the file."""
    for name, array in arrays.items():
        first, end = header[name]["data_offsets"]
        if array.unusable is None and end - first != array.nbytes:
            raise ValueError(f"{name!a:.80} takes {end - first} bytes, but its shape and type need {array.nbytes}")
    places = sorted(entry["data_offsets"] for entry in header.values())
    # The first array starts at 0, each other one where the previous one ends, and the file ends with the last.
    starts = [*(first for first, _ in places), size - data_start]
    ends = [0, *(end for _, end in places)]
    if starts != ends or starts != sorted(starts):
        raise ValueError("its arrays overlap, leave gaps, or do not end with the file")


def new_file(arrays: Mapping[str, FlatArray], attributes: Mapping[str, object], min_offset: int = 0) -> NewFile:
    """Place ``arrays`` one behind the other, not before byte ``min_offset``, with their record in the metadata."""
    header: dict[str, Any] = {"__metadata__": {_RECORD: record_text(attributes, arrays)}}
    dtype_names = {dtype: name for name, dtype in _DTYPES.items()}
    ends = [0]
    for name, array in arrays.items():
        ends.append(ends[-1] + array.nbytes)
        header[name] = {"dtype": dtype_names[array.dtype], "shape": list(array.shape), "data_offsets": ends[-2:]}
    text = json.dumps(header).encode().ljust(min_offset - _LENGTH_BYTES)
    text += b" " * (-(_LENGTH_BYTES + len(text)) % ALIGNMENT)
    data_start = _LENGTH_BYTES + len(text)
    return NewFile([data_start + end for end in ends[:-1]], [(0, len(text).to_bytes(_LENGTH_BYTES, "little") + text)])
