"""What the GPUs of a compute capability offer the kernels."""

from __future__ import annotations

AMPERE, HOPPER = (8, 0), (9, 0)
MAX_MULTIPROCESSORS = 160  # the largest number that plans provide for
RESIDENT_WARPS = 8  # the warps that keep one multiprocessor busy
# Shared memory that one block may use, by compute capability; all others allow at least 99 KiB.
_SHARED_KIB = {(7, 5): 64, (8, 0): 163, (8, 7): 163, (9, 0): 227, (10, 0): 227, (10, 3): 227, (11, 0): 227}
_USUAL_SHARED_KIB = 99


def shared_limit_bytes(capability: tuple[int, int]) -> int:
    """Return the shared memory that one block may use.

    >>> shared_limit_bytes((8, 6))
    101376
    """
    return 1024 * _SHARED_KIB.get(capability, _USUAL_SHARED_KIB)


def has_products(dtype: str, capability: tuple[int, int]) -> bool:
    """Return whether ``dtype`` has 16 bits and tensor cores multiply it."""
    return dtype == "float16" or (dtype == "bfloat16" and capability >= AMPERE)
