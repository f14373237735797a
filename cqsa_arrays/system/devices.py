"""Choose the device that computes: the CPU or a GPU. CuPy is imported only when a GPU may be used."""

from __future__ import annotations

import importlib.util
import re
from dataclasses import dataclass
from functools import lru_cache

from .errors import ArgumentError, DeviceError
from .gpu_models import DEFAULT_MODEL, MODELS, model_key
from .wording import Choice, Phrase

MIN_CAPABILITY = (8, 0)
_EXPECTED = "'auto', 'cpu', 'cuda', 'cuda:<number>' or a list of these"
_ON_THE_CPU = Choice("device", "cpu")
_LEAVE_OUT = "Leave it out to let the library choose."
CUPY_WHEELS = ("cupy-cuda13x", "cupy-cuda12x")
_INSTALL = Phrase.of(
    f"Install it with pip install {CUPY_WHEELS[0]} (or {CUPY_WHEELS[1]}), or pass ", _ON_THE_CPU, "."
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU: its number, model, memory in bytes and compute capability. ``index`` is None for a model without a device.

    ``name`` is how ``device=`` names it.
    """

    index: int | None
    model: str
    total_bytes: int
    capability: tuple[int, int]

    @property
    def kind(self) -> tuple[str, int, tuple[int, int]]:
        """What is equal for GPUs that compute the same bits in the same plan."""
        return self.model, self.total_bytes, self.capability

    @property
    def name(self) -> str:
        return f"cuda:{model_key(self.model) if self.index is None else self.index}"


def resolve_device(device: object, here: int | None) -> Gpu | None:
    """Return the GPU that computes, or None for the CPU.

    ``here`` is the number of the GPU that holds the result or, failing that, an input; the computation runs there. If
    there is none, "auto" selects GPU 0 if CuPy finds it and it is new enough. Raises ArgumentError for a device that
    does not exist or cannot be used.
    """
    match = re.fullmatch(r"cuda(?::(\d+))?", device) if isinstance(device, str) else None
    if device not in ("auto", "cpu") and match is None:
        raise _unknown(device)
    if here is not None and (device == "cpu" or (match and match[1] and int(match[1]) != here)):
        remedy = "To compute on another device, copy the arrays."
        raise ArgumentError("device", f"{device!r} with arrays on cuda:{here}", f"'cuda:{here}'", remedy)
    if device == "cpu":
        return None
    if here is not None:
        return _usable(here)
    if match:
        return _usable(int(match[1] or 0))
    if importlib.util.find_spec("cupy") is None:
        return None
    usable = [gpu for gpu in gpus()[:1] if gpu.capability >= MIN_CAPABILITY]
    return usable[0] if usable else None


def resolve_devices(device: object, here: int | None, *, planned: bool = False) -> tuple[Gpu, ...]:
    """Return the GPUs that compute together; none for the CPU.

    "cuda" stands for all GPUs like the first one. "cuda:0,cuda:1", or a list of such names, stands for these; a GPU
    that is named twice computes two lanes at a time. Other names are those of ``resolve_device``, or of
    ``planned_device`` if the run is only ``planned``. Raises ArgumentError for GPUs of different kinds, which would
    give different bits.
    """
    resolve = planned_device if planned else resolve_device
    names = device.split(",") if isinstance(device, str) else device
    if not isinstance(names, (list, tuple)) or len(names) < 2:
        first = resolve(names[0] if isinstance(names, (list, tuple)) and names else device, here)
        if device != "cuda" or here is not None or first is None or first.index is None:
            return () if first is None else (first,)
        return (first, *(other for other in gpus() if other.index != first.index and other.kind == first.kind))
    found = [resolve(name.strip() if isinstance(name, str) else name, None) for name in names]
    named = [gpu for gpu in found if gpu is not None]
    if len(named) < len(found) or len({gpu.kind for gpu in named}) > 1:
        kinds = ", ".join("the CPU" if gpu is None else f"{gpu.name} ({gpu.model})" for gpu in found)
        remedy = "Workers of their own may use other devices: see cqsa lane."
        raise ArgumentError("device", kinds, "GPUs of one kind", remedy)
    return tuple(named)


def planned_device(device: object, here: int | None) -> Gpu | None:
    """Like ``resolve_device``, for a plan that is not run.

    "cuda:h200" then names a model, and "cuda" the default model if there is no GPU.
    """
    if not isinstance(device, str) or not device.startswith("cuda") or here is not None:
        return resolve_device(device, here)
    if re.fullmatch(r"cuda(:\d+)?", device):
        return resolve_device(device, here) if gpus() else _modelled(DEFAULT_MODEL)
    key = model_key(device.removeprefix("cuda:"))
    if key is None:
        raise _unknown(device)
    return _modelled(key)


def _modelled(key: str) -> Gpu:
    model = MODELS[key]
    return Gpu(None, model.title, model.total_bytes, model.capability)


def _unknown(device: object) -> ArgumentError:
    """The error for a device that does not exist, or that is only a model."""
    if not isinstance(device, str):
        return ArgumentError("device", f"type {type(device).__name__}", _EXPECTED, _LEAVE_OUT)
    _, colon, model = device.partition("cuda:")
    if not colon or not model[:1].isalpha():
        return ArgumentError("device", repr(device), _EXPECTED, _LEAVE_OUT)
    if model_key(model) is not None:
        remedy = "A model can only be planned for; to compute, name a GPU of this machine."
        return ArgumentError("device", repr(device), _EXPECTED, remedy)
    return ArgumentError("device", repr(device), f"{_EXPECTED}; for a plan {_models()}", _LEAVE_OUT)


def _models() -> str:
    return f"also a model: {', '.join(f'cuda:{key}' for key in MODELS)}"


def gpus() -> list[Gpu]:
    """All GPUs that CuPy finds. The list is empty if CuPy, the driver or a GPU is missing."""
    if importlib.util.find_spec("cupy") is None:
        return []
    try:
        import cupy
    except ImportError:  # installed, but its libraries are not
        return []
    try:
        count = cupy.cuda.runtime.getDeviceCount()
    except cupy.cuda.runtime.CUDARuntimeError:
        return []
    return [_describe(index) for index in range(count)]


def _usable(index: int) -> Gpu:
    if importlib.util.find_spec("cupy") is None:
        raise ArgumentError("device", f"cuda:{index} without CuPy", "the package cupy", _INSTALL)
    found = gpus()
    if not found:
        raise DeviceError(
            Choice("device"), f": cuda:{index} was requested, but CuPy finds no GPU: {why_no_gpu()}. Pass ",
            _ON_THE_CPU, ".",
        )  # fmt: skip
    if index >= len(found):
        expected = f"one of {', '.join(gpu.name for gpu in found)}"
        raise ArgumentError("device", f"cuda:{index}", expected, "Pass one of these.")
    if found[index].capability < MIN_CAPABILITY:
        capability = ".".join(map(str, found[index].capability))
        remedy = Phrase.of("Pass ", _ON_THE_CPU, ".")
        raise ArgumentError("device", f"cuda:{index} of compute capability {capability}", "8.0 or newer", remedy)
    return found[index]


def why_no_gpu() -> str:
    """Return why ``gpus`` finds none."""
    if importlib.util.find_spec("cupy") is None:
        return "CuPy is not installed"
    try:
        import cupy
    except ImportError as error:
        return str(error)
    try:
        cupy.cuda.runtime.getDeviceCount()
    except cupy.cuda.runtime.CUDARuntimeError as error:
        return str(error)
    return "there is none"


@lru_cache
def _describe(index: int) -> Gpu:
    import cupy

    properties = cupy.cuda.runtime.getDeviceProperties(index)
    return Gpu(
        index, properties["name"].decode(), properties["totalGlobalMem"], (properties["major"], properties["minor"])
    )
