"""The compiled loops of ``gather.py``. This module imports LLVM."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import partial

import numpy as np
from llvmlite import ir

from ...system.ir_builder import I8, I64, POINTER, Builder, Value
from ...system.machine_code import code_file, load_function

_ARGUMENTS = [POINTER, POINTER, I64, I64, I64, POINTER, I64, POINTER, I64]


def _write_loop(
    move_bytes: int, cells_at_once: int, e: Builder, box: Value, line_offsets: Value, lines: Value, line_cells: Value,
    cell_stride: Value, moves: Value, move_count: Value, out: Value, row_stride: Value,
) -> None:  # fmt: skip
    """Write a row for each cell of each line. A move is a pair of offsets, in a patch and in its row.

    Offsets and strides are in bytes.
    """
    unit = ir.VectorType(I8, move_bytes)
    with e.loop(lines) as line:
        first_corner = box + (line_offsets + 8 * line).load(I64)
        first_row = out + line * line_cells * row_stride
        with e.loop(line_cells, cells_at_once) as start:
            cell = e.minimum(start, line_cells - cells_at_once)  # the last cells overlap those before them
            corner = first_corner + cell * cell_stride
            row = first_row + cell * row_stride
            with e.loop(move_count) as move:
                source = corner + (moves + 16 * move).load(I64)
                target = row + (moves + 16 * move + 8).load(I64)
                for _ in range(cells_at_once):
                    target.store(source.load(unit))
                    source = source + cell_stride
                    target = target + row_stride


def _module(move_sizes: tuple[int, ...], cells_at_once: int) -> ir.Module:
    """Return all loops, and the function "addresses", which writes theirs to an array."""

    def addresses(e: Builder, to: Value) -> None:
        for index, move_bytes in enumerate(move_sizes):
            loop = e.define(f"gather_{move_bytes}", partial(_write_loop, move_bytes, cells_at_once), _ARGUMENTS)
            (to + 8 * index).store(Value(e, loop))

    e = Builder()
    e.define("addresses", addresses, [POINTER])
    return e.module


def load_loops(move_sizes: tuple[int, ...], cells_at_once: int) -> dict[int, Callable[..., None]]:
    """Return the loops by the bytes of their moves. They release the GIL."""
    addresses = np.zeros(len(move_sizes), "u8")
    function = load_function(partial(_module, move_sizes, cells_at_once), "addresses", code_file(load_loops, None))
    ctypes.CFUNCTYPE(None, ctypes.c_void_p)(function)(addresses.ctypes.data)
    loop_type = ctypes.CFUNCTYPE(None, *[ctypes.c_int64] * len(_ARGUMENTS))
    return dict(zip(move_sizes, map(loop_type, addresses.tolist()), strict=True))
