"""PTX of the library's kernels, for tests that launch them in the emulator without CuPy."""

from __future__ import annotations

import functools

from cqsa_arrays.kernels.cuda.source import flattened
from cqsa_arrays.kernels.cuda.variant import Variant
from support.nvrtc import compile_ptx


@functools.lru_cache(maxsize=32)
def compiled_text(variant: Variant, text: str | None = None) -> str:
    """PTX of a kernel, or of another ``text`` with its options."""
    return compile_ptx(text or flattened(variant.path), variant.architecture or "sm_90", variant.options)
