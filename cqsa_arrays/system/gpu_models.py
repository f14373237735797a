"""Known GPU models, for the times of plans, and for plans on a machine without a GPU."""

from __future__ import annotations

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


def _model(title: str, gib: float, capability: tuple[int, int], *rates: float) -> GpuModel:
    return GpuModel(f"NVIDIA {title}", int(gib * GIB), capability, *rates)


# Sources: NVIDIA's table of compute capabilities; memory as seen by CUDA programs, a little less than on data sheets.
# Rates are those of NVIDIA's data sheets (SXM boards, where there are several) and, for GeForce, of its architecture
# white papers. float64 is 1/64 of float32 on compute capabilities 8.6, 8.9 and 12.0, and 1/32 on 7.5.
MODELS = {
    "t4": _model("Tesla T4", 14.6, (7, 5), 65, 8.1, 0.25, 320),
    "rtx2080ti": _model("GeForce RTX 2080 Ti", 10.6, (7, 5), 54, 13.4, 0.42, 616),
    "a100": _model("A100 80GB", 79.2, (8, 0), 312, 19.5, 19.5, 2039),
    "a100-40gb": _model("A100 40GB", 39.5, (8, 0), 312, 19.5, 19.5, 1555),
    "a10": _model("A10", 22.0, (8, 6), 125, 31.2, 0.49, 600),
    "a40": _model("A40", 44.4, (8, 6), 150, 37.4, 0.58, 696),
    "a6000": _model("RTX A6000", 47.5, (8, 6), 155, 38.7, 0.60, 768),
    "rtx3090": _model("GeForce RTX 3090", 23.6, (8, 6), 71, 35.6, 0.56, 936),
    "l4": _model("L4", 22.0, (8, 9), 121, 30.3, 0.47, 300),
    "l40s": _model("L40S", 44.4, (8, 9), 362, 91.6, 1.43, 864),
    "rtx4090": _model("GeForce RTX 4090", 23.6, (8, 9), 165, 82.6, 1.29, 1008),
    "h100": _model("H100 80GB", 79.1, (9, 0), 989, 67, 67, 3350),
    "h200": _model("H200", 139.8, (9, 0), 989, 67, 67, 4800),
    "b200": _model("B200", 178.3, (10, 0), 2250, 75, 37, 8000),
    "rtx5090": _model("GeForce RTX 5090", 31.3, (12, 0), 210, 105, 1.64, 1792),
}

DEFAULT_MODEL = "h100"
"""The model for plans that ask for a GPU without naming a model, on a machine without one."""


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
    if (key := model_key(name)) is not None:
        return MODELS[key]

    def distance(model: GpuModel) -> tuple[int, int, int]:
        major, minor = model.capability
        return abs(major - capability[0]), abs(minor - capability[1]), abs(model.total_bytes - total_bytes)

    return min(MODELS.values(), key=distance)


def _normalized(name: str) -> str:
    # Only the A100 has the same peak rates of arithmetic on a PCIe board.
    board = "|pcie" if "a100" in name.lower() else ""
    return re.sub(rf"nvidia|geforce|tesla|sxm\d?|hbm3e?{board}|[^a-z0-9]", "", name.lower())


_KEYS = {_normalized(name): key for key, model in MODELS.items() for name in (key, model.title)}
