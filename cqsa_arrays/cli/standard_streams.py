"""Standard streams that are closed or full. They change neither the work nor the exit code, and cause no traceback."""

from __future__ import annotations

import os
import sys
from contextlib import suppress


def replace_closed_streams() -> None:
    """Open the null device for each standard stream that is closed, as daemons and some schedulers leave them.

    Otherwise the next file that is opened would get the descriptor of that stream, and libraries would print into it.
    """
    for name in ("stdin", "stdout", "stderr"):  # in this order: open() takes the lowest free descriptor
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "r" if name == "stdin" else "w"))  # noqa: SIM115 - never closed


def print_error(text: str) -> None:
    """Print ``text`` to standard error; do nothing if that fails."""
    with suppress(OSError):
        print(text, file=sys.stderr)


def flush_streams() -> None:
    """Flush standard output and error, and discard what cannot be written.

    Otherwise Python would try again when it exits, and replace our exit code.
    """
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            with suppress(OSError):  # a stream without a file descriptor
                null = os.open(os.devnull, os.O_WRONLY)
                os.dup2(null, stream.fileno())
                os.close(null)
