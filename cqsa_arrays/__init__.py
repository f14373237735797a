"""Exact attention over arrays that fit neither GPU memory nor RAM, for NumPy, CuPy and HDF5.

>>> import numpy as np, cqsa_arrays as cqsa
>>> q, k, v = np.random.default_rng(0).standard_normal((3, 8, 1024, 64)).astype("float32")
>>> out = cqsa.attention(q, k, v, causal=True)

The public names, which ``__init__.pyi`` lists, are imported at their first use: ``import cqsa_arrays`` loads neither
LLVM nor h5py nor CuPy.
"""

from __future__ import annotations

import re as _re
from pathlib import Path as _Path
from typing import Any

from .system import earlier_paths as _earlier_paths
from .system.lazy_loading import preload as _preload

_STUB = _Path(__file__).with_name("__init__.pyi").read_text(encoding="utf-8")
_MODULE_OF = {name: module for module, name in _re.findall(r"^from \.(\S+) import (\w+)", _STUB, _re.MULTILINE)}
__all__ = sorted(_MODULE_OF)

_earlier_paths.install()


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(_preload(f"{__name__}.{_MODULE_OF[name]}"), name)
    globals()[name] = value  # later uses find it without this function
    return value


def __dir__() -> list[str]:
    return __all__
