"""Emits the work queue, through which threads share the items of a call without Python and without locks.

The queue holds the items of one call while its caller works on it. Any thread may take the next item. The caller
returns when all items are done, and does not wait for threads that have taken none.

All atomic operations are sequentially consistent. ARM needs that in three places:

- The caller's update of ``working`` publishes the call.
- A helper's update of ``working`` publishes its results.
- A helper that goes to sleep sets its state before it looks for a call, and the caller opens the call before it reads
  that state. So at least one of them sees the other.
"""

from __future__ import annotations

from collections.abc import Callable

from ....system.ir_builder import I8, I32, I64, POINTER, Builder, Field, Record, Value, subroutine
from ....system.llvm_target import target
from ....system.platforms.compiled_calls import calls

MAX_PARTS = 16
MAX_THREADS = 1024
CLOSED = -(1 << 40)
# The memory of a queue: its record, a counter for each part, and each thread's state. Each has its own cache line.
LINE_BYTES = 64
THREADS_OFFSET = LINE_BYTES * (1 + MAX_PARTS)
SPIN_NS = 300_000  # how long a thread polls before it sleeps
YIELD_POLLS = 50  # how many times it polls before it lets other threads run
RUN, STOP, HELP = range(3)


class Launch(Record):
    """A request to call ``function(call, Work)`` for each of ``items`` items, on at most ``threads`` threads."""

    command = Field()
    function = Field(POINTER)
    call = Field(POINTER)
    items = Field()
    threads = Field()
    woken = Field()  # only this many threads are worth waking
    parts = Field()  # each thread begins with its own range of the items
    # The workspace of each thread is followed by its scratch, unless there is an array of the addresses of scratches.
    memory = Field(POINTER)
    thread_bytes = Field()
    workspace_bytes = Field()
    scratches = Field(POINTER)
    finished = Field(POINTER)  # null, or a byte for each item
    slice_ns = Field()  # after this time the caller returns to Python, between two items


class Work(Record):
    """The number of an item, and the memory of the thread that computes it."""

    item = Field()
    workspace = Field(POINTER)
    scratch = Field(POINTER)


class Queue(Record):
    """The shared state of a pool. ``working`` is its first field, so ``queue.pointer`` is its address.

    ``working`` counts the helpers that take part in the call ``number``. While there is no call, the negative constant
    ``CLOSED`` is added to it.
    """

    working = Field()
    number = Field()
    launch = Field(POINTER)
    caller_cpu = Field()
    is_ending = Field()
    may_move = Field()


class ThreadState(Record):
    """Whether a thread sleeps, when it last ran out of items, and the handle of the semaphore that wakes it."""

    is_asleep = Field()
    ended_ns = Field()
    semaphore = Field(POINTER)


def use_queue(e: Builder, queue: Queue, launch: Launch) -> Value:
    """Emit the function that carries out ``launch.command``.

    RUN begins or continues a call, and returns 1 if it must be continued; the helpers keep working meanwhile. STOP ends
    the call after the items that were already taken. HELP makes this thread the helper with the number
    ``launch.threads``, until the queue ends.
    """
    with e.when(launch.command == HELP):
        _help(e, queue, launch.threads)
        e.leave(0)
    with e.when(launch.command == RUN):
        with e.when(load_atomic(queue.pointer) < 0):
            _open(e, queue, launch)
        with e.when(_take_items(e, queue, 0, _now(e, 0) + launch.slice_ns) != 0):
            e.leave(1)
    # Close the call, and wait until the last helper has left it.
    with e.when(load_atomic(queue.pointer) >= 0):
        with e.when(launch.command == STOP), e.loop(MAX_PARTS) as part:
            update_atomic("xchg", _counter_of(queue, part), 0)
        update_atomic("add", queue.pointer, CLOSED)
        wait_while(e, lambda: load_atomic(queue.pointer) != CLOSED)
    return e.value(0)


def _open(e: Builder, queue: Queue, launch: Launch) -> None:
    """Emit code that fills the queue with the items of ``launch``, publishes the call, and wakes sleeping helpers."""
    with e.loop(launch.parts) as part:
        _counter_of(queue, part).store(launch.items * (part + 1) // launch.parts)
    number = queue.number + 1
    queue.launch = launch.pointer
    queue.number = number
    with e.when(queue.may_move != 0):
        queue.caller_cpu = calls.processor(e)
    update_atomic("add", queue.pointer, -CLOSED)
    with e.range(1, launch.woken) as thread:
        state = _state_of(queue, thread)
        is_asleep = load_atomic(state.pointer) != 0
        with e.when(is_asleep):
            update_atomic("xchg", state.pointer, 0)
            calls.post(e, state.semaphore)


@subroutine
def _take_items(e: Builder, queue: Queue, thread: Value, deadline_ns: Value) -> Value:
    """Emit a loop that computes items. It returns 0 if none is left, or 1 if the caller's deadline has passed.

    The items are divided into ``launch.parts`` ranges. A thread begins with its own part and then helps with the
    others. It takes the last item of a part first, by counting the part's counter down. Thread 0 is the caller.
    """
    launch = Launch(queue.launch)
    work = Work.on_stack(e)
    work.workspace = launch.memory + thread * launch.thread_bytes
    work.scratch = work.workspace + launch.workspace_bytes
    with e.when(launch.scratches.is_set):
        work.scratch = (launch.scratches + thread * 8).load(POINTER)
    with e.loop(launch.parts) as turn:
        part = (thread + turn) % launch.parts
        first = launch.items * part // launch.parts
        counter = _counter_of(queue, part)
        with e.repeat(lambda: load_atomic(counter) > first):
            item = update_atomic("add", counter, -1) - 1
            with e.when(item >= first):  # else another thread was faster
                work.item = item
                e.call(launch.function, launch.call, work)
                with e.when(launch.finished.is_set):
                    update_atomic("xchg", launch.finished + item, e.value(1, I8))
                now = _now(e, 0)
                _state_of(queue, thread).ended_ns = now
                with e.when((thread == 0) & (now >= deadline_ns)):
                    e.leave(1)
    return e.value(0)


def _help(e: Builder, queue: Queue, thread: Value) -> None:
    """Emit the main loop of a helper: take items of each new call, and sleep if none comes for a while.

    ``queue.pointer`` addresses the count of working helpers, which is negative while there is no call.
    ``state.pointer`` addresses this thread's ``is_asleep``.
    """
    last_call = e.variable(0)
    polls = e.variable(0)
    sleep_at = e.variable(_now(e, SPIN_NS))
    state = _state_of(queue, thread)

    def has_new_call() -> Value:
        return (load_atomic(queue.pointer) >= 0) & (load_atomic(queue.pointer + Queue.number.offset) != last_call.value)

    with e.repeat(lambda: load_atomic(queue.pointer + Queue.is_ending.offset) == 0):
        with e.when((polls.value % YIELD_POLLS == 0) & (queue.may_move != 0)):
            calls.leave_processor(e, queue.caller_cpu)  # Linux may leave this thread on the caller's core
        with e.when(has_new_call()):
            # The caller neither returns nor changes the call while a helper takes part in it.
            with e.when(update_atomic("add", queue.pointer, 1) >= 0):
                last_call.value = queue.number
                with e.when(thread < Launch(queue.launch).threads):  # a call may want fewer threads
                    _take_items(e, queue, thread, 0)
                    sleep_at.value = _now(e, SPIN_NS)
            update_atomic("add", queue.pointer, -1)
        polls.value += 1
        with e.when(_wait(e, polls.value, sleep_at.value) != 0):  # it is time to sleep
            update_atomic("xchg", state.pointer, 1)
            with e.when(~has_new_call()):  # the caller of a new call may have seen this thread awake
                calls.wait(e, state.semaphore)
            sleep_at.value = _now(e, SPIN_NS)


def wait_while(e: Builder, condition: Callable[[], Value]) -> None:
    """Emit a loop that polls ``condition`` until it is false. After ``SPIN_NS``, it sleeps between polls."""
    polls = e.variable(0)
    sleep_at = _now(e, SPIN_NS)
    with e.repeat(condition):
        polls.value += 1
        with e.when(_wait(e, polls.value, sleep_at) != 0):
            calls.sleep_briefly(e)


@subroutine
def _wait(e: Builder, polls: Value, sleep_at_ns: Value) -> Value:
    """Emit a short pause. It returns 1 if it is time to sleep.

    Every ``YIELD_POLLS`` polls it yields the processor, which another thread may need.
    """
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
    """Emit the current time plus ``later_ns``."""
    return calls.now_ns(e) + later_ns


def _counter_of(queue: Queue, part: Value) -> Value:
    """Emit a pointer to the counter of a part: the number after its last item that no thread has taken."""
    return queue.pointer + (part + 1) * LINE_BYTES


def _state_of(queue: Queue, thread: Value) -> ThreadState:
    return ThreadState(queue.pointer + THREADS_OFFSET + thread * LINE_BYTES)


def load_atomic(pointer: Value) -> Value:
    """Emit an atomic load of an integer that other threads change."""
    return Value(pointer.builder, pointer.builder.build.load_atomic(pointer, "seq_cst", 8, typ=I64))


def update_atomic(operation: str, pointer: Value, operand: Value | int) -> Value:
    """Emit an atomic update of an integer, and return its previous value."""
    e = pointer.builder
    return Value(e, e.build.atomic_rmw(operation, pointer, e.value(operand), "seq_cst"))
