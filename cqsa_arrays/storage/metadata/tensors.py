"""Refuse tensors whose values cannot be read from their memory, and say how to get one that can.

DLPack exports some of them without an error: with a null pointer, or without their sign.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import lru_cache
from typing import Any

from ...system.errors import ArgumentError
from ...system.library_internals import torch_is_recording, torch_is_transforming, torch_is_zero_tensor

# The methods by which wrappers give a tensor with all their values: of shards, or of a pending transfer.
_GATHERING = {"full_tensor": "full_tensor()", "trigger_wait": "wait()"}
_OUTSIDE = "Make the call outside the function that is traced"
_TORCH_REMEDY = f"{_OUTSIDE}, or in an operator of torch.library.custom_op."
_JAX_REMEDY = f"{_OUTSIDE}, or through jax.pure_callback."
# Classes that stand for the arrays of a function while it is traced, each with a remedy.
_TRACERS = {"Tracer": _JAX_REMEDY, "Proxy": _TORCH_REMEDY, "FakeTensor": _TORCH_REMEDY}


def refuse_unreadable(array: Any, argument: str) -> None:
    """Raise ArgumentError if ``array`` is traced, or is a tensor that does not store its values as plain elements."""
    kind = type(array)
    tracer_remedy = _remedy_for_tracer(array.__class__)
    if tracer_remedy is not None:
        found = f"a {kind.__name__}, which stands for an array while a function is traced"
        raise ArgumentError(argument, found, "an array with values", tracer_remedy, sentence=f"it is {found}")
    if hasattr(kind, "is_deleted") and array.is_deleted():
        remedy = "Compute it again, and do not donate it to a compiled function."
        found = "a deleted array, which has no memory"
        sentence = "the array has been deleted"
        raise ArgumentError(argument, found, "stored elements", remedy, sentence=sentence)
    if not hasattr(kind, "untyped_storage"):
        return
    torch = sys.modules.get("torch")
    if torch is not None and torch_is_recording(torch):
        found = "a tensor of a function that is traced, which would keep this result as a constant"
        sentence = "the function is being traced, and would keep this result as a constant"
        raise ArgumentError(argument, found, "an ordinary tensor", _TORCH_REMEDY, sentence=sentence)
    if getattr(array, "is_nested", False):
        remedy = f"Pass torch.nested.to_padded_tensor({argument}, 0.0), and hide the padding with cqsa.lengths."
        sentence = "nested tensors are not supported"
        raise ArgumentError(argument, "a nested tensor", "one length for each axis", remedy, sentence=sentence)
    if not has_memory(array):
        found = f"a {kind.__name__} that has no memory of its own"
        sentence = f"this {kind.__name__} has no memory of its own"
        raise ArgumentError(argument, found, "stored elements", _memory_advice(array, argument), sentence=sentence)


@lru_cache
def _remedy_for_tracer(kind: type) -> str | None:
    """Return the remedy if ``kind`` is one of the ``_TRACERS``, or derives from one."""
    names = (base.__name__ for base in kind.__mro__ if base.__module__.startswith(("jax.", "torch.")))
    return next((_TRACERS[name] for name in names if name in _TRACERS), None)


def has_memory(tensor: Any) -> bool:
    """Whether the storage of a PyTorch ``tensor`` exists. The address of the tensor is that plus an offset."""
    try:
        return bool(tensor.data_ptr() > tensor.storage_offset() * tensor.element_size()) or not tensor.numel()
    except (RuntimeError, ValueError):  # it has no storage at all, or is not initialised
        return False


def _memory_advice(tensor: Any, argument: str) -> str:
    for method, call in _GATHERING.items():
        if hasattr(type(tensor), method):
            return f"Pass {argument}.{call}."
    if hasattr(type(tensor), "to_tensor"):  # a masked tensor
        filler = "float('nan')" if tensor.dtype.is_floating_point else "value"
        return f"Say what its masked elements stand for: pass {argument}.to_tensor({filler})."
    if hasattr(type(tensor), "materialize") or getattr(tensor, "is_meta", False):  # a lazy module's, or a meta tensor
        return "It has no values yet: load or compute them first."
    if str(getattr(tensor, "layout", "torch.strided")) != "torch.strided":
        return f"Pass {argument}.to_dense()."
    torch = sys.modules.get("torch")
    if torch is not None and torch_is_transforming(torch):
        return "Make the call outside the function that torch.func transforms, as with vmap or grad."
    with suppress(AttributeError, RuntimeError):
        if tensor.untyped_storage().nbytes() == 0 and not torch_is_zero_tensor(tensor):
            return "Its storage was freed, as for sharded weights: gather or load its values first."
    return f"Pass {argument}.clone(), or the plain tensor that it wraps."
