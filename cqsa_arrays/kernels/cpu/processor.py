"""Finds the instruction set that kernels are compiled for, without importing LLVM."""

from __future__ import annotations

import os
import platform
from functools import lru_cache
from pathlib import Path

from .tiles import instruction_set

_CPU_INFO = Path("/proc/cpuinfo")


def this_instruction_set() -> str:
    """The tile family of this machine, for example "avx512" or "avx2". The bits of results depend on it.

    Numba's environment variables select another one. Different machines give the same bits with, for example,
    ``NUMBA_CPU_NAME=haswell NUMBA_CPU_FEATURES=+avx,+avx2,+fma``.
    """
    generic = os.environ.get("NUMBA_CPU_NAME", "").lower() == "generic"
    features = os.environ.get("NUMBA_CPU_FEATURES", "" if generic else None)
    if features is None:
        features = _features()
        if os.environ.get("NUMBA_ENABLE_AVX") == "0":
            features = ",".join(one for one in features.split(",") if not one.startswith("+avx"))
    return instruction_set(f"{platform.machine()}-", features)


def processor_name() -> str:
    """The model of this processor, or its architecture if the system does not say."""
    return _listed("model name") or platform.machine()


@lru_cache(maxsize=1)
def _features() -> str:
    """The features of this processor in LLVM's notation; empty if the system does not list them."""
    return ",".join(f"+{flag}" for flag in _listed("flags").split())


@lru_cache(maxsize=2)
def _listed(name: str) -> str:
    """What the system lists of the first processor under ``name``."""
    try:
        lines = _CPU_INFO.read_text().splitlines()
    except OSError:
        return ""
    return next((line.partition(":")[2].strip() for line in lines if line.startswith(name)), "")
