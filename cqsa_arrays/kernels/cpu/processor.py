"""Finds the instruction set that kernels are compiled for, on Linux without importing LLVM."""

from __future__ import annotations

import os
import platform
from typing import TYPE_CHECKING

from ...system.lazy_loading import LazyModule
from ...system.platforms import host
from .tiles import instruction_set

if TYPE_CHECKING:
    from ...system import llvm_target
else:
    llvm_target = LazyModule("...system.llvm_target", __package__)


def this_instruction_set() -> str:
    """Return the tile family of this machine, for example "avx512" or "avx2". The bits of results depend on it.

    Numba's environment variables select another one. Different machines give the same bits with, for example,
    ``NUMBA_CPU_NAME=haswell NUMBA_CPU_FEATURES=+avx,+avx2,+fma``.
    """
    generic = os.environ.get("NUMBA_CPU_NAME", "").lower() == "generic"
    features = os.environ.get("NUMBA_CPU_FEATURES", "" if generic else None)
    if features is None:
        flags = host.processor_flags()
        if flags is None:
            target = llvm_target.target()
            return instruction_set(target.triple, target.features)
        features = ",".join(f"+{flag}" for flag in flags)
        if os.environ.get("NUMBA_ENABLE_AVX") == "0":
            features = ",".join(feature for feature in features.split(",") if not feature.startswith("+avx"))
    return instruction_set(f"{platform.machine().lower()}-", features)


def processor_name() -> str:
    """Return the model of this processor, or its architecture if the system does not say."""
    return host.processor_name()
