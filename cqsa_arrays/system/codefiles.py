"""Cache machine code on disk between processes. A failure of the cache never stops a computation.

A file holds a SHA-256 of the code and of what it was compiled from, followed by the code. A file that is truncated,
damaged or of another version therefore counts as missing, and is replaced.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .atomic_files import write_atomically
from .warn_once import warn_once

_DIGEST_BYTES = hashlib.sha256().digest_size


@dataclass(frozen=True, slots=True)
class CodeFile:
    """The file ``name`` in the first of ``folders`` that has it, or that can be written.

    ``made_from`` identifies everything that the code depends on and that is not in ``name``: sources and versions.
    ``variable`` is the environment variable with which the user can name another folder. If it is empty, a failure to
    save is not logged.
    """

    folders: Sequence[Path]
    name: str
    made_from: bytes
    variable: str

    def load(self) -> bytes | None:
        """The code; None if no folder has an intact copy made from the same sources and versions."""
        for folder in self.folders:
            try:
                content = (folder / self.name).read_bytes()
            except OSError:
                continue
            code = content[_DIGEST_BYTES:]
            if content[:_DIGEST_BYTES] == self._digest(code):
                return code
        return None

    def save(self, code: bytes) -> bool:
        """Save ``code`` in the first folder that can be written. Return False, and warn once, if there is none.

        Other processes see either the complete file or none, even if several save it at the same time.
        """
        reason = "there is no cache directory"
        for folder in self.folders:
            try:
                folder.mkdir(parents=True, exist_ok=True)
                write_atomically(folder / self.name, self._digest(code) + code)
            except OSError as error:
                reason = f"{folder}: {error.strerror}"
            else:
                return True
        if self.variable:
            warn_once(
                "compiled code cannot be cached on disk (%s): each process compiles it again. Set %s to a writable"
                " directory.", reason, self.variable, case=f"{self.variable} {reason}",
            )  # fmt: skip
        return False

    def _digest(self, code: bytes) -> bytes:
        return hashlib.sha256(hashlib.sha256(self.made_from).digest() + code).digest()


def home_folder(path: str) -> list[Path]:
    """Expand ``path``, which begins with "~". The list is empty if the home directory is unknown."""
    expanded = os.path.expanduser(path)
    return [Path(expanded)] if os.path.isabs(expanded) else []
