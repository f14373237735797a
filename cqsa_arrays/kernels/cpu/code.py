"""Compiles the functions that emit kernels into machine code for this processor."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from inspect import get_annotations
from pathlib import Path
from typing import Any

from llvmlite import ir

from ...system.errors import KernelError
from ...system.ir_builder import I64, POINTER, VOID, Value
from ...system.lazy_loading import once
from ...system.llvm_target import target
from ...system.machine_code import code_file, load_function
from .codegen.emitter import Emitter
from .tiles import Tile, instruction_set, tile_for


@once
def host_tile(dtype: str) -> Tile:
    """Return the register tile of this machine."""
    return tile_for(instruction_set(target().triple, target().features), dtype)


def module_of(body: Callable[..., Any], tile: Tile, *constants: Hashable) -> ir.Module:
    """Return the LLVM module with the C function that ``body(emitter, *pointers, *constants)`` emits.

    ``body`` annotates each pointer as a ``Value`` or as a class of records. The function returns nothing, or an
    integer.
    """
    _, *annotations, returns = get_annotations(body, eval_str=True).values()
    pointers = annotations[: len(annotations) - len(constants)]
    kinds = [POINTER if kind is Value else kind for kind in pointers]
    e = Emitter(tile)
    e.define(body.__name__, lambda *arguments: body(*arguments, *constants), kinds, VOID if returns is None else I64)
    return e.module


def source_folders() -> list[Path]:
    """Return the folders on whose sources every CPU kernel depends."""
    drivers = Path(__file__).parent
    return [drivers, drivers / "codegen"]


@once
def address_of(body: Callable[..., Any], dtype: str, *constants: Hashable) -> int:
    """Compile the function that ``body`` emits, or load it from disk, and return its address.

    ``constants`` are told apart by their ``repr``. The cache depends on the ``source_folders`` and on the folder of
    ``body``. Raises MemoryError or KernelError.
    """
    tile = host_tile(dtype)
    file = code_file(body, (tile, constants), folders=source_folders())
    try:
        return load_function(lambda: module_of(body, tile, *constants), body.__name__, file)
    except MemoryError:
        raise
    except Exception as error:  # raised by LLVM, or by an llvmlite whose interface has changed
        raise KernelError(f"the vector kernel does not compile ({error!r:.200})") from error
