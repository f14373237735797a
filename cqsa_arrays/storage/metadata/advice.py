"""What to pass instead of an input that is refused. ``tests/api/test_advice.py`` follows each piece of advice."""

from __future__ import annotations

import array
import io
from collections import deque
from collections.abc import Iterator, MappingView
from collections.abc import Set as AbstractSet
from numbers import Number, Real
from typing import Any

import numpy as np

from .conventions import library_of
from .tensors import refuse_unreadable


def conversion_advice(value: Any, argument: str) -> str:
    """Return advice on how to convert ``value``, which is not an array, to one."""
    kind = type(value)
    if value is None:
        return "For the sums of the weights alone, call log_sum_exp." if argument == "v" else ""
    if isinstance(value, bytes):
        return f"If it names a file, pass os.fsdecode({argument})."
    if isinstance(value, io.IOBase):
        return f"Pass the name of the file: {argument}.name."
    if isinstance(value, (Number, np.generic)) or getattr(value, "shape", None) == ():
        return f"Convert it with np.atleast_1d({argument})."
    if library_of(value) == "anndata":
        return f"Pass its matrix, {argument}.X, or an embedding such as {argument}.obsm['X_pca']."
    if library_of(value) == "nibabel" and hasattr(kind, "dataobj"):
        return f"Pass its voxels: {argument}.dataobj."
    if library_of(value) == "mrcfile":
        return f"Pass its voxels: {argument}.data."
    if library_of(value) == "tifffile" and hasattr(kind, "asarray"):
        return f"Pass its pixels: {argument}.asarray()."
    if hasattr(kind, "to_dask_array"):  # a data frame of Dask, whose rows may have another order in each compute
        return (
            "Convert the whole table once, with table.persist().to_dask_array(lengths=True), and pass columns of that"
            " array. Inputs that are persisted apart may have their rows in different orders."
        )
    if _holds_arrays(value):
        return f"Pass one of its arrays: {argument}[name]."
    if hasattr(kind, "__array__") or isinstance(value, (array.array, deque, memoryview)):
        return f"Convert it with np.asarray({argument})."
    if isinstance(value, (Iterator, AbstractSet, MappingView)):
        return f"Convert it with np.array(list({argument}))."
    if hasattr(kind, "shape") and hasattr(kind, "__getitem__"):
        return f"Pass its elements: {argument}[:]."
    return "Pass the array of numbers that it holds or computes."


def _holds_arrays(value: Any) -> bool:
    """Whether ``value`` is an open file, a group, an archive, an xarray.Dataset or a dict."""
    kind = type(value)
    if hasattr(kind, "to_numpy") or library_of(value) == "pandas":  # a data frame is one array
        return False
    return hasattr(kind, "__getitem__") and any(hasattr(kind, name) for name in ("keys", "variables", "_f_get_child"))


def number_advice(value: Any, argument: str, kind: type[int] | type[float]) -> str:
    """Return advice on how to convert ``value`` to ``kind``, if it holds such a number in another type; else "".

    Raises ArgumentError for a traced value, which cannot be converted.
    """
    refuse_unreadable(value, argument)
    if isinstance(value, (bool, np.bool_, np.timedelta64)) or type(value) is kind:
        return ""
    if isinstance(value, Real):
        is_convertible = kind is int and not isinstance(value, (int, np.integer)) and value % 1 == 0
    else:
        is_convertible = getattr(value, "shape", None) == () and hasattr(value, f"__{kind.__name__}__")
    return f"Pass {kind.__name__}({argument})." if is_convertible else ""
