"""Load functions that Numba compiles: from disk if an earlier process saved them, else compile them and log that.

This module imports Numba, so it is imported only when compiled code is called. No other module uses private
interfaces of Numba. If one is missing or has changed, this module warns and uses a slower fallback.
"""

from __future__ import annotations

import logging
import pickle
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numba
import numpy as np
from numba.core import event
from numba.extending import is_jitted

from .codefiles import CodeFile
from .errors import ArgumentError
from .lazy_loading import once
from .machine_code import COMPILING_BYTES, code_file, in_compiler_thread
from .maps import allocate
from .warn_once import warn_once

logger = logging.getLogger("cqsa_arrays")
_NO_CACHE = "each process compiles the kernels again"
# Errors from an interface that was removed, or whose arguments or results have changed.
_CHANGE_ERRORS = (ImportError, AttributeError, TypeError, ValueError, LookupError, numba.NumbaError)


@contextmanager
def private_interface(consequence: str) -> Iterator[None]:
    """Leave the block if Numba has changed, and warn once of the ``consequence``. The fallback follows the block."""
    try:
        yield
    except _CHANGE_ERRORS as error:
        _warn_of_change(error, consequence)


def _warn_of_change(error: Exception, consequence: str) -> None:
    warn_once(
        "Numba %s has changed an interface (%.200r): %s. Results are the same. Upgrade cqsa_arrays, or install an"
        " older Numba.", numba.__version__, error, consequence, case=consequence,
    )  # fmt: skip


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
    combination of strides. Raises MemoryError if the system refuses the memory for this, and ArgumentError if Numba is
    set to compile nothing.
    """
    if not is_jitted(function):
        remedy = "Unset this variable."
        sentence = f"it is set, but Numba must compile the {what}"
        raise ArgumentError("NUMBA_DISABLE_JIT", "1", "0 or unset", remedy, sentence=sentence)
    return in_compiler_thread(lambda: _load(function, signature, what))


@once
def compile_by_calling(call: Callable[[], None], what: str) -> None:
    """Compile or load the Numba functions that ``call`` uses, by running it once. Raises MemoryError.

    This keeps the compiler's memory out of the budget of a later run.
    """

    def load() -> None:
        with event.install_listener("numba:compile", _CompileListener(None, what)):
            call()

    in_compiler_thread(load)


def _load(function: Any, signature: Any, what: str) -> Any:
    try:
        with event.install_listener("numba:compile", _CompileListener(function, what)):
            function.compile(signature)
        return function.overloads[signature.args].entry_point
    except _CHANGE_ERRORS as error:
        allocate(COMPILING_BYTES, np.uint8)  # only checks that the compiler's memory is available
        # With a signature, a dispatcher compiles no other. An error in the function itself is raised again here.
        dispatcher = numba.njit(signature, nogil=True)(function.py_func)
        _warn_of_change(error, _NO_CACHE)
        return dispatcher


class _CompileListener(event.Listener):
    """Called when Numba does not find a function in its cache: logs that it compiles, and checks the free memory.

    The memory for the check is released at once. If ``function`` is None, it watches the first that is compiled.
    """

    def __init__(self, function: Any, what: str) -> None:
        self._function = function
        self._what = what

    def on_start(self, event: Any) -> None:
        if self._function is None:
            self._function = event.data["dispatcher"]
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
        self._function = function
        self._null_cache = null_cache

    def __getattr__(self, name: str) -> Any:
        """Leave all other requests to the cache that Numba had set, which keeps nothing."""
        return getattr(self._null_cache, name)

    def load_overload(self, *arguments: Any) -> Any:
        """The function for a signature; None if it is not cached."""
        with private_interface(_NO_CACHE):
            from numba.core.compiler import CompileResult
            from numba.core.runtime.nrt import rtsys

            signature, context = arguments
            # Cached code needs only Numba's runtime. Loading all that its compiler knows would take half a second.
            rtsys.initialize(context)
            code = self._file(signature).load()
            if code is not None:
                return CompileResult._rebuild(context, *pickle.loads(code))
        return None

    def save_overload(self, *arguments: Any) -> None:
        """Save the function for a signature, if a folder can be written."""
        with private_interface(_NO_CACHE):
            from numba.core.serialize import dumps

            signature, compiled = arguments
            self._file(signature).save(dumps(compiled._reduce()))

    def _file(self, signature: Any) -> CodeFile:
        variant = str(getattr(signature, "args", signature)), sys.implementation.cache_tag
        return code_file(self._function, variant, (sys.version, numba.__version__))
