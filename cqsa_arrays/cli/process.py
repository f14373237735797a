"""Memory limits of the command's process: reserve little besides the budget, and report refused memory in one line."""

from __future__ import annotations

import errno
import mmap
import os
import sys
import threading

# ulimit -d counts the whole stack that a thread reserves, by default 8 MiB. Our threads use 0.1 MiB of it.
STACK_BYTES = 1 << 20
# Memory that Python and the libraries of a job reserve. With less, each would fail to load with its own message.
LIBRARIES_BYTES = 96 << 20
# Messages of errors that mean refused memory but are not MemoryError: from loading libraries and starting threads.
REFUSALS = ("failed to map segment", "cannot allocate memory", "can't start new thread")


def limit_reservations() -> None:
    """Limit the memory that threads and OpenBLAS reserve. Raises MemoryError if the libraries of a job would not fit.

    OpenBLAS, which NumPy loads, reserves 40 MiB for every processor. Jobs do not use it: they have their own kernels.
    If NumPy is already loaded, the process belongs to somebody else, and nothing is changed.
    """
    if "numpy" not in sys.modules:
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
        threading.stack_size(STACK_BYTES)
        mmap.mmap(-1, LIBRARIES_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS).close()


def memory_was_refused(error: BaseException | None) -> bool:
    """Return whether ``error`` or one of its causes means that the system refused memory.

    >>> memory_was_refused(MemoryError()), memory_was_refused(ImportError("x.so: failed to map segment"))
    (True, True)
    """
    while error is not None:
        if isinstance(error, MemoryError) or getattr(error, "errno", None) == errno.ENOMEM:
            return True
        if any(text in str(error).lower() for text in REFUSALS):
            return True
        error = error.__cause__ or error.__context__
    return False


def refusal_message(error: BaseException) -> str:
    """Return a message about refused memory: what was asked for, if that is known, and what to do."""
    details = " ".join(str(error).split()) if isinstance(error, MemoryError) else ""
    return f"{details or 'the system refused memory'}. Raise the memory limit of this process, or lower --memory."
