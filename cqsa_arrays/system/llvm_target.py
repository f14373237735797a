"""The processor that Numba compiles for, from its documented settings."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, NamedTuple

import numba
from llvmlite import binding

settings: Any = numba.config  # from the environment; Numba reads it when it is imported


class Target(NamedTuple):
    """LLVM's names for a system, a processor, and its features ("+avx2,-avx512f,...")."""

    triple: str
    processor: str
    features: str


@lru_cache(maxsize=1)
def target() -> Target:
    """Return this machine, or what ``NUMBA_CPU_NAME``, ``NUMBA_CPU_FEATURES`` and ``NUMBA_ENABLE_AVX`` make of it."""
    processor = binding.get_host_cpu_name() if settings.CPU_NAME is None else settings.CPU_NAME
    features = _host_features() if settings.CPU_FEATURES is None else settings.CPU_FEATURES
    return Target(binding.get_process_triple(), processor, features)


def _host_features() -> str:
    try:
        features: str = binding.get_host_cpu_features().flatten()
    except RuntimeError:  # LLVM cannot tell on some systems
        return ""
    return features if settings.ENABLE_AVX else features.replace("+avx", "-avx")
