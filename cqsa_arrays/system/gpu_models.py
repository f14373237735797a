"""Known GPU models, for the times of plans, and for plans on a machine without a GPU."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

GIB = 1 << 30


@dataclass(frozen=True, slots=True)
class GpuModel:
    """What a plan needs to know about a GPU: memory as CUDA reports it, within 1 %, and compute capability.

    The rates are peaks without sparsity: of tensor cores with float16 operands and float32 sums, of plain float32, of
    float64 (on tensor cores, if they have it), and of the memory in GB/s.
    """

    title: str
    total_bytes: int
    capability: tuple[int, int]
    tensor_tflops: float
    float32_tflops: float
    float64_tflops: float
    bandwidth_gb: float
    multiprocessors: int


@dataclass(frozen=True, slots=True)
class GpuAttributes:
    """What the driver reports about a device. ``float64_ratio`` is the rate of float32 over that of float64."""

    multiprocessors: int
    clock_hz: float
    float64_ratio: int
    bandwidth_gb: float
    is_geforce: bool = False
    shares_ram: bool = False  # with the host, as on a Jetson or a DGX Spark


def _model(title: str, gib: float, capability: tuple[int, int], multiprocessors: int, *rates: float) -> GpuModel:
    tensor, float32, float64, bandwidth = rates
    return GpuModel(f"NVIDIA {title}", int(gib * GIB), capability, tensor, float32, float64, bandwidth, multiprocessors)


# Sources: NVIDIA's table of compute capabilities; memory as seen by CUDA programs, a little less than on data sheets.
# Rates are those of NVIDIA's data sheets (SXM boards, where there are several) and, for GeForce, of its architecture
# white papers. float64 is 1/64 of float32 on compute capabilities 8.6, 8.9 and 12.0, and 1/32 on 7.5.
MODELS = {
    "t4": _model("Tesla T4", 14.6, (7, 5), 40, 65, 8.1, 0.25, 320),
    "rtx2080ti": _model("GeForce RTX 2080 Ti", 10.6, (7, 5), 68, 54, 13.4, 0.42, 616),
    "a100": _model("A100 80GB", 79.2, (8, 0), 108, 312, 19.5, 19.5, 2039),
    "a100-40gb": _model("A100 40GB", 39.5, (8, 0), 108, 312, 19.5, 19.5, 1555),
    "a10": _model("A10", 22.0, (8, 6), 72, 125, 31.2, 0.49, 600),
    "a40": _model("A40", 44.4, (8, 6), 84, 150, 37.4, 0.58, 696),
    "a6000": _model("RTX A6000", 47.5, (8, 6), 84, 155, 38.7, 0.60, 768),
    "rtx3090": _model("GeForce RTX 3090", 23.6, (8, 6), 82, 71, 35.6, 0.56, 936),
    "l4": _model("L4", 22.0, (8, 9), 58, 121, 30.3, 0.47, 300),
    "l40s": _model("L40S", 44.4, (8, 9), 142, 362, 91.6, 1.43, 864),
    "rtx4090": _model("GeForce RTX 4090", 23.6, (8, 9), 128, 165, 82.6, 1.29, 1008),
    "h100": _model("H100 80GB", 79.1, (9, 0), 132, 989, 67, 67, 3350),
    "h200": _model("H200", 139.8, (9, 0), 132, 989, 67, 67, 4800),
    "b200": _model("B200", 178.3, (10, 0), 148, 2250, 75, 37, 8000),
    "rtx5090": _model("GeForce RTX 5090", 31.3, (12, 0), 170, 210, 105, 1.64, 1792),
}

DEFAULT_MODEL = "h100"
"""The model for plans that ask for a GPU without naming a model, on a machine without one."""


# Operations per multiprocessor and cycle, from each compute capability on: of tensor cores as in ``GpuModel``, and of
# plain float32. They are the peaks of NVIDIA's data sheets, divided by multiprocessors and clock.
_CYCLE_FLOPS = {
    (7, 5): (1024, 128),
    (8, 0): (2048, 128),
    (8, 6): (1024, 256),
    (8, 7): (2048, 256),
    (8, 9): (1024, 256),
    (9, 0): (4096, 256),
    (10, 0): (8192, 256),
    (12, 0): (1024, 256),
}
# Compute capabilities with fast float64. They have no GeForce models.
_FAST_FLOAT64 = (8, 0), (9, 0), (10, 0)
# Those whose tensor cores double the rate of float64.
_TENSOR_FLOAT64 = (8, 0), (9, 0)
# Plans provide for GPUs that are as small as a slice of an A100, and as slow as one in a laptop.
MIN_MULTIPROCESSORS = 14
MIN_CLOCK_HZ = 1.3e9


def derived_model(name: str, total_bytes: int, capability: tuple[int, int], attributes: GpuAttributes) -> GpuModel:
    """Return the rates of a device that is not in ``MODELS``.

    >>> t4 = derived_model("T4", 0, (7, 5), GpuAttributes(40, 1.59e9, 32, 320))
    >>> round(t4.tensor_tflops), round(t4.float32_tflops, 1), round(t4.float64_tflops, 2)
    (65, 8.1, 0.25)
    """
    generation = max((first for first in _CYCLE_FLOPS if first <= capability), default=min(_CYCLE_FLOPS))
    teracycles = attributes.multiprocessors * attributes.clock_hz / 1e12
    tensor, float32 = (flops * teracycles for flops in _CYCLE_FLOPS[generation])
    if attributes.is_geforce:  # they sum in float32 at half the rate
        tensor /= 2
    float64 = float32 / attributes.float64_ratio
    if capability in _TENSOR_FLOAT64 and attributes.float64_ratio == 2:
        float64 *= 2
    return GpuModel(
        name, total_bytes, capability, tensor, float32, float64, attributes.bandwidth_gb, attributes.multiprocessors
    )


def slowest_attributes(capability: tuple[int, int]) -> GpuAttributes:
    """Return the attributes of the slowest GPU of a compute capability.

    Its bandwidth is infinite, because reading all of a GPU's memory is never slow.
    """
    if capability in _FAST_FLOAT64:
        return GpuAttributes(MIN_MULTIPROCESSORS, MIN_CLOCK_HZ, 2, math.inf)
    float64_ratio = 32 if capability < (8, 0) else 64
    return GpuAttributes(MIN_MULTIPROCESSORS, MIN_CLOCK_HZ, float64_ratio, math.inf, is_geforce=True)


def model_key(text: str) -> str | None:
    """The key in ``MODELS`` for the name of a model in any usual spelling, the driver's included, or None.

    >>> model_key("NVIDIA H200"), model_key("RTX 4090"), model_key("NVIDIA A100-SXM4-40GB"), model_key("K80")
    ('h200', 'rtx4090', 'a100-40gb', None)
    """
    return _KEYS.get(_normalized(text))


def closest_model(name: str, total_bytes: int, capability: tuple[int, int]) -> GpuModel:
    """The model called ``name``, or else the one that is nearest in compute capability, and then in memory.

    >>> closest_model("NVIDIA A30", 24 * GIB, (8, 0)).title
    'NVIDIA A100 40GB'
    """
    key = model_key(name)
    if key is not None:
        return MODELS[key]

    def distance(model: GpuModel) -> tuple[int, int, int]:
        major, minor = model.capability
        return abs(major - capability[0]), abs(minor - capability[1]), abs(model.total_bytes - total_bytes)

    return min(MODELS.values(), key=distance)


def _normalized(name: str) -> str:
    """Strip a model's name of vendor, brand, board, memory type and punctuation."""
    # "PCIe" is stripped only for the A100: the other models have different peak rates on a PCIe board.
    board = "|pcie" if "a100" in name.lower() else ""
    return re.sub(rf"nvidia|geforce|tesla|sxm\d?|hbm3e?{board}|[^a-z0-9]", "", name.lower())


_KEYS = {_normalized(name): key for key, model in MODELS.items() for name in (key, model.title)}
