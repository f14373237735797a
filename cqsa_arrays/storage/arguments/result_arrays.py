"""Return results as arrays of the library that the queries came from."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from ...scoring.recipes import has_labels
from ...system.errors import ArgumentError
from ...system.gpu_scope import scope_of
from ...system.maps import allocate
from ...system.wording import type_phrase
from ..base.dtypes import BFLOAT16
from ..kinds.describe import describe_argument
from ..libraries.dlpack import BFLOAT, DLPACK_ERRORS, UINT, WithTypeCode, torch_of


def dlpack_importer(model: Any) -> Callable[[Any], Any] | None:
    """The ``from_dlpack`` function of the library of ``model``; None for NumPy arrays and objects without DLPack.

    >>> dlpack_importer(np.zeros(3)) is None, dlpack_importer("in.h5:/q") is None
    (True, True)
    """
    if isinstance(model, np.ndarray) or has_labels(model) or not hasattr(model, "__dlpack__"):
        return None
    names = [base.__module__.partition(".")[0] for base in type(model).__mro__]
    libraries = [sys.modules.get(name) for name in names]
    if hasattr(model, "__array_namespace__"):  # array API standard
        libraries.insert(0, model.__array_namespace__())
    importers = (getattr(library, "from_dlpack", None) for library in libraries)
    return next((importer for importer in importers if importer is not None), None)


def like(array: Any, model: Any) -> Any:
    """Convert ``array``, a NumPy or CuPy array, to the library of ``model`` through DLPack.

    Returns ``array`` unchanged if that library cannot import it through DLPack, or cannot hold its indices. The memory
    is shared unless the library copies it.
    """
    if type(array) is type(model):
        return array
    torch = torch_of(model.__class__)
    if torch and type(array) is np.ndarray and array.dtype != BFLOAT16:
        return torch.from_numpy(array)
    importer = dlpack_importer(model)
    if importer is None:
        return array
    with scope_of(array):  # CuPy orders the importer's stream after the stream of the current device
        exported = WithTypeCode(array.view(np.uint16), UINT, BFLOAT) if array.dtype == BFLOAT16 else array
        result = importer(exported)
        # By default, JAX silently keeps the lower 32 bits of integers.
        is_truncated = array.dtype == np.int64 and "int32" in str(result.dtype) and array.max() >= 1 << 31
        return array if is_truncated else result


def empty_for(model: Any, shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
    """Return a new array that the library of ``model`` takes without a copy. JAX needs an alignment of 64 bytes."""
    if type(model) is np.ndarray or torch_of(model.__class__) or dlpack_importer(model) is None:
        return np.empty(shape, dtype)
    return allocate(shape, dtype)


def check_like(array: Any, model: Any) -> None:
    """Raise ArgumentError unless ``like`` preserves the element type of ``array``, a sample of shape (1, 1, 1, 1).

    A library may not support the type, or may convert it to a narrower one.
    """
    try:
        converted = like(array, model)
        dtype = array.dtype if converted is array else describe_argument(converted, "dtype").tokens().dtype
        reason = None if dtype == array.dtype else f"it converts them to {dtype}"
    except DLPACK_ERRORS as error:
        reason = str(error)
    if reason is not None:
        found = f"{array.dtype}, which {type_phrase(model)} cannot hold ({reason})"
        sentence = f"the result has the dtype {array.dtype}, which {type_phrase(model)} cannot hold ({reason})"
        remedy = f"Pass out=numpy.empty(shape, {array.dtype.name!r}), q as a NumPy array, or another dtype."
        raise ArgumentError("dtype", found, "an element type that q's library supports", remedy, sentence=sentence)
