"""Prints the status of a job again and again, in place if standard output is a terminal."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable
from contextlib import suppress

from ..durable import JobStatus

EVERY_S = 3.0


def watch(read_status: Callable[[], JobStatus], text_of: Callable[[JobStatus], str]) -> None:
    """Print the status every ``EVERY_S`` seconds until the job is finished, or until Ctrl-C."""
    height = 0
    with suppress(KeyboardInterrupt):
        while True:
            text = text_of(status := read_status())
            # Move the cursor to the first line of the last text, and clear from there on.
            print(f"\x1b[{height}F\x1b[J{text}" if height else text, flush=True)
            if status.finished:
                return
            if sys.stdout.isatty():
                columns = shutil.get_terminal_size().columns
                height = sum(max(1, -(-len(line) // columns)) for line in text.splitlines())
            time.sleep(EVERY_S)
