"""One CUDA kernel as it is compiled and launched."""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from pathlib import Path

from .call import ELEMENT_KINDS
from .capabilities import RESIDENT_WARPS, shared_limit_bytes

FORWARD = "forward.cu"  # the general kernel, for any problem
ROWS = "rows.cu"  # a row for each thread
WINDOW = "window.cu"  # each thread walks the window of one cell in a grid
FEW = "few.cu"  # few rows, on tensor cores
FEW_PLAIN = "few_plain.cu"  # few rows, without tensor cores
MERGE = "merge.cu"  # the second launch, if keys are divided
# The macro of a kernel for distances with the same bandwidth for all coordinates.
ONE_FACTOR = "ONE_FACTOR=1"
# Vectors are padded with zeros, in shared memory, to the next of these lengths.
PADDED = (32, 64, 96, 128, 192, 256)
# Keys that are accumulated from zero before their sums are added to the launch's; see ``Variant.span_keys``.
# Before compute capability 9.0, tensor cores keep one bit less, so the kernels that run there have half the span.
SPAN_KEYS = {
    "half.cu": 16384,
    "hopper.cu": 32768,
    FEW: 16384,
    FEW_PLAIN: 768,
    "split.cu": 2048,
    "split_wide.cu": 1024,
    "double.cu": 512,
}

_METHODS = {
    "half.cu": "products on tensor cores",
    "hopper.cu": "products on tensor cores by groups of warps",
    "split.cu": "products on tensor cores by pairs of float16",
    "split_wide.cu": "products on tensor cores by pairs of TF32",
    "double.cu": "products on tensor cores where they have float64",
    ROWS: "a row for each thread",
    FEW: "few rows against many keys",
    FEW_PLAIN: "few rows against many keys, by plain arithmetic",
    MERGE: "merges parts of the keys",
}


@dataclass(frozen=True, slots=True)
class Variant:
    """One kernel as it is compiled and launched.

    Registers are limited so that ``blocks`` thread blocks fit a multiprocessor. ``stages`` is as in ``BlockShape``.
    """

    source: str
    element: str
    head_dim: int
    value_dim: int
    block_rows: int
    block_keys: int
    warps: int
    shared_bytes: int
    blocks: int = 0
    stages: int = 0
    hook: tuple[str, ...] = ()  # macros of score.cuh

    def __str__(self) -> str:
        """Describe the kernel, as plans show it."""
        if self.source == WINDOW:  # it has no tiles
            return f"{self.source}, each thread walks the window of one cell"
        method = _METHODS[self.source]
        return f"{self.source}, {method}, {self.block_rows} rows x {self.block_keys} keys at once"

    @property
    def path(self) -> Path:
        """The ``source`` file, in the folder ``csrc`` beside the module of its class."""
        return Path(inspect.getfile(type(self))).with_name("csrc") / self.source

    @property
    def span_keys(self) -> int:
        """Keys that are accumulated from zero: whole tiles, because the kernel would hang on an incomplete one.

        The error of a sum of equal terms, all rounded the same way, grows with their number, and faster on tensor
        cores, which truncate. Adding up the sums of short spans keeps more digits.
        """
        return SPAN_KEYS.get(self.source, 32768) // self.block_keys * self.block_keys

    @property
    def architecture(self) -> str | None:
        """The architecture to compile for, if the kernel needs instructions of a single GPU generation, or None."""
        return "sm_90a" if self.source == "hopper.cu" else None

    @property
    def shares_registers(self) -> bool:
        """Whether warps hand registers to each other, so a block needs all registers of a multiprocessor."""
        return self.source == "hopper.cu"

    @property
    def uses_maps(self) -> bool:
        """Whether the kernel copies through tensor maps, which are its second argument."""
        return self.source == "hopper.cu"

    @property
    def needs_alignment(self) -> bool:
        """Whether every vector must start at a multiple of 16 bytes and be a multiple of 16 bytes long."""
        return self.source in ("hopper.cu", FEW, FEW_PLAIN)

    @property
    def threads(self) -> int:
        return 32 * self.warps

    def resident_blocks(self, capability: tuple[int, int]) -> int:
        """Return how many thread blocks keep one multiprocessor busy, or fewer if its shared memory is too small."""
        fitting = shared_limit_bytes(capability) // max(1, self.shared_bytes)
        return max(1, min(RESIDENT_WARPS // self.warps, fitting))

    @property
    def options(self) -> tuple[str, ...]:
        """The compiler options, without the architecture."""
        arithmetic = "double" if self.element == "float64" else "float"
        defines: dict[str, object] = {"ELEMENT": ELEMENT_KINDS[self.element], "ARITHMETIC": arithmetic}
        if self.source != MERGE:
            defines |= {"HEAD_DIM": self.head_dim, "VALUE_DIM": self.value_dim}
            defines |= {"BLOCK_ROWS": self.block_rows, "BLOCK_KEYS": self.block_keys}
            defines |= {"WARPS": self.warps, "SHARED_BYTES": self.shared_bytes}
            if self.blocks:
                defines["BLOCKS"] = self.blocks
            if self.stages:
                defines["STAGES"] = self.stages
        return (
            "-std=c++17",
            "-default-device",  # before 13.2, NVRTC takes a lambda with an ``auto`` parameter for a host function
            "-ftz=true",  # as CuPy compiles
            *(f"-D{name}={value}" for name, value in defines.items()),
            *(f"-D{macro}" for macro in self.hook),
        )
