"""How threads of compiled code share the items of a call, without Python and without locks.

A call is on a board while its caller works on it. Any thread that looks at the board may take the next item. The caller
returns when all are done, and waits for no thread that has taken none.
"""

from __future__ import annotations

import time

from ...system.ir_builder import I8, I32, I64, POINTER, Builder, Field, Record, Value, subroutine
from ...system.llvm_target import target

MAX_PARTS, MAX_THREADS, CLOSED = 16, 1024, -(1 << 40)
# The board's record, then the number of items left in each part, then the seats: all in cache lines of their own.
LINE_BYTES = 64
SEATS_OFFSET = LINE_BYTES * (1 + MAX_PARTS)
# How long a thread polls before it sleeps, and how often it looks before it lets others run.
PATIENCE_NS, LOOKS = 300_000, 50
RUN, STOP, HELP = range(3)


class Launch(Record):
    """``function(call, Work)`` is to be called for each of ``items`` items, by at most ``threads`` threads."""

    # Each thread begins with a part of its own. The first ``woken`` threads are worth waking.
    command, function, call = Field(), Field(POINTER), Field(POINTER)
    items, threads, woken, parts = Field(), Field(), Field(), Field()
    # The workspace of each thread is followed by its scratch, unless there is an array of the addresses of scratches.
    memory, thread_bytes, workspace_bytes, scratches = Field(POINTER), Field(), Field(), Field(POINTER)
    # A byte for each item, if any, and the time after which the caller returns to Python between two items.
    finished, slice_ns = Field(POINTER), Field()


class Work(Record):
    """The number of an item, and the memory of the thread that computes it."""

    item, workspace, scratch = Field(), Field(POINTER), Field(POINTER)


class Board(Record):
    """``working`` counts the helpers that take part in the call ``number``, less ``CLOSED`` if there is no call."""

    working, number, launch, caller_cpu, is_ending, may_move = (
        Field(),
        Field(),
        Field(POINTER),
        Field(),
        Field(),
        Field(),
    )


class Seat(Record):
    """Whether a thread sleeps, and when it last ran out of items. Its ``sem_t`` takes the rest of the line."""

    is_asleep, ended_ns, semaphore = Field(), Field(), Field()


def use_board(e: Builder, board: Board, launch: Launch) -> Value:
    """Carry out ``launch.command``.

    RUN begins or continues a call, and returns 1 if it must be continued; the helpers go on meanwhile. STOP ends it
    after the items that were taken. HELP makes this thread the helper ``launch.threads`` until the board ends.
    """
    with e.when(launch.command == HELP):
        _help(e, board, launch.threads)
        e.leave(0)
    with e.when(launch.command == RUN):
        with e.when(_load(board.pointer) < 0):
            _open(e, board, launch)
        with e.when(_take_items(e, board, 0, _now(e, 0) + launch.slice_ns) != 0):
            e.leave(1)
    with e.when(_load(board.pointer) >= 0):
        with e.when(launch.command == STOP), e.loop(MAX_PARTS) as part:
            _update("xchg", _left(board, part), 0)
        _update("add", board.pointer, CLOSED)
        looks, patience = e.variable(0), _now(e, PATIENCE_NS)
        with e.repeat(lambda: _load(board.pointer) != CLOSED):
            looks.value += 1
            with e.when(_wait(e, looks.value, patience) != 0):
                e.call("usleep", e.value(50, I32))
    return e.value(0)


def _open(e: Builder, board: Board, launch: Launch) -> None:
    with e.loop(launch.parts) as part:
        _left(board, part).store(launch.items * (part + 1) // launch.parts)
    board.launch, board.number = launch.pointer, board.number + 1
    with e.when(board.may_move != 0):
        board.caller_cpu = e.call("sched_getcpu", returns=I32).astype(I64)
    _update("add", board.pointer, -CLOSED)
    with e.range(1, launch.woken) as thread, e.when(_load(seat := _seat(board, thread).pointer) != 0):
        _update("xchg", seat, 0)
        e.call("sem_post", seat + Seat.semaphore.offset)


@subroutine
def _take_items(e: Builder, board: Board, thread: Value, deadline_ns: Value) -> Value:
    """Compute items, the last of a part first. Return 0 if none is left, or 1 if the caller's deadline has passed."""
    launch, work = Launch(board.launch), Work.on_stack(e)
    work.workspace = launch.memory + thread * launch.thread_bytes
    work.scratch = work.workspace + launch.workspace_bytes
    with e.when(launch.scratches.is_set):
        work.scratch = (launch.scratches + thread * 8).load(POINTER)
    with e.loop(launch.parts) as turn:
        part = (thread + turn) % launch.parts
        first, left = launch.items * part // launch.parts, _left(board, part)
        with e.repeat(lambda: _load(left) > first), e.when((item := _update("add", left, -1) - 1) >= first):
            work.item = item
            e.call(launch.function, launch.call, work)
            with e.when(launch.finished.is_set):
                _update("xchg", launch.finished + item, e.value(1, I8))
            _seat(board, thread).ended_ns = now = _now(e, 0)
            with e.when((thread == 0) & (now >= deadline_ns)):
                e.leave(1)
    return e.value(0)


def _help(e: Builder, board: Board, thread: Value) -> None:
    """Take items of the calls that appear. If none comes for a while, sleep."""
    last, looks, patience, seat = e.variable(0), e.variable(0), e.variable(_now(e, PATIENCE_NS)), _seat(board, thread)

    def has_new_call() -> Value:
        return (_load(board.pointer) >= 0) & (_load(board.pointer + Board.number.offset) != last.value)

    with e.repeat(lambda: _load(board.pointer + Board.is_ending.offset) == 0):
        with e.when((looks.value % LOOKS == 0) & (board.may_move != 0)):
            _leave_processor(e, board.caller_cpu)
        with e.when(has_new_call()):
            # The caller does not return, nor change the call, while somebody takes part in it.
            with e.when(_update("add", board.pointer, 1) >= 0):
                last.value = board.number
                with e.when(thread < Launch(board.launch).threads):
                    _take_items(e, board, thread, 0)
                    patience.value = _now(e, PATIENCE_NS)
            _update("add", board.pointer, -1)
        looks.value += 1
        with e.when(_wait(e, looks.value, patience.value) != 0):
            _update("xchg", seat.pointer, 1)
            with e.when(~has_new_call()):  # whose caller may have found this thread awake
                e.call("sem_wait", seat.pointer + Seat.semaphore.offset)
            patience.value = _now(e, PATIENCE_NS)


def _leave_processor(e: Builder, cpu: Value) -> None:
    """Go to another processor than the caller's, if this thread was woken there.

    Linux treats descheduled virtual CPUs as busy, and may leave both threads on one processor for 100 ms.
    """
    allowed = e.stack(I64, MAX_THREADS // 64)
    arguments = e.value(0, I32), MAX_THREADS // 8, allowed
    with (
        e.when((e.call("sched_getcpu", returns=I32).astype(I64) == cpu) & (cpu // MAX_THREADS == 0)),
        e.when(e.call("sched_getaffinity", *arguments, returns=I32) == 0),
    ):
        word = allowed + cpu // 64 * 8
        before = word.load(I64)
        word.store(before & ~(1 << cpu % 64))
        with e.when(e.call("sched_setaffinity", *arguments, returns=I32) == 0):  # it fails if there is no other
            word.store(before)
            e.call("sched_setaffinity", *arguments)


@subroutine
def _wait(e: Builder, looks: Value, patience_ns: Value) -> Value:
    """Wait for a moment, and return 1 if it is time to sleep. Another thread may need this processor."""
    if target().triple.startswith("x86"):
        e.call("llvm.x86.sse2.pause")
    elif target().triple.startswith("aarch64"):
        e.call("llvm.aarch64.hint", e.value(1, I32))
    with e.when(looks % LOOKS != 0):
        e.leave(0)
    e.call("sched_yield")
    return (_now(e, 0) > patience_ns).astype(I64)


@subroutine
def _now(e: Builder, later_ns: Value) -> Value:
    timespec = e.stack(I64, 2)
    e.call("clock_gettime", e.value(time.CLOCK_MONOTONIC, I32), timespec)
    return timespec.load(I64) * 10**9 + (timespec + 8).load(I64) + later_ns


def _left(board: Board, part: Value) -> Value:
    return board.pointer + (part + 1) * LINE_BYTES


def _seat(board: Board, thread: Value) -> Seat:
    return Seat(board.pointer + SEATS_OFFSET + thread * LINE_BYTES)


def _load(pointer: Value) -> Value:
    return Value(pointer.builder, pointer.builder.build.load_atomic(pointer, "seq_cst", 8, typ=I64))


def _update(operation: str, pointer: Value, operand: Value | int) -> Value:
    """Change an integer atomically, and return what it was before."""
    e = pointer.builder
    return Value(e, e.build.atomic_rmw(operation, pointer, e.value(operand), "seq_cst"))
