"""Exchange bfloat16 arrays through DLPack, by changing their type code.

NumPy and CuPy import and export the bits of bfloat16 only as uint16. The structures are those of DLPack's dlpack.h:
https://github.com/dmlc/dlpack.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ...system.errors import ArgumentError
from ..dtypes import BFLOAT16

HOST_DEVICES, CUDA_DEVICES = (1, 3), (2, 13)
"""DLPack's device types: ordinary and page-locked memory of the host; device memory and managed memory of CUDA."""

UINT, BFLOAT = 1, 4
"""DLPack's type codes."""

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


def refuse_negated(array: Any, argument: str) -> None:
    """Raise ArgumentError for a view such as PyTorch's ``z.conj().imag``, which is exported without its sign."""
    if callable(is_neg := getattr(array, "is_neg", None)) and is_neg():
        raise ArgumentError(
            argument, "a negated view of a tensor", "stored elements", f"Pass {argument}.resolve_neg()."
        )
