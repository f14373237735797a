"""Check that no state file has two writers: every worker logs its writes, and the log is read when the job is over."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from itertools import groupby
from pathlib import Path

STATE_FILE = re.compile(r"[^/]+\.states")


def log_writes(log: Path) -> None:
    """From now on, append a line to ``log`` before and after each write of this process to a state file."""
    usual, lines = os.pwrite, os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def pwrite(descriptor: int, data: bytes, position: int) -> int:
        name = STATE_FILE.search(os.readlink(f"/proc/self/fd/{descriptor}"))
        if name is None:
            return usual(descriptor, data, position)
        line = f"{os.fstat(descriptor).st_ino} {os.getpid()}:{name[0]}\n".encode()
        os.write(lines, line)
        written = usual(descriptor, data, position)
        os.write(lines, line)
        return written

    os.pwrite = pwrite


def writers(log: Path) -> list[list[str]]:
    """For each inode, its writers in the order of their turns. A writer is a process with its name for the file."""
    found = defaultdict[str, list[str]](list)
    for inode, writer in map(str.split, log.read_text().splitlines()):
        found[inode].append(writer)
    return [[writer for writer, _ in groupby(each)] for each in found.values()]


def two_writers(log: Path) -> list[list[str]]:
    """The writers of files to which one has written again after another had begun. One after the other is allowed."""
    return [turns for turns in writers(log) if len(set(turns)) < len(turns)]
