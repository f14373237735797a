"""Hold, kill or fail a worker at a chosen step, and control the clocks of its job."""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from concurrent import futures
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from tempfile import TemporaryFile

import cqsa_arrays
from cqsa_arrays.durable import running
from cqsa_arrays.durable.workers import claims
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint
from support.cases.durable_cases import AtCommit, is_heartbeat, log, run, start, wait

Action = Callable[[], None]
PACKAGE = os.path.dirname(cqsa_arrays.__file__) + os.sep
# Enough to tell apart the callers of a shared function such as ``write_record``.
SITE_FRAMES = 3


@dataclass
class HeldWorker:
    """A process that waits at a step. Its heartbeat continues."""

    pid: int
    connection: Connection
    exit_code: int | None = None

    def release(self) -> int:
        """Let the process run to its end, and return its exit code."""
        self.connection.send(None)
        self.exit_code = wait(self.pid)
        return self.exit_code

    def kill(self) -> None:
        if self.exit_code is None:
            os.kill(self.pid, signal.SIGKILL)
            self.exit_code = wait(self.pid)


@contextmanager
def held(argv: list[str], install: Callable[[Action], None], said: str = "run.log") -> Iterator[HeldWorker]:
    """Start ``cqsa argv`` after ``install(hold)``, and wait until it calls ``hold``. Kills it at the end."""
    ours, theirs = Pipe()

    def hold() -> None:
        ours.close()
        theirs.send(None)
        theirs.recv()

    with theirs:
        worker = HeldWorker(start(argv, partial(install, hold), said), ours)
    try:
        try:
            ours.recv()
        except EOFError:
            raise AssertionError(f"the worker ended before its step: {Path(said).read_text()}") from None
        yield worker
    finally:
        worker.kill()
        ours.close()


def at_commit(number: int) -> Callable[[Action], None]:
    """The step for ``held`` that ``AtCommit`` describes."""
    return lambda action: AtCommit(number, action)()


def expire_claims() -> None:
    """Advance the clock of this worker by the lifetime of a claim each time that it observes another worker."""
    running.Observer = partial(claims.Observer, clock=count(0.0, claims.STALE_S).__next__)


def serialize_commits(patch: Callable[[object, str, object], None] = setattr) -> None:
    """Let each commit end before the computation continues, so that the two threads write in a fixed order."""
    usual = LaneCheckpoint.reached

    def reached(self, *arguments) -> None:
        usual(self, *arguments)
        if self._pending is not None:
            futures.wait([self._pending])

    patch(LaneCheckpoint, "reached", reached)


@dataclass(frozen=True)
class SystemCall:
    """The ``number``-th call of ``os.<name>`` from one call site. Other threads' calls do not change that number."""

    name: str
    site: str
    number: int

    def replaced_by(self, fault: Callable) -> Action:
        """Return the set-up of a run that calls ``fault(usual, *arguments)`` instead."""
        return partial(_intercept, [self.name], lambda call: fault if call == self else None)


def system_calls(argv: list[str], names: Collection[str]) -> list[SystemCall]:
    """Run ``cqsa argv``, remove its output, and return its calls of the functions ``names`` of ``os``, in order."""
    with TemporaryFile("w+", buffering=1) as trace:

        def before() -> None:
            serialize_commits()
            _intercept(names, lambda call: print(call.name, call.site, call.number, file=trace))

        assert run(argv, before) == 0, log()
        os.remove("out.h5")
        trace.seek(0)
        return [SystemCall(name, site, int(number)) for name, site, number in map(str.split, trace)]


def first_and_middle(calls: list[SystemCall]) -> list[SystemCall]:
    """Select the first call of each site, which creates files, and the middle one, which has committed work to harm."""
    totals = Counter((call.name, call.site) for call in calls)
    return [call for call in calls if call.number in (1, totals[call.name, call.site] // 2 + 1)]


def _intercept(names: Collection[str], fault_of: Callable[[SystemCall], Callable | None]) -> None:
    counts, lock = Counter[tuple[str, str]](), threading.Lock()

    def call(name: str, usual: Callable, *arguments, **named):
        fault = None
        if not is_heartbeat() and (site := _call_site()):
            with lock:
                counts[name, site] += 1
                fault = fault_of(SystemCall(name, site, counts[name, site]))
        return fault(usual, *arguments, **named) if fault else usual(*arguments, **named)

    for name in names:
        setattr(os, name, partial(call, name, getattr(os, name)))


def _call_site() -> str:
    """The innermost lines of the package on this thread's stack."""
    frames = [f"{frame.f_code.co_filename}:{line}" for frame, line in traceback.walk_stack(sys._getframe())]
    own = [frame.removeprefix(PACKAGE) for frame in frames if frame.startswith(PACKAGE)]
    telling = [frame for frame in own if "atomic_files" not in frame]  # all writers of files share those
    return "<".join(telling[:SITE_FRAMES])
