"""Name what the bits of the Numba kernel depend on, so that a job can be bound to it."""

from __future__ import annotations

import hashlib
import re

import numpy as np

from ..cpu.processor import this_instruction_set

# The record of a job holds 32 characters for the whole name.
_MAX_MODEL_CHARACTERS = 18


def numba_target() -> str:
    """Return the instruction set, the processor model and a hash of the libraries, such as "avx2-znver3-5c1e07".

    The loops let LLVM reorder their sums, and the order that it picks depends on the model and on LLVM's version. The
    kernel also calls NumPy's exp and log, which NumPy selects by the processor, whatever Numba compiles for.
    """
    import llvmlite  # slow to load, and the planning of other kernels does not need it

    from ...system.llvm_target import target

    model = re.sub(r"[^\w.-]", "", target().processor)[:_MAX_MODEL_CHARACTERS]
    samples = np.arange(1, 1 << 14) / 997
    libraries = hashlib.sha256(llvmlite.__version__.encode())
    libraries.update(np.exp(-samples).tobytes())
    libraries.update(np.log(samples).tobytes())
    return f"{this_instruction_set()}-{model}-{libraries.hexdigest()[:6]}"
