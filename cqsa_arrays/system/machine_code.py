"""Compile a short function from LLVM IR. Without optimisation passes this takes hundredths of a second."""

from __future__ import annotations

import ctypes
from collections.abc import Callable

from llvmlite import binding

from .llvm_target import target


def compile_function(text: str, name: str, arguments: int) -> Callable[..., int]:
    """Return the function ``name`` of the IR ``text``. It takes 64-bit integers, returns a byte and releases the GIL.

    Call this under ``forks.once``: the code is never freed, because threads may run it until the process ends.
    """
    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    triple, processor, features = target()
    machine = binding.Target.from_triple(triple).create_target_machine(processor, features, opt=2, jit=True)
    context = binding.create_context()  # Numba may be using the global one
    engine = binding.create_mcjit_compiler(binding.parse_assembly(text, context), machine)
    engine.finalize_object()
    address = engine.get_function_address(name)
    engine.detach()
    context.detach()
    return ctypes.CFUNCTYPE(ctypes.c_uint8, *[ctypes.c_int64] * arguments)(address)
