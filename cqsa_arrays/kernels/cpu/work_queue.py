"""How threads of compiled code share the items of a call, without Python and without locks.

The queue holds the items of one call while its caller works on it. Any thread may take the next item. The caller
returns when all are done, and waits for no thread that has taken none.

All atomic operations are sequentially consistent, which ARM needs in three places. The caller's change of ``working``
publishes the call. A helper's change of it publishes its results. And a helper that goes to sleep sets its state before
it looks for a call, while the caller opens the call before it reads that state, so one of them sees the other.
"""

from __future__ import annotations

from collections.abc import Callable

from ...system.ir_builder import I8, I32, I64, POINTER, Builder, Field, Record, Value, subroutine
from ...system.llvm_target import target
from ...system.platforms.compiled_calls import calls

MAX_PARTS, MAX_THREADS, CLOSED = 16, 1024, -(1 << 40)
# The queue's record, then the number of items left in each part, then the threads' states; each in a cache line.
LINE_BYTES = 64
THREADS_OFFSET = LINE_BYTES * (1 + MAX_PARTS)
# How long a thread polls before it sleeps, and how often before it lets others run.
SPIN_NS, YIELD_POLLS = 300_000, 50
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


class Queue(Record):
    """``working`` counts the helpers that take part in the call ``number``, less ``CLOSED`` if there is no call."""

    working, number, launch = Field(), Field(), Field(POINTER)
    caller_cpu, is_ending, may_move = Field(), Field(), Field()


class ThreadState(Record):
    """Whether a thread sleeps, when it last ran out of items, and the handle of the semaphore that wakes it."""

    is_asleep, ended_ns, semaphore = Field(), Field(), Field(POINTER)


def use_queue(e: Builder, queue: Queue, launch: Launch) -> Value:
    """Carry out ``launch.command``.

    RUN begins or continues a call, and returns 1 if it must be continued; the helpers go on meanwhile. STOP ends it
    after the items that were taken. HELP makes this thread the helper ``launch.threads`` until the queue ends.
    """
    with e.when(launch.command == HELP):
        _help(e, queue, launch.threads)
        e.leave(0)
    with e.when(launch.command == RUN):
        with e.when(load_atomic(queue.pointer) < 0):
            _open(e, queue, launch)
        with e.when(_take_items(e, queue, 0, _now(e, 0) + launch.slice_ns) != 0):
            e.leave(1)
    with e.when(load_atomic(queue.pointer) >= 0):
        with e.when(launch.command == STOP), e.loop(MAX_PARTS) as part:
            update_atomic("xchg", _left(queue, part), 0)
        update_atomic("add", queue.pointer, CLOSED)
        wait_while(e, lambda: load_atomic(queue.pointer) != CLOSED)
    return e.value(0)


def _open(e: Builder, queue: Queue, launch: Launch) -> None:
    with e.loop(launch.parts) as part:
        _left(queue, part).store(launch.items * (part + 1) // launch.parts)
    queue.launch, queue.number = launch.pointer, queue.number + 1
    with e.when(queue.may_move != 0):
        queue.caller_cpu = calls.processor(e)
    update_atomic("add", queue.pointer, -CLOSED)
    with e.range(1, launch.woken) as thread, e.when(load_atomic(state := _state_of(queue, thread).pointer) != 0):
        update_atomic("xchg", state, 0)
        calls.post(e, ThreadState(state).semaphore)


@subroutine
def _take_items(e: Builder, queue: Queue, thread: Value, deadline_ns: Value) -> Value:
    """Compute items, the last of a part first. Return 0 if none is left, or 1 if the caller's deadline has passed."""
    launch, work = Launch(queue.launch), Work.on_stack(e)
    work.workspace = launch.memory + thread * launch.thread_bytes
    work.scratch = work.workspace + launch.workspace_bytes
    with e.when(launch.scratches.is_set):
        work.scratch = (launch.scratches + thread * 8).load(POINTER)
    with e.loop(launch.parts) as turn:
        part = (thread + turn) % launch.parts
        first, left = launch.items * part // launch.parts, _left(queue, part)
        with e.repeat(lambda: load_atomic(left) > first), e.when((item := update_atomic("add", left, -1) - 1) >= first):
            work.item = item
            e.call(launch.function, launch.call, work)
            with e.when(launch.finished.is_set):
                update_atomic("xchg", launch.finished + item, e.value(1, I8))
            _state_of(queue, thread).ended_ns = now = _now(e, 0)
            with e.when((thread == 0) & (now >= deadline_ns)):
                e.leave(1)
    return e.value(0)


def _help(e: Builder, queue: Queue, thread: Value) -> None:
    """Take items of the calls that appear. If none comes for a while, sleep."""
    last, polls, sleep_at, state = e.variable(0), e.variable(0), e.variable(_now(e, SPIN_NS)), _state_of(queue, thread)

    def has_new_call() -> Value:
        return (load_atomic(queue.pointer) >= 0) & (load_atomic(queue.pointer + Queue.number.offset) != last.value)

    with e.repeat(lambda: load_atomic(queue.pointer + Queue.is_ending.offset) == 0):
        with e.when((polls.value % YIELD_POLLS == 0) & (queue.may_move != 0)):
            calls.leave_processor(e, queue.caller_cpu)
        with e.when(has_new_call()):
            # The caller does not return, nor change the call, while somebody takes part in it.
            with e.when(update_atomic("add", queue.pointer, 1) >= 0):
                last.value = queue.number
                with e.when(thread < Launch(queue.launch).threads):
                    _take_items(e, queue, thread, 0)
                    sleep_at.value = _now(e, SPIN_NS)
            update_atomic("add", queue.pointer, -1)
        polls.value += 1
        with e.when(_wait(e, polls.value, sleep_at.value) != 0):
            update_atomic("xchg", state.pointer, 1)
            with e.when(~has_new_call()):  # whose caller may have found this thread awake
                calls.wait(e, state.semaphore)
            sleep_at.value = _now(e, SPIN_NS)


def wait_while(e: Builder, condition: Callable[[], Value]) -> None:
    """Poll ``condition`` until it is false. After ``SPIN_NS``, sleep between the polls."""
    polls, sleep_at = e.variable(0), _now(e, SPIN_NS)
    with e.repeat(condition):
        polls.value += 1
        with e.when(_wait(e, polls.value, sleep_at) != 0):
            calls.sleep_briefly(e)


@subroutine
def _wait(e: Builder, polls: Value, sleep_at_ns: Value) -> Value:
    """Wait for a moment, and return 1 if it is time to sleep. Another thread may need this processor."""
    if target().triple.startswith("x86"):
        e.call("llvm.x86.sse2.pause")
    elif target().triple.startswith(("aarch64", "arm64")):
        e.call("llvm.aarch64.hint", e.value(1, I32))
    with e.when(polls % YIELD_POLLS != 0):
        e.leave(0)
    calls.yield_processor(e)
    return (_now(e, 0) > sleep_at_ns).astype(I64)


@subroutine
def _now(e: Builder, later_ns: Value) -> Value:
    return calls.now_ns(e) + later_ns


def _left(queue: Queue, part: Value) -> Value:
    return queue.pointer + (part + 1) * LINE_BYTES


def _state_of(queue: Queue, thread: Value) -> ThreadState:
    return ThreadState(queue.pointer + THREADS_OFFSET + thread * LINE_BYTES)


def load_atomic(pointer: Value) -> Value:
    """Read an integer that other threads change."""
    return Value(pointer.builder, pointer.builder.build.load_atomic(pointer, "seq_cst", 8, typ=I64))


def update_atomic(operation: str, pointer: Value, operand: Value | int) -> Value:
    """Change an integer atomically, and return what it was before."""
    e = pointer.builder
    return Value(e, e.build.atomic_rmw(operation, pointer, e.value(operand), "seq_cst"))
