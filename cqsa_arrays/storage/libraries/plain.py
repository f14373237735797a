"""Plain arrays of any library as NumPy or CuPy arrays, and back: those in memory, without labels or missing values."""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import Any

import numpy as np

from ...system.gpu_scope import is_cupy
from ...system.maps import allocate
from ..adapters import as_array
from ..dtypes import BFLOAT16
from .dlpack import DLPACK_ERRORS
from .host import base_memmap
from .results import like


class _Exported(tuple[Any]):
    """A DLPack capsule, for ``np.from_dlpack``."""

    __slots__ = ()

    def __dlpack__(
        self, *, stream: Any = None, max_version: Any = None, dl_device: Any = None, copy: Any = None
    ) -> Any:
        return self[0]


@lru_cache
def _torch_of(kind: type) -> Any:
    """Return PyTorch if ``kind`` is its class of tensors, whose DLPack methods are slow Python code."""
    torch = sys.modules.get("torch")
    return torch if kind is getattr(torch, "Tensor", None) else None


def plain_array(array: Any) -> Any:
    """Return a NumPy or CuPy array over the memory of ``array``; None if it is not plain. Raises ArgumentError."""
    if type(array) is np.ndarray:
        base = array.base
        in_memory = base is None or (type(base) is np.ndarray and base.base is None) or base_memmap(array) is None
        return array if in_memory else None
    if (torch := _torch_of(array.__class__)) and array.is_cpu and not (array.requires_grad or array.is_neg()):
        try:  # Tensor.numpy would forbid to resize the tensor from then on
            return np.from_dlpack(_Exported((torch.to_dlpack(array),)))
        except DLPACK_ERRORS:  # bfloat16, or a tensor that is refused
            return as_array(array, "array")
    if is_cupy(array):
        return array
    is_plain = hasattr(array, "__dlpack__") and not isinstance(array, np.ndarray) and not hasattr(array, "dims")
    return as_array(array, "array") if is_plain else None


def empty_for(model: Any, shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
    """Return a new array that the library of ``model`` takes without a copy. JAX needs an alignment of 64 bytes."""
    return np.empty(shape, dtype) if type(model) is np.ndarray or _torch_of(model.__class__) else allocate(shape, dtype)


def plain_like(array: Any, model: Any) -> Any:
    """Return ``like(array, model)``."""
    torch = _torch_of(model.__class__)
    return (
        torch.from_numpy(array)
        if torch and type(array) is np.ndarray and array.dtype != BFLOAT16
        else like(array, model)
    )
