"""The processor that code is compiled for, from Numba's environment variables."""

from __future__ import annotations

import os
from functools import lru_cache
from typing import NamedTuple

from llvmlite import binding


class Target(NamedTuple):
    """LLVM's names for a system, a processor, and its features ("+avx2,-avx512f,...")."""

    triple: str
    processor: str
    features: str


@lru_cache(maxsize=1)
def target() -> Target:
    """Return this machine, as overridden by ``NUMBA_CPU_NAME``, ``NUMBA_CPU_FEATURES`` and ``NUMBA_ENABLE_AVX``."""
    processor = os.environ.get("NUMBA_CPU_NAME", binding.get_host_cpu_name())
    features = os.environ.get("NUMBA_CPU_FEATURES", "" if processor.lower() == "generic" else _host_features())
    return Target(binding.get_process_triple(), processor, features)


def _host_features() -> str:
    try:
        features: str = binding.get_host_cpu_features().flatten()
    except RuntimeError:  # LLVM cannot tell on some systems
        return ""
    return features if os.environ.get("NUMBA_ENABLE_AVX") != "0" else features.replace("+avx", "-avx")
