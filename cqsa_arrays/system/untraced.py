"""Keep ``torch.compile`` out of this package.

It compiles every Python function that a compiled one calls, and replaces NumPy there by an imitation. That has other
rounding, and arrays whose addresses kernels cannot use.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, cast

from .library_internals import torch_has_compiler, torch_mark_disabled, torch_skip_code


def untraced[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Return a public ``function`` that runs as ordinary Python, also if a function of ``torch.compile`` calls it."""
    disabled: Callable[P, T] | None = None

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        nonlocal disabled
        if not torch_has_compiler():
            return function(*args, **kwargs)
        if disabled is None:
            disabled = _disable(function, call)
        return disabled(*args, **kwargs)

    torch_mark_disabled(call)
    return call


def _disable[**P, T](function: Callable[P, T], wrapper: Callable[P, T]) -> Callable[P, T]:
    torch: Any = sys.modules["torch"]
    # All wrappers share their code, which would be compiled for each call until PyTorch warns of too many versions.
    torch_skip_code(torch, wrapper)
    return cast("Callable[P, T]", torch.compiler.disable(function))
