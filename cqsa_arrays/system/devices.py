"""Choose the device that computes: the CPU or a GPU. CuPy is imported only when a GPU may be used."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from .errors import ArgumentError, DeviceError
from .gpu_health import INSTALL_CUPY, MIN_CAPABILITY, NO_CUPY, Obstacle, cupy_obstacle, kernel_obstacle
from .gpu_models import DEFAULT_MODEL, MODELS, GpuAttributes, GpuModel, closest_model, derived_model, model_key
from .gpu_scope import USE_THE_CPU
from .wording import Choice, Phrase, joined_words, type_phrase

logger = logging.getLogger("cqsa_arrays")
_EXPECTED = "'auto', 'cpu', 'cuda', 'cuda:<number>' or a list of these"
_LEAVE_OUT = "Leave it out to let the library choose."
# "auto" sends host data to a GPU only if the call has at least this many operations, in total and per copied byte.
# For the total, a CPU needs a few milliseconds, which is the start-up time of the GPU's pipeline. For the operations
# per byte, it needs about as long as the copy. Both are constants, so that the same call gives the same bits.
MIN_GPU_FLOPS = 2_000_000_000
MIN_GPU_FLOPS_PER_BYTE = 32
# cudaDevAttrClockRate, MemoryClockRate, GlobalMemoryBusWidth, SingleToDoublePrecisionPerfRatio and Integrated.
_ATTRIBUTES = 13, 36, 37, 87, 18
SHARED_RAM_GB = 100.0  # memory bandwidth in GB/s, if the driver does not report it


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU: its number, model, memory in bytes and compute capability. ``index`` is None for a model without a device.

    ``name`` is how ``device=`` names it. ``attributes`` are None unless a driver has reported them.
    """

    index: int | None
    model: str
    total_bytes: int
    capability: tuple[int, int]
    attributes: GpuAttributes | None = None

    @property
    def rates(self) -> GpuModel:
        """The rates of its model. An unlisted model gets them from its attributes, or else from the nearest model."""
        if self.attributes is None or model_key(self.model) is not None:
            return closest_model(self.model, self.total_bytes, self.capability)
        return derived_model(self.model, self.total_bytes, self.capability, self.attributes)

    @property
    def shares_ram(self) -> bool:
        """Whether its memory is that of the host."""
        return self.attributes is not None and self.attributes.shares_ram

    @property
    def kind(self) -> tuple[str, int, tuple[int, int]]:
        """Model, memory and capability. GPUs of one kind compute the same bits with the same plan."""
        return self.model, self.total_bytes, self.capability

    @property
    def name(self) -> str:
        return f"cuda:{model_key(self.model) if self.index is None else self.index}"


def gpu_pays(flops: int, copied_bytes: int) -> bool:
    """Whether ``flops`` operations are worth starting a GPU, and copying ``copied_bytes`` to and from it."""
    return flops >= MIN_GPU_FLOPS and flops >= MIN_GPU_FLOPS_PER_BYTE * copied_bytes


def resolve_device(device: object, here: int | None) -> Gpu | None:
    """Return the GPU that computes, or None for the CPU.

    ``here`` is the number of the GPU that holds the result or, failing that, an input; the computation runs there. If
    there is none, "auto" selects the first GPU that can be used, or else the CPU. Raises ArgumentError or DeviceError
    for a device that does not exist or cannot be used.
    """
    match = re.fullmatch(r"cuda(?::(\d+))?", device) if isinstance(device, str) else None
    if device not in ("auto", "cpu") and match is None:
        raise _unknown_device_error(device)
    index = int(match[1]) if match and match[1] else None  # the number in "cuda:1"
    if here is not None:
        if device == "cpu" or index not in (None, here):
            remedy = "Leave the device out, or copy the arrays to the host first."
            found = f"{device!r} with arrays on cuda:{here}"
            sentence = f"it is {device!r}, but the arrays are on cuda:{here}"
            raise ArgumentError("device", found, f"'cuda:{here}'", remedy, sentence=sentence)
        return _require_usable(here)
    if device == "cpu":
        return None
    if index is not None:
        return _require_usable(index)
    # The device is "auto" or "cuda": take the first usable GPU.
    is_auto = match is None
    if is_auto and cupy_obstacle() is NO_CUPY:  # CuPy is not installed, which needs no warning
        return None
    usable = usable_gpus()
    if usable:
        return usable[0]
    if not is_auto:
        return _require_usable(0)  # raises an error that says why no GPU is usable
    obstacle = cupy_obstacle() or kernel_obstacle(describe_gpu(0).capability)
    if obstacle is not None and not obstacle.ordinary:  # an ordinary one only means that there is no GPU
        warn_of_cpu(obstacle)
    return None


@lru_cache
def warn_of_cpu(obstacle: Obstacle) -> None:
    """Log once that "auto" takes the CPU because of ``obstacle``."""
    logger.warning("computing on the CPU, because no GPU can be used: %s. %s", obstacle.cause, obstacle.remedy)


def resolve_devices(device: object, here: int | None, *, planned: bool = False) -> tuple[Gpu, ...]:
    """Return the GPUs that compute together; none for the CPU.

    "cuda" stands for all GPUs like the first one. "cuda:0,cuda:1", or a list of such names, stands for these; a GPU
    that is named twice computes two lanes at a time. Other names are those of ``resolve_device``, or of
    ``planned_device`` if the run is only ``planned``. Raises ArgumentError for GPUs of different kinds, which would
    give different bits. ``here`` is the number of the GPU that holds the caller's arrays, if any.
    """
    resolve = planned_device if planned else resolve_device
    names = device.split(",") if isinstance(device, str) else device
    if not isinstance(names, (list, tuple)) or not names:
        names = [device]
    if len(names) == 1:
        first = resolve(names[0], here)
        if first is None:
            return ()
        # Only "cuda" asks for more GPUs. Arrays on a GPU are computed there, and a model (no index) is no device.
        if device != "cuda" or here is not None or first.index is None:
            return (first,)
        return (first, *(other for other in gpus() if other.index != first.index and other.kind == first.kind))
    resolved = [resolve(name.strip() if isinstance(name, str) else name, None) for name in names]
    named = [gpu for gpu in resolved if gpu is not None]
    includes_cpu = len(named) < len(resolved)
    if includes_cpu or len({gpu.kind for gpu in named}) > 1:
        kinds = ", ".join("the CPU" if gpu is None else f"{gpu.name} ({gpu.model})" for gpu in resolved)
        remedy = "To add other devices, start separate workers with cqsa lane."
        sentence = f"a list must name GPUs of one kind, but this one has {kinds}"
        raise ArgumentError("device", kinds, "GPUs of one kind", remedy, sentence=sentence)
    return tuple(named)


def planned_device(device: object, here: int | None) -> Gpu | None:
    """Like ``resolve_device``, for a plan that is not run.

    "cuda:h200" then names a model, and "cuda" the default model if there is no GPU.
    """
    if not isinstance(device, str) or not device.startswith("cuda") or here is not None:
        return resolve_device(device, here)
    names_real_gpu = re.fullmatch(r"cuda(:\d+)?", device)
    if names_real_gpu and gpus():
        return resolve_device(device, here)
    key = DEFAULT_MODEL if names_real_gpu else model_key(device.removeprefix("cuda:"))
    if key is None:
        raise _unknown_device_error(device)
    return Gpu(None, MODELS[key].title, MODELS[key].total_bytes, MODELS[key].capability)


def _unknown_device_error(device: object) -> ArgumentError:
    """The error for a device that does not exist, or that is only a model."""
    if not isinstance(device, str):
        return ArgumentError("device", type_phrase(device), _EXPECTED, _LEAVE_OUT)
    _, colon, model = device.partition("cuda:")
    if not colon or not model[:1].isalpha():
        return ArgumentError("device", repr(device), _EXPECTED, _LEAVE_OUT)
    if model_key(model) is not None:
        remedy = "To compute, name a GPU of this machine, such as 'cuda:0'."
        sentence = f"{device!r} names a GPU model, which only a plan accepts"
        return ArgumentError("device", repr(device), _EXPECTED, remedy, sentence=sentence)
    models = ", ".join(f"cuda:{key}" for key in MODELS)
    return ArgumentError("device", repr(device), f"{_EXPECTED}", f"A plan also accepts these models: {models}.")


def gpus() -> list[Gpu]:
    """All GPUs that CuPy finds. The list is empty if CuPy, the driver or a GPU is missing or broken."""
    if cupy_obstacle() is not None:
        return []
    import cupy

    return [describe_gpu(index) for index in range(cupy.cuda.runtime.getDeviceCount())]


def usable_gpus() -> list[Gpu]:
    """The GPUs for which the kernels can be compiled."""
    return [gpu for gpu in gpus() if kernel_obstacle(gpu.capability) is None]


def _require_usable(index: int) -> Gpu:
    """Return GPU ``index``. Raises ArgumentError or DeviceError, with the reason, if it cannot be used."""
    present = gpus()
    if present and index >= len(present):
        expected = f"one of {', '.join(gpu.name for gpu in present)}"
        sentence = f"there is no cuda:{index}"
        remedy = f"This machine has {joined_words([gpu.name for gpu in present])}."
        raise ArgumentError("device", f"no GPU with the number {index}", expected, remedy, sentence=sentence)
    obstacle = cupy_obstacle() or kernel_obstacle(present[index].capability)
    if obstacle is None:
        return present[index]
    if obstacle is NO_CUPY:
        expected = f"the package cupy, for cuda:{index}"
        sentence = "a GPU needs CuPy, which is not installed"
        install = Phrase.of("Pass ", Choice("device", "cpu"), f", or install it: {INSTALL_CUPY}.")
        raise ArgumentError("device", "an installation without CuPy", expected, install, sentence=sentence)
    if present and present[index].capability < MIN_CAPABILITY:
        capability = ".".join(map(str, present[index].capability))
        found = f"cuda:{index} of compute capability {capability}"
        sentence = f"cuda:{index} has compute capability {capability}, but the kernels need 7.5 or newer"
        raise ArgumentError("device", found, "7.5 or newer", USE_THE_CPU, sentence=sentence)
    advice = Phrase.of(f"{obstacle.remedy} ", USE_THE_CPU)
    raise DeviceError(Choice("device"), f": cuda:{index} was requested, but {obstacle.cause}. ", advice)


@lru_cache
def describe_gpu(index: int) -> Gpu:
    """Return GPU ``index``, which must exist."""
    import cupy

    properties = cupy.cuda.runtime.getDeviceProperties(index)
    capability = properties["major"], properties["minor"]
    return Gpu(
        index, properties["name"].decode(), properties["totalGlobalMem"], capability, _attributes(index, properties)
    )


def _attributes(index: int, properties: dict[str, Any]) -> GpuAttributes | None:
    """Return the attributes of GPU ``index``; None if its driver does not report them all."""
    import cupy

    multiprocessors = properties.get("multiProcessorCount")
    if not multiprocessors:
        return None
    clock_khz, memory_khz, bus_bits, float64_ratio, is_integrated = (
        cupy.cuda.runtime.deviceGetAttribute(attribute, index) for attribute in _ATTRIBUTES
    )
    if not (clock_khz and float64_ratio):
        return None
    # Memory transfers twice in a cycle. A GPU without memory of its own may report no clock.
    bandwidth_gb = 2 * memory_khz * bus_bits / 8e6 or SHARED_RAM_GB
    is_geforce = b"GeForce" in properties["name"]
    return GpuAttributes(multiprocessors, 1e3 * clock_khz, float64_ratio, bandwidth_gb, is_geforce, bool(is_integrated))
