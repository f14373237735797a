"""Import GPU arrays of any library as CuPy arrays over the same memory, on the same GPU.

Work on an imported array is ordered after the work that computes it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np

from ...system.errors import ArgumentError
from ...system.gpu_capture import refuse_in_capture
from ...system.gpu_health import cupy_obstacle
from ...system.gpu_scope import gpu_scope, is_cupy, to_host
from ...system.wording import type_phrase
from ..metadata.conventions import library_of
from .dlpack import CUDA_DEVICES, DLPACK_ERRORS, check_exportable, import_dlpack
from .wrappers import without_unit


def is_on_gpu(array: Any) -> bool:
    """Whether ``array``, of any library, is in the memory of an NVIDIA GPU."""
    if type(array) is np.ndarray:  # a view of managed memory reports a GPU, but is used as a host array
        return False
    if library_of(array) == "h5netcdf":  # it looks for attributes in its file, and raises if that is closed
        return False
    with suppress(*DLPACK_ERRORS):
        return array.__dlpack_device__()[0] in CUDA_DEVICES
    try:
        return hasattr(array, "__cuda_array_interface__")
    except DLPACK_ERRORS:  # it has the interface, but refuses to be exported
        return True


def as_numpy(array: Any, argument: str) -> np.ndarray:
    """Like ``numpy.asarray``, but an array on a GPU is copied to the host. Raises as ``as_cupy`` does."""
    array = without_unit(array)
    if not is_on_gpu(array):
        return np.asarray(array)
    if not is_cupy(array) and hasattr(array, "__array__"):  # JAX copies by itself, and needs no CuPy
        with suppress(*DLPACK_ERRORS):
            return np.asarray(array)
    return np.asarray(to_host(as_cupy(array, argument)))


def as_cupy(array: Any, argument: str) -> Any:
    """Return ``array``, which ``is_on_gpu``, as a CuPy array. Raises ArgumentError, naming ``argument``.

    Later work on CuPy's current stream of that GPU follows the work that computes the array. DLPack is tried first,
    because it always orders the streams; PyTorch's CUDA array interface names no stream.
    """
    if is_cupy(array):
        return array
    check_exportable(array, argument)
    kind = f"{type_phrase(array)} on a GPU"
    copy_it = f"copy the array with {argument}.get() or {argument}.cpu() first."
    obstacle = cupy_obstacle()  # why CuPy cannot use a GPU, or None
    if obstacle is not None:
        expected = f"an array on the host, as {obstacle.cause}"
        sentence = f"it is {kind}, but {obstacle.cause}"
        raise ArgumentError(argument, kind, expected, f"{obstacle.remedy} Or {copy_it}", sentence=sentence)
    refuse_in_capture("waits for the stream of another library", f"Convert {argument} to CuPy before the capture.")
    errors = []
    converters = (_from_dlpack, _from_interface) if hasattr(array, "__dlpack__") else (_from_interface,)
    for convert in converters:
        try:
            return convert(array)
        except (*DLPACK_ERRORS, KeyError) as error:
            errors.append(error)
    # PyTorch does not export a tensor that requires gradients.
    remedy = f"Pass {argument}.detach()." if hasattr(array, "detach") else f"Convert it, or {copy_it}"
    expected = "an array with DLPack or the CUDA array interface"
    found = f"{kind} that cannot be converted ({errors[0]})"
    sentence = f"it is {kind}, which CuPy cannot convert ({errors[0]})"
    raise ArgumentError(argument, found, expected, remedy, sentence=sentence) from errors[0]


def _from_dlpack(array: Any) -> Any:
    import cupy

    with gpu_scope(array.__dlpack_device__()[1]):
        return import_dlpack(array, cupy.from_dlpack)


def _from_interface(array: Any) -> Any:
    import cupy

    address = array.__cuda_array_interface__["data"][0]  # 0 for an empty array
    # With another device current, cupy.asarray would copy the array there.
    with gpu_scope(cupy.cuda.runtime.pointerGetAttributes(address).device if address else None) as device:
        if hasattr(array, "__dlpack__"):  # DLPack refused CuPy's stream, so nothing waits for the producer's stream
            device.synchronize()
        return cupy.asarray(array)
