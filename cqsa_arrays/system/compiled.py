"""Load functions that Numba compiles: from disk if an earlier process saved them, else compile them and log that.

This module imports Numba, so it is imported only when compiled code is called. No other module uses private
interfaces of Numba. If one is missing or has changed, a slower way is taken, with a warning.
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
from numba.extending import intrinsic, is_jitted

from .codefiles import CodeFile, home_folder
from .errors import ArgumentError
from .forks import once
from .llvm_target import settings, target
from .maps import allocate, check_address_space
from .workers import Pool

logger = logging.getLogger("cqsa_arrays")
# Memory that LLVM needs to load and to compile a function. If the system refuses it memory, LLVM ends the process, so
# this much is checked first.
LOADING_BYTES, COMPILING_BYTES = 36 << 20, 128 << 20
# Address space needed besides: for libraries, stacks, and what malloc reserves for new threads.
LOADING_ADDRESSES = 256 << 20
# Stack size that a compiler needs.
COMPILER_STACK_BYTES = 8 << 20
# Modules of this folder that compiled code depends on, besides those in its own folder.
_SHARED_SOURCES = ("atomics.py", "compiled.py", "exponentials.py")
_NO_CACHE = "each process compiles the kernels again"
# What an interface raises that was removed, or takes or returns something else.
_CHANGE_ERRORS = (ImportError, AttributeError, TypeError, ValueError, LookupError, numba.NumbaError)
_warned: set[str] = set()


@contextmanager
def private_interface(consequence: str) -> Iterator[None]:
    """Leave the block if Numba has changed, and warn once of the ``consequence``. The fallback follows the block."""
    try:
        yield
    except _CHANGE_ERRORS as error:
        _warn_of_change(error, consequence)


def _warn_of_change(error: Exception, consequence: str) -> None:
    if consequence not in _warned:
        _warned.add(consequence)
        logger.warning(
            "Numba %s has changed an interface (%.200r): %s. Results are the same. Upgrade cqsa_arrays, or install an"
            " older Numba.", numba.__version__, error, consequence,
        )  # fmt: skip


def _without_wrappers() -> dict[str, bool]:
    """Return the options that leave out a function's wrappers. Numba would reject unknown ones only as it compiles."""
    with private_interface("kernels take longer to compile"):
        from numba.core.registry import cpu_target

        return {name: True for name in ("no_cpython_wrapper", "no_cfunc_wrapper") if getattr(cpu_target.options, name)}
    return {}


# Decorators for functions that only compiled code calls. They halve the time that kernels take to compile, because
# Numba makes machine code of each function and of all that it calls, and a wrapper for Python. ``inner`` leaves out the
# wrapper. What is ``inlined`` becomes a part of its callers, so that long functions below it are optimised once.
_njit: Any = numba.njit  # its types know fewer options
inner = _njit(**_without_wrappers())
inlined = _njit(inline="always")


def cached_on_disk(function: Any) -> Any:
    """Return the Numba ``function``, with a cache on disk for its machine code.

    Used instead of ``cache=True``, which raises an error if no directory can be written or a cache file is damaged.
    """
    if is_jitted(function):  # else Numba compiles nothing, and ``entry_point`` raises
        with private_interface(_NO_CACHE):
            function._cache = _DiskCache(function.py_func, function._cache)  # type: ignore[attr-defined]
    return function


@once
def entry_point(function: Any, signature: Any, what: str) -> Callable[..., Any]:
    """Load or compile the Numba ``function`` for ``signature``, and return it. ``what`` names it in messages.

    This returns the compiled function itself, without Numba's dispatcher, which would compile again for every
    combination of strides. Another thread loads it: llvmlite calls back through ctypes, which would discard an
    exception that a signal raises in the main thread, and the job would go on. Raises MemoryError if the system refuses
    the memory for this, and ArgumentError if Numba is set to compile nothing.
    """
    if settings.DISABLE_JIT or not is_jitted(function):
        remedy = f"The {what} runs only as compiled code: unset the variable."
        raise ArgumentError("NUMBA_DISABLE_JIT", "1", "0 or unset", remedy)
    allocate(LOADING_BYTES, np.uint8)
    check_address_space(LOADING_ADDRESSES)
    with _compiler_stacks():
        pool = Pool(1, "load")
        try:
            compiled: Callable[..., Any] = pool.submit(_load, function, signature, what).result()
        finally:
            pool.close()
    return compiled


def _load(function: Any, signature: Any, what: str) -> Any:
    try:
        with event.install_listener("numba:compile", _CompileListener(function, what)):
            function.compile(signature)
        return function.overloads[signature.args].entry_point
    except _CHANGE_ERRORS as error:
        allocate(COMPILING_BYTES, np.uint8)
        # With a signature, a dispatcher compiles no other. An error in the function itself is raised again here.
        dispatcher = _njit(signature, nogil=True)(function.py_func)
        _warn_of_change(error, _NO_CACHE)
        return dispatcher


def address_of(function: Any, signature: Any) -> int:
    """Return where the machine code of a loaded ``function`` is, for ``call_compiled`` and ``fails``.

    Call this, and compile what uses those two, in a block of ``private_interface``.
    """
    overload = function.overloads[signature.args]
    if not (address := overload.library.get_pointer_to_function(overload.fndesc.llvm_func_name)):
        raise LookupError(f"no machine code of {function.__name__}")
    return int(address)


def _call_address(given: Any, context: Any, builder: Any, values: Any) -> Any:
    """Call the machine code of a function that Numba has compiled for the types of a tuple; return its status."""
    kinds, convention = tuple(given), context.call_conv
    function = builder.inttoptr(values[0], convention.get_function_type(numba.void, kinds).as_pointer())
    arguments = [builder.extract_value(values[1], i) for i in range(len(kinds))]
    return convention.call_function(builder, function, numba.void, kinds, arguments)[0]


@intrinsic
def call_compiled(typing_context: Any, address: Any, arguments: Any) -> Any:
    """Call a function that Numba has compiled for the types of ``arguments``, a tuple, and that returns nothing.

    Its machine code is at ``address``. An ordinary call would compile it a second time, together with the caller.
    """

    def codegen(context: Any, builder: Any, signature: Any, values: Any) -> None:
        status = _call_address(arguments, context, builder, values)
        with builder.if_then(status.is_error, likely=False):
            context.call_conv.return_status_propagate(builder, status)

    return numba.void(address, arguments), codegen


@intrinsic
def fails(typing_context: Any, address: Any, arguments: Any) -> Any:
    """Make the same call, and return whether it has raised an error instead of raising it."""

    def codegen(context: Any, builder: Any, signature: Any, values: Any) -> Any:
        return _call_address(arguments, context, builder, values).is_error

    return numba.boolean(address, arguments), codegen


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


class _DiskCache:
    """A disk cache for the machine code of one function, with a file for each signature and processor.

    Numba's own cache trusts the contents of its files, and has one index for all signatures: if two processes write at
    the same time, one may find the code of the other's signature under its own.
    """

    def __init__(self, function: Any, null_cache: Any) -> None:
        self._function, self._null_cache = function, null_cache

    def __getattr__(self, name: str) -> Any:
        """Leave all other requests to the cache that Numba had set, which keeps nothing."""
        return getattr(self._null_cache, name)

    def load_overload(self, *arguments: Any) -> Any:
        """The function for a signature; None if it is not cached."""
        with private_interface(_NO_CACHE):
            from numba.core.compiler import CompileResult

            signature, context = arguments
            context.refresh()
            if (code := self._file(signature).load()) is not None:
                return CompileResult._rebuild(context, *pickle.loads(code))
        return None

    def save_overload(self, *arguments: Any) -> None:
        """Save the function for a signature, if a folder can be written."""
        with private_interface(_NO_CACHE):
            from numba.core.serialize import dumps

            signature, compiled = arguments
            self._file(signature).save(dumps(compiled._reduce()))

    def _file(self, signature: Any) -> CodeFile:
        source = Path(self._function.__code__.co_filename)
        named_by = (str(source), str(signature.args), tuple(target()), sys.implementation.cache_tag)
        digest = hashlib.sha256(repr(named_by).encode()).hexdigest()
        shared = map(Path(__file__).with_name, _SHARED_SOURCES)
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
    """The cache folders for functions in the folder ``package``: the places that Numba uses on Linux."""
    if settings.CACHE_DIR:
        return [Path(settings.CACHE_DIR, "cqsa_arrays")]
    users = home_folder(os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "numba", "cqsa_arrays"))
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
