"""Prevent the process from forking while a thread loads modules or compiled code for this package.

Python, Numba and LLVM do not handle this. In the child, a module would stay half imported, or a lock would stay locked,
and the next user would wait forever for a thread that does not exist. h5py and the standard library handle their own
locks.
"""

from __future__ import annotations

# Both modules take their own locks before a fork. They must do so after us, or they would hold them while they wait for
# our lock. The handler that is registered last is called first, so these modules are imported first.
import concurrent.futures.thread  # noqa: F401
import logging  # noqa: F401
import sys
import threading
from collections.abc import Callable
from functools import cache, wraps
from importlib import import_module
from importlib.util import resolve_name
from types import ModuleType
from typing import Any

from .compile_time import compiling
from .platforms import host

# Held during every load, and during a fork.
_LOADING = threading.RLock()
host.at_fork(before=_LOADING.acquire, after_in_parent=_LOADING.release, after_in_child=_LOADING.release)


def once[Answer](load: Callable[..., Answer]) -> Callable[..., Answer]:
    """Wrap ``load`` so that it runs once for the same arguments, one call at a time. Later calls take no lock."""
    cached = cache(load)

    @wraps(load)
    @cache  # by itself, it would let two threads load at once
    def load_once(*arguments: Any) -> Answer:
        with _LOADING, compiling():
            return cached(*arguments)

    return load_once


preload = once(import_module)
"""Import a module under the lock."""


class LazyModule:
    """Stands for a module, which is imported under the lock when one of its attributes is first used.

    Type checkers, editors and the test of the layers follow the import statement beside it::

        if TYPE_CHECKING:
            from . import cpu
        else:
            cpu = LazyModule(".cpu", __package__)
    """

    def __init__(self, name: str, package: str | None = None) -> None:
        self._name = resolve_name(name, package)
        self._imported: ModuleType | None = None

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith("__"):  # doctest and inspect probe all globals of a module
            raise AttributeError(attribute)
        # Another module in ``sys.modules`` may be half imported. ``import_module`` waits for it.
        if self._imported is None or self._imported is not sys.modules.get(self._name):
            preload(self._name)
            self._imported = import_module(self._name)
        return getattr(self._imported, attribute)
