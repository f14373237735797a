"""Prepares timed runs quickly: makes their large inputs, and compiles their kernels."""

from __future__ import annotations

import math
import multiprocessing
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from types import ModuleType
from typing import Any

import numpy as np

# Large inputs repeat this many random numbers. It is a prime, so the rows repeat no sooner.
PERIOD = 1_000_003
MAX_COMPILING_PROCESSES = 12


def normal(shape: tuple[int, ...], dtype: str, seed: int = 0, xp: ModuleType = np) -> Any:
    """Return normally distributed numbers in an array of ``xp``, which is NumPy or CuPy."""
    count = min(math.prod(shape), PERIOD)
    period = np.random.default_rng(seed).standard_normal(count, "float32").astype(dtype)
    return xp.resize(xp.asarray(period), shape)


def compile_kernels(run: Callable[[Any], object], cases: Sequence[Any]) -> None:
    """Run ``cases`` in many processes, which store their kernels on disk.

    Errors are ignored, because the timed run meets them again.
    """
    processes = min(len(os.sched_getaffinity(0)), len(cases), MAX_COMPILING_PROCESSES)
    # Unlike multiprocessing.Pool, this does not wait forever for a process that has died.
    with ProcessPoolExecutor(processes, multiprocessing.get_context("spawn")) as pool:
        for case in cases:
            pool.submit(run, case)
