"""Small problems: threads that are awake share the heads, and groups of rows, without being started."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numba as nb
import numpy as np

from ...scoring.scores.score import DotProduct
from ...system.atomics import pointer
from ...system.compiled import address_of, cached_on_disk, call_compiled, entry_point, private_interface
from ...system.forks import once
from .attend import attend_group
from .attend import signature as group_signature
from .board import CALL, MOST_HELPERS, next_item, work_together
from .intrinsics import host_tile
from .kernel import load, score_arguments
from .rows import attend_rows, load_rows, suits
from .team import give_back, load_help, take_desk
from .tiles import ALIGNMENT, SHARING_PANELS, most_panels

# A thread that sleeps is called if there is at least so much for it to do, which takes it 5 microseconds.
LEAST_FLOPS = 250_000
# With fewer items for each thread, some would have to wait for others.
ITEMS_PER_THREAD = 4


@nb.njit(error_model="numpy")
def _attend_items(board, calls, worker, real, size):
    """Compute items of a call until none is left: a group of rows of one head each.

    The kernel at ``group_at`` is ``attend_group`` or ``attend_rows``, and gets the arguments that the former explains.
    """
    call = calls[0]
    room = call.rooms_at + worker * call.room_bytes
    head_dim, value_dim, step = call.head_dim, call.value_dim, call.step
    block = nb.carray(pointer(room), (1, 6), np.int64)
    state_at, scratch_at = room + ALIGNMENT, room + ALIGNMENT + 2 * step * size
    scratch_at = (scratch_at + ALIGNMENT - 1) // ALIGNMENT * ALIGNMENT
    scratch = nb.carray(pointer(scratch_at), ((room + call.room_bytes - scratch_at) // size,), real)
    factors, pairs = nb.carray(pointer(call.factors_at), (2,), real), nb.carray(pointer(room), (1, 0), real)
    formula, distances = nb.carray(pointer(room), (0,), np.int64), nb.carray(pointer(room), (0,), np.float64)
    score = call.scale, call.form, factors, formula, distances, 0, pairs
    block[0, 1], block[0, 3], block[0, 4], block[0, 5] = head_dim * size, value_dim * size, call.key_tokens, 0
    item = next_item(board, calls, worker)
    while item >= 0:
        group, head = item // call.heads, item % call.heads
        first = group * step
        rows, key_head = min(step, call.rows - first), head // call.shared
        block[0, 0] = call.keys_at + key_head * call.key_tokens * head_dim * size
        block[0, 2] = call.values_at + key_head * call.key_tokens * value_dim * size
        at = head * call.rows + first
        queries = nb.carray(pointer(call.queries_at + at * head_dim * size), (rows, head_dim), real)
        acc = nb.carray(pointer(call.out_at + at * value_dim * size), (rows, value_dim), real)
        bounds = nb.carray(pointer(call.bounds_at + 16 * first), (1, 2, rows), np.int64)
        m = nb.carray(pointer(state_at), (rows,), real)
        normalizer = nb.carray(pointer(state_at + rows * size), (rows,), real)
        m[:] = -np.inf
        normalizer[:] = 0
        call_compiled(call.group_at, (queries, bounds, (0, 0, 0, 0), block, *score, acc, m, normalizer, scratch))
        for row in range(rows):
            total = normalizer[row]
            saw_no_key = total == 0
            for column in range(value_dim):
                acc[row, column] = 0 if saw_no_key else acc[row, column] / total
        item = next_item(board, calls, worker)


# Numba's numbers for types are constants, so that threads call one of two functions without such an argument.
@cached_on_disk
@nb.njit
def _attend_float32(board, calls, worker):
    _attend_items(board, calls, worker, np.float32, 4)


@cached_on_disk
@nb.njit
def _attend_float64(board, calls, worker):
    _attend_items(board, calls, worker, np.float64, 8)


@cached_on_disk
@nb.njit(nogil=True)
def _attend(board, calls, template, rooms_at, queries, keys, values, out):
    """Compute one call, whose arrays are contiguous, like ``template``."""
    calls[0] = template[0]
    call = calls[0]
    call.rooms_at, call.queries_at, call.keys_at = rooms_at, queries.ctypes.data, keys.ctypes.data
    call.values_at, call.out_at = values.ctypes.data, out.ctypes.data
    work_together(board, calls)


@lru_cache(maxsize=2)
def signature(dtype: str) -> Any:
    """The compiled signature of ``_attend`` for "float32" or "float64"."""
    real, call = nb.from_dtype(np.dtype(dtype)), nb.types.Array(nb.from_dtype(CALL), 1, "C")
    given = nb.types.Array(real, 1, "C", readonly=True)
    return nb.void(nb.int64[::1], call, call, nb.int64, given, given, given, real[::1])


@once
def load_small(dtype: str, by_rows: bool) -> tuple[Callable[..., None], int, int] | None:
    """The function that computes calls, and addresses of what threads call, and of ``attend_rows`` or the other one.

    None if this version of Numba cannot call functions by their addresses.
    """
    load_rows(dtype) if by_rows else load(dtype)
    work, what = _attend_float32 if dtype == "float32" else _attend_float64, f"{dtype} kernel for small problems"
    shared = nb.void(nb.int64[::1], nb.types.Array(nb.from_dtype(CALL), 1, "C"), nb.int64)
    with private_interface("repeated small calls take longer"):
        group = address_of(attend_rows if by_rows else attend_group, group_signature(dtype))
        entry_point(work, shared, what)
        load_help()
        return entry_point(_attend, signature(dtype), what), address_of(work, shared), group
    return None


class SmallKernel:
    """Computes problems of one shape, whose rows see those of ``keys`` keys that ``bounds`` (2, rows) say.

    There are ``heads`` in all batch entries together, of which ``shared`` use the same keys, and at most ``threads``
    compute them. Raises NotImplementedError if ``load_small`` has no code.
    """

    def __init__(
        self, dtype: str, dims: tuple[int, int], keys: int, bounds: np.ndarray, score: DotProduct,
        *, heads: int, shared: int, threads: int,
    ) -> None:  # fmt: skip
        (head_dim, value_dim), rows = dims, bounds.shape[1]
        by_rows = score.is_product and suits(dtype, rows, head_dim, value_dim, keys)
        if (code := load_small(dtype, by_rows)) is None:
            raise NotImplementedError("this version of Numba cannot call functions by their addresses")
        self._attend, work_at, group_at = code
        tile = host_tile(dtype)
        scale, form, factors = score_arguments(score, np.dtype(dtype), head_dim)
        panels = -(-rows // tile.rows)
        groups = min(-(-ITEMS_PER_THREAD * threads // heads), -(-panels // SHARING_PANELS)) if heads % threads else 1
        panels = min(-(-panels // groups), most_panels(tile, head_dim, value_dim))
        step = tile.rows * panels
        groups = -(-rows // step)
        self._bounds = np.concatenate([bounds[:, at : at + step].ravel() for at in range(0, rows, step)])
        self._factors = factors if factors.size else np.zeros(2, dtype)
        state_bytes = 2 * step * tile.itemsize
        self._room_bytes = -(-(tile.panel_bytes(panels, head_dim, value_dim) + state_bytes) // ALIGNMENT) * ALIGNMENT
        self._room_bytes += 3 * ALIGNMENT
        self._workers = min(threads, heads * groups)
        flops = 2 * (head_dim + value_dim) * heads * rows * keys
        self._helpers = max(0, min(self._workers, MOST_HELPERS + 1, flops // LEAST_FLOPS) - 1)
        self.kept_bytes = self._bounds.nbytes
        self.memory_bytes = self.kept_bytes + self._room_bytes * self._workers
        self._call = np.zeros(1, CALL)
        for name, value in {
            "work_at": work_at, "group_at": group_at, "workers": self._workers, "helpers": self._helpers,
            "room_bytes": self._room_bytes, "scale": scale, "form": form, "factors_at": self._factors.ctypes.data,
            "bounds_at": self._bounds.ctypes.data, "heads": heads, "shared": shared, "rows": rows, "key_tokens": keys,
            "head_dim": head_dim, "value_dim": value_dim, "step": step, "items": heads * groups,
        }.items():  # fmt: skip
            self._call[name] = value

    def attend(self, q: np.ndarray, k: np.ndarray, v: np.ndarray, out: np.ndarray) -> None:
        """Write the output to ``out``. All arrays are contiguous and have one axis."""
        desk = take_desk()
        try:
            rooms_at = desk.rooms(self._room_bytes * self._workers)
            if self._helpers:
                desk.start_helpers(self._helpers)
            self._attend(desk.board, desk.calls, self._call, rooms_at, q, k, v, out)
        finally:
            give_back(desk)
