"""Exact attention over arrays that fit neither GPU memory nor RAM, for NumPy, CuPy and HDF5.

>>> import numpy as np, cqsa_arrays as cqsa
>>> q, k, v = np.random.default_rng(0).standard_normal((3, 8, 1024, 64)).astype("float32")
>>> out = cqsa.attention(q, k, v, causal=True)

Public names are imported when they are first used: ``import cqsa_arrays`` loads neither LLVM nor h5py nor CuPy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .compat import moved as _moved
from .system.forks import preload as _preload
from .version import __version__

if TYPE_CHECKING:
    from .api import attention, log_sum_exp, plan, statistics
    from .biases import alibi, relative_bias
    from .calls.options import Options
    from .calls.resumable.control import resume, status
    from .calls.resumable.workers import run_lane
    from .distances import gaussian, laplacian
    from .files import open
    from .formulas import table, visible
    from .masks import block_sparse, causal, global_tokens, lengths, segments, window
    from .operations.backward.api import attention_backward, column_sums
    from .operations.layers.api import feed_forward, layer_norm, linear, map_rows, rms_norm, rotary
    from .operations.linear_attention.api import linear_attention
    from .operations.top_k.api import top_k
    from .planner import Plan
    from .proof.comparison import ErrorReport, Tolerance, compare
    from .proof.verification import verify
    from .scoring.block_statistics import BlockStatistics, merge
    from .scoring.masking.base import Mask
    from .system.errors import (
        ArgumentError,
        BudgetError,
        CqsaError,
        DeviceError,
        JobBusyError,
        JobStopped,
        StorageError,
    )

# The module that defines each public name. No module may share its name with a function in it: importing the module
# would replace the function.
_PUBLIC = {
    "api": ("attention", "log_sum_exp", "plan", "statistics"),
    "operations.backward.api": ("attention_backward", "column_sums"),
    "biases": ("alibi", "relative_bias"),
    "distances": ("gaussian", "laplacian"),
    "files": ("open",),
    "formulas": ("table", "visible"),
    "masks": ("block_sparse", "causal", "global_tokens", "lengths", "segments", "window"),
    "proof.comparison": ("ErrorReport", "Tolerance", "compare"),
    "system.errors": (
        "ArgumentError",
        "BudgetError",
        "CqsaError",
        "DeviceError",
        "JobBusyError",
        "JobStopped",
        "StorageError",
    ),
    "calls.resumable.control": ("resume", "status"),
    "calls.resumable.workers": ("run_lane",),
    "calls.options": ("Options",),
    "operations.top_k.api": ("top_k",),
    "operations.layers.api": ("feed_forward", "layer_norm", "linear", "map_rows", "rms_norm", "rotary"),
    "operations.linear_attention.api": ("linear_attention",),
    "planner": ("Plan",),
    "scoring.block_statistics": ("BlockStatistics", "merge"),
    "scoring.masking.base": ("Mask",),
    "proof.verification": ("verify",),
}
_MODULE_OF = {name: module for module, names in _PUBLIC.items() for name in names}

__all__ = [
    "ArgumentError", "BlockStatistics", "BudgetError", "CqsaError", "DeviceError", "ErrorReport", "JobBusyError",
    "JobStopped", "Mask", "Options", "Plan", "StorageError", "Tolerance", "__version__", "alibi", "attention",
    "attention_backward", "block_sparse", "causal", "column_sums", "compare", "feed_forward", "gaussian",
    "global_tokens", "laplacian", "layer_norm", "lengths", "linear", "linear_attention", "log_sum_exp", "map_rows",
    "merge", "open", "plan", "relative_bias", "resume", "rms_norm", "rotary", "run_lane", "segments", "statistics",
    "status", "table", "top_k", "verify", "visible", "window",
]  # fmt: skip

_moved.install()


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    found = globals()[name] = getattr(_preload(f"{__name__}.{_MODULE_OF[name]}"), name)
    return found


def __dir__() -> list[str]:
    return sorted(__all__)
