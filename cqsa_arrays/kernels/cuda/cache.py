"""Files in CuPy's cache folder: machine code, and the results of self-tests."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from ...system.codefiles import CodeFile, home_folder


def cache_file(cache_key: object, extension: str) -> CodeFile:
    """Return the file for ``repr(cache_key)`` in ``CUPY_CACHE_DIR``, or else in ``~/.cupy/kernel_cache``.

    With ``CUPY_CACHE_IN_MEMORY=1`` it is neither loaded nor saved.
    """
    key_bytes = repr(cache_key).encode()
    name = f"cqsa_{hashlib.sha256(key_bytes).hexdigest()[:40]}.{extension}"
    if os.environ.get("CUPY_CACHE_IN_MEMORY", "").strip() == "1":
        return CodeFile((), name, key_bytes, "")
    folder = os.environ.get("CUPY_CACHE_DIR")
    return CodeFile(
        [Path(folder)] if folder else home_folder("~/.cupy/kernel_cache"), name, key_bytes, "CUPY_CACHE_DIR"
    )
