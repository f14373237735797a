"""Exchange bfloat16 arrays through DLPack, by changing their type code.

NumPy and CuPy import and export the bits of bfloat16 only as uint16. The structures are those of DLPack's dlpack.h:
https://github.com/dmlc/dlpack.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

from ...system.errors import ArgumentError
from ...system.library_internals import torch_is_recording
from ...system.wording import type_phrase
from ..base.dtypes import BFLOAT16
from ..metadata.tensors import has_memory, refuse_unreadable

# DLPack's device types.
HOST_DEVICES = (1, 3)  # ordinary and page-locked memory
CUDA_DEVICES = (2, 13)  # device memory and managed memory

# DLPack's type codes.
UINT = 1
BFLOAT = 4

DLPACK_ERRORS = (AttributeError, BufferError, RuntimeError, TypeError, ValueError)
"""Exceptions that libraries raise for an array that they cannot export or import."""


class _Tensor(ctypes.Structure):
    """The first fields of a DLTensor, which is itself the first field of a DLManagedTensor."""

    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
        ("ndim", ctypes.c_int32),
        ("code", ctypes.c_uint8),
        ("bits", ctypes.c_uint8),
        ("lanes", ctypes.c_uint16),
    )


_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


@dataclass(frozen=True, slots=True)
class WithTypeCode:
    """``array`` of another library, exported through DLPack with type code ``to_code`` instead of ``from_code``.

    The elements are not copied. The export raises BufferError unless they have 16 bits and the type code ``from_code``.
    """

    array: Any
    from_code: int
    to_code: int

    def __dlpack_device__(self) -> tuple[int, int]:
        return self.array.__dlpack_device__()

    def __dlpack__(
        self, *, stream: Any = None, max_version: Any = None, dl_device: Any = None, copy: bool | None = None
    ) -> Any:
        asked = {"stream": stream, "dl_device": dl_device, "copy": copy}
        # Without ``max_version``, libraries export the original structure, which all of them can import.
        capsule = self.array.__dlpack__(**{name: value for name, value in asked.items() if value is not None})
        tensor = _Tensor.from_address(_pointer(capsule, b"dltensor"))
        if (tensor.code, tensor.bits, tensor.lanes) != (self.from_code, 16, 1):
            raise BufferError(f"elements with DLPack type code {tensor.code} and {tensor.bits} bits")
        tensor.code = self.to_code
        return capsule


def import_dlpack(array: Any, from_dlpack: Callable[[Any], Any]) -> Any:
    """Import ``array`` with NumPy's or CuPy's ``from_dlpack``, also if that does not know bfloat16."""
    try:
        return from_dlpack(array)
    except DLPACK_ERRORS as error:
        try:
            return from_dlpack(WithTypeCode(array, BFLOAT, UINT)).view(BFLOAT16)
        except DLPACK_ERRORS:
            raise error from None


@lru_cache
def torch_of(kind: type) -> Any:
    """Return the module torch if ``kind`` is its Tensor class; else None.

    Callers use it to bypass the DLPack methods of tensors, which are slow Python code.
    """
    torch = sys.modules.get("torch")
    return torch if kind is getattr(torch, "Tensor", None) else None


class _Exported(tuple[Any]):
    """A DLPack capsule, for ``np.from_dlpack``."""

    def __dlpack__(self, **_: Any) -> Any:
        return self[0]


def import_tensor(array: Any) -> np.ndarray | None:
    """Return a NumPy array over an ordinary tensor of PyTorch on the host; None for anything else."""
    torch = torch_of(array.__class__)
    if not torch or not array.is_cpu or array.requires_grad or array.is_neg():
        return None
    if has_memory(array) and not torch_is_recording(torch):
        try:  # after Tensor.numpy, the tensor could no longer be resized
            return np.from_dlpack(_Exported((torch.to_dlpack(array),)))
        except DLPACK_ERRORS:  # bfloat16, or a tensor that is refused
            return None
    return None


def check_exportable(array: Any, argument: str) -> None:
    """Raise ArgumentError if an export of ``array`` would not have its values."""
    refuse_unreadable(array, argument)
    is_neg = getattr(array, "is_neg", None)  # a view such as PyTorch's ``z.conj().imag`` would lose its sign
    if callable(is_neg) and is_neg():
        sentence = "it is a negated view of a tensor, whose memory holds the values with the opposite sign"
        remedy = f"Pass {argument}.resolve_neg()."
        raise ArgumentError(argument, "a negated view of a tensor", "stored elements", remedy, sentence=sentence)


def host_view(array: Any, argument: str, expected: str) -> np.ndarray:
    """Return a NumPy array over the memory of ``array``, which has DLPack and is on no NVIDIA GPU.

    Raises ArgumentError, which says what is ``expected``.
    """
    check_exportable(array, argument)
    kind = type_phrase(array)
    try:
        device_type = array.__dlpack_device__()[0]
        imported = import_dlpack(array, np.from_dlpack) if device_type in HOST_DEVICES else None
    except DLPACK_ERRORS as error:
        remedy = _export_advice(array, argument)
        found = f"{kind} that NumPy cannot convert ({error})"
        sentence = f"NumPy cannot convert {kind} ({error})"
        raise ArgumentError(argument, found, expected, remedy, sentence=sentence) from error
    if imported is None:
        elsewhere = f"{kind} on a device that is not an NVIDIA GPU"
        raise ArgumentError(argument, elsewhere, expected, "Copy it to the host first.", sentence=f"it is {elsewhere}")
    if imported.size and imported.flags.owndata:  # NumPy allocates uninitialised memory for a null pointer
        remedy = f"Pass a copy that holds its values, such as {argument}.clone()."
        found = f"{kind} that has no memory of its own"
        sentence = f"it is {kind} that has no memory of its own"
        raise ArgumentError(argument, found, "stored elements", remedy, sentence=sentence)
    return imported


def _export_advice(array: Any, argument: str) -> str:
    if getattr(array, "requires_grad", False):
        return f"Pass {argument}.detach()."
    if getattr(array, "is_quantized", False):
        return f"Pass {argument}.dequantize()."
    if hasattr(array, "sharding"):  # JAX gathers the shards
        return f"Convert it with np.asarray({argument})."
    return "Convert it explicitly."
