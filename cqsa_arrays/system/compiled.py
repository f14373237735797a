"""Load functions that Numba compiles: from disk if an earlier process saved them, else compile them and log that.

This module imports Numba, so it is imported only when compiled code is called.
"""

from __future__ import annotations

import hashlib
import logging
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import llvmlite
import numba
import numpy as np
from numba.core import event
from numba.core.caching import NullCache
from numba.core.compiler import CompileResult
from numba.core.serialize import dumps
from numba.misc.appdirs import AppDirs

from . import exponentials
from .codefiles import CodeFile, home_folder
from .errors import ArgumentError
from .forks import once
from .maps import allocate, check_address_space
from .workers import Pool

logger = logging.getLogger("cqsa_arrays")
settings: Any = numba.config  # from the environment; Numba reads it when it is imported
# Memory that LLVM needs to load and to compile a function. If the system refuses it memory, LLVM ends the process, so
# this much is checked first.
LOADING_BYTES, COMPILING_BYTES = 36 << 20, 128 << 20
# Address space needed besides: for libraries, stacks, and what malloc reserves for new threads.
LOADING_ADDRESSES = 256 << 20
# Stack size that a compiler needs.
COMPILER_STACK_BYTES = 8 << 20
# Decorators for functions that only compiled code calls. They halve the time that kernels take to compile, because
# Numba makes machine code of each function and of all that it calls, and a wrapper for Python. ``inner`` leaves out the
# wrapper. What is ``inlined`` becomes a part of its callers, so that long functions below it are optimised once.
_njit: Any = numba.njit  # its types know fewer options
inner = _njit(no_cpython_wrapper=True, no_cfunc_wrapper=True)
inlined = _njit(inline="always")


def cached_on_disk(function: Any) -> Any:
    """Return the Numba ``function``, with a cache on disk for its machine code.

    Used instead of ``cache=True``, which raises an error if no directory can be written or a cache file is damaged.
    """
    if hasattr(function, "overloads"):  # else Numba compiles nothing, and ``entry_point`` raises
        function._cache = _DiskCache(function.py_func)
    return function


@once
def entry_point(function: Any, signature: Any, what: str) -> Callable[..., Any]:
    """Load or compile the Numba ``function`` for ``signature``, and return it. ``what`` names it in messages.

    This returns the compiled function itself, without Numba's dispatcher, which would compile again for every
    combination of strides. Another thread loads it: llvmlite calls back through ctypes, which would discard an
    exception that a signal raises in the main thread, and the job would go on. Raises MemoryError if the system refuses
    the memory for this, and ArgumentError if Numba is set to compile nothing.
    """
    if settings.DISABLE_JIT or not hasattr(function, "overloads"):
        remedy = f"The {what} runs only as compiled code: unset the variable."
        raise ArgumentError("NUMBA_DISABLE_JIT", "1", "0 or unset", remedy)
    allocate(LOADING_BYTES, np.uint8)
    check_address_space(LOADING_ADDRESSES)
    with _compiler_stacks():
        pool = Pool(1, "load")
        try:
            pool.submit(_load, function, signature, what).result()
        finally:
            pool.close()
    compiled: Callable[..., Any] = function.overloads[signature.args].entry_point
    return compiled


def _load(function: Any, signature: Any, what: str) -> None:
    with event.install_listener("numba:compile", _CompileListener(function, what)):
        function.compile(signature)


class _CompileListener(event.Listener):
    """Called when Numba does not find a function in its cache: logs that it compiles, and checks the free memory.

    The memory for the check is released at once.
    """

    def __init__(self, function: Any, what: str) -> None:
        self._function, self._what = function, what

    def on_start(self, event: Any) -> None:
        if event.data["dispatcher"] is self._function:
            allocate(COMPILING_BYTES, np.uint8)
            logger.info("compiling the %s for this processor (once; later runs load it from disk)", self._what)

    def on_end(self, event: Any) -> None:
        """Nothing to do."""


class _DiskCache(NullCache):
    """A disk cache for the machine code of one function, with a file for each signature and processor.

    Numba's own cache trusts the contents of its files, and has one index for all signatures: if two processes write at
    the same time, one may find the code of the other's signature under its own.
    """

    def __init__(self, function: Any) -> None:
        self._function = function

    def load_overload(self, signature: Any, target: Any) -> CompileResult | None:
        """The function for ``signature``; None if it is not cached."""
        target.refresh()
        code = self._file(signature, target.codegen()).load()
        return None if code is None else CompileResult._rebuild(target, *pickle.loads(code))

    def save_overload(self, signature: Any, compiled: CompileResult) -> None:
        """Save ``compiled``, if a folder can be written."""
        self._file(signature, compiled.codegen).save(dumps(compiled._reduce()))

    def _file(self, signature: Any, processor: Any) -> CodeFile:
        source = Path(self._function.__code__.co_filename)
        named_by = (str(source), str(signature.args), processor.magic_tuple(), sys.implementation.cache_tag)
        digest = hashlib.sha256(repr(named_by).encode()).hexdigest()
        shared = Path(exponentials.__file__), Path(exponentials.__file__).with_name("atomics.py")
        texts = _source_texts([*sorted(source.parent.glob("*.py")), *shared])
        versions = (sys.version, numba.__version__, llvmlite.__version__, np.__version__, texts)
        return CodeFile(
            _folders(source.parent), f"{source.stem}.{self._function.__name__}-{digest[:24]}.nbc",
            repr(versions).encode(), "NUMBA_CACHE_DIR",
        )  # fmt: skip


def _source_texts(modules: list[Path]) -> list[tuple[str, bytes]]:
    """Names and contents of the source files that a function is compiled from."""
    return [(file.name, file.read_bytes()) for file in modules if os.access(file, os.R_OK)]


def _folders(package: Path) -> list[Path]:
    """The cache folders for functions in the folder ``package``: the same places that Numba uses."""
    if settings.CACHE_DIR:
        return [Path(settings.CACHE_DIR, "cqsa_arrays")]
    users = home_folder(os.path.join(AppDirs("numba", False).user_cache_dir, "cqsa_arrays"))
    return [package / "__pycache__", *users]


@contextmanager
def _compiler_stacks() -> Iterator[None]:
    """Give new threads large enough stacks for a compiler, if the process has set a smaller size."""
    before = threading.stack_size()  # 0: the default
    threading.stack_size(before and max(before, COMPILER_STACK_BYTES))
    try:
        yield
    finally:
        threading.stack_size(before)
