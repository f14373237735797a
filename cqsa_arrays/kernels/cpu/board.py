"""How threads of compiled code share the items of a call, without Python and without locks.

A call is on a board while its caller works on it. Any thread that looks at the board may take the next item. The caller
returns when all are done, and waits for no thread that has taken none.
"""

from __future__ import annotations

import numba as nb
import numpy as np

from ...system.atomics import add_atomic, call_c, load_atomic, pause, store_atomic
from ...system.compiled import cached_on_disk, fails, inner

# What a thread needs to know about a call. Names that end in _at are addresses.
_NUMBERS = (
    "work_at", "workers", "helpers", "rooms_at", "room_bytes", "group_at", "form", "factors_at", "bounds_at",
    "queries_at", "keys_at", "values_at", "out_at", "heads", "shared", "rows", "key_tokens", "head_dim", "value_dim",
    "step", "items",
)  # fmt: skip
CALL = np.dtype([*((name, np.int64) for name in _NUMBERS), ("scale", np.float64)])
# A board has the number of threads that work on the call, less ``CLOSED`` if there is none; the number of the call; the
# processor of the caller; whether the threads end, and whether one has failed; and C functions for them. Then, in cache
# lines of their own, how many items nobody has taken of each part, and for each thread whether it sleeps, and the lock
# that wakes it.
WORKING, NUMBER, CALLER, ENDING, FAILED, ACQUIRE, RELEASE, YIELD, PROCESSOR, GET_ALLOWED, SET_ALLOWED = range(11)
LINE, MOST_PARTS, MOST_HELPERS, CLOSED = 8, 16, 255, -(1 << 40)
_PARTS, SLEEPERS = 2 * LINE, LINE * (2 + MOST_PARTS)
BOARD_SIZE = SLEEPERS + 2 * (1 + MOST_HELPERS)
# How often a thread looks for a call before it sleeps, which takes 0.1 to 1 ms, and before it lets others run.
PATIENCE, LOOKS = 10_000, 50


@inner
def work_together(board, calls):
    """Compute the call in ``calls`` with all threads that look at the ``board``, and return when it is done.

    Compiled code raises nothing but MemoryError: the kernels take some for small arrays.
    """
    working_at, items, parts = board.ctypes.data + 8 * WORKING, calls[0].items, _parts(calls[0])
    for part in range(parts):
        board[_PARTS + LINE * part] = items * (part + 1) // parts
    board[NUMBER] += 1
    board[FAILED] = 0
    if board[PROCESSOR]:
        board[CALLER] = call_c(board[PROCESSOR], ())
    add_atomic(working_at, -CLOSED)
    for helper in range(1, calls[0].helpers + 1):
        asleep_at = board.ctypes.data + 8 * (SLEEPERS + 2 * helper)
        if load_atomic(asleep_at):
            store_atomic(asleep_at, 0)
            call_c(board[RELEASE], (board[SLEEPERS + 2 * helper + 1],))
    if fails(calls[0].work_at, (board, calls, 0)):
        board[FAILED] = 1
    add_atomic(working_at, CLOSED)
    looks = 0
    while load_atomic(working_at) != CLOSED:
        looks = _wait(board, looks)
    if board[FAILED]:
        raise MemoryError("the system refused memory for a small call")


@inner
def _wait(board, looks):
    """Wait for a moment. Another thread may need this processor."""
    pause()
    if looks % LOOKS == LOOKS - 1:
        call_c(board[YIELD], ())
    return looks + 1


@inner
def _parts(call):
    return min(call.workers, MOST_PARTS)


@inner
def next_item(board, calls, worker):
    """The number of an item that nobody has taken, or -1.

    Each thread begins with a part of its own, the same one in every call: its cache has the data of the last one.
    """
    items, parts = calls[0].items, _parts(calls[0])
    for i in range(parts):
        part = (worker + i) % parts
        first, left_at = items * part // parts, board.ctypes.data + 8 * (_PARTS + LINE * part)
        if load_atomic(left_at) > first:
            item = add_atomic(left_at, -1) - 1
            if item >= first:
                return item
    return -1


@inner
def _leave_processor(board, allowed):
    """Go to another processor than the caller's, if this thread was woken there. ``allowed`` is working memory.

    Linux treats descheduled virtual CPUs as busy, and may leave both threads on one processor for 100 ms.
    """
    if not board[PROCESSOR] or call_c(board[PROCESSOR], ()) != board[CALLER]:
        return
    given, word, bit = (0, allowed.nbytes, allowed.ctypes.data), board[CALLER] // 64, 1 << (board[CALLER] % 64)
    allowed[:] = 0
    if call_c(board[GET_ALLOWED], given) == 0:
        allowed[word] ^= bit
        if allowed.any() and call_c(board[SET_ALLOWED], given) == 0:
            allowed[word] ^= bit
            call_c(board[SET_ALLOWED], given)


@cached_on_disk
@nb.njit(nogil=True)
def help_with_calls(board, calls, worker):
    """Take items of calls that appear on the ``board``, until the threads end. If none comes for a while, sleep."""
    working_at, number_at = board.ctypes.data + 8 * WORKING, board.ctypes.data + 8 * NUMBER
    ending_at, asleep_at = board.ctypes.data + 8 * ENDING, board.ctypes.data + 8 * (SLEEPERS + 2 * worker)
    looks, last, allowed = 0, 0, np.zeros(16, np.int64)  # for 1024 processors
    while not load_atomic(ending_at):
        if load_atomic(working_at) >= 0 and load_atomic(number_at) != last:
            # The caller does not return, nor change the call, while somebody takes part in it.
            if add_atomic(working_at, 1) >= 0:
                last = board[NUMBER]
                if worker < calls[0].workers:
                    if fails(calls[0].work_at, (board, calls, worker)):
                        board[FAILED] = 1
                    looks = 0
            add_atomic(working_at, -1)
        if looks % LOOKS == 0:
            _leave_processor(board, allowed)
        looks = _wait(board, looks)
        if looks == PATIENCE:
            store_atomic(asleep_at, 1)
            call_c(board[ACQUIRE], (board[SLEEPERS + 2 * worker + 1], 1))
            looks = 0
