"""Jobs for the tests of durability: small ones of every kind, and runs of them as processes that can be killed."""

from __future__ import annotations

import contextlib
import gc
import hashlib
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from tempfile import TemporaryFile

from cqsa_arrays.cli import main
from cqsa_arrays.storage import InputSpec, make_inputs
from support.systems import IS_WINDOWS, require_posix


@dataclass(frozen=True)
class Case:
    """A kind of job: what the inputs are and which options it runs with."""

    name: str
    spec: InputSpec
    options: tuple[str, ...]
    files: tuple[str, ...] = field(default=("out.h5",))


def _spec(tokens: int, heads: int, dim: int, dtype: str = "float32", layout: str = "bhnd", batch: int = 1) -> InputSpec:
    return InputSpec(tokens=tokens, heads=heads, head_dim=dim, dtype=dtype, layout=layout, batch=batch, seed=1)


# On one thread, so that several runs fit two processors; every step is committed.
_ALWAYS = ("--threads", "1", "--checkpoint", "0", "--quiet", "--device", "cpu")
CASES = [
    Case("cqs in memory", _spec(2000, 3, 16), ("--causal", "--chunks", "7")),
    Case("cqs on disk", _spec(2000, 2, 8, "float64"), ("--chunks", "7", "--memory", "1300KiB")),
    Case("rectangular", _spec(2500, 2, 16, "float16"), ("--causal", "--cover", "rectangular", "--memory", "1200KiB")),
    Case("heads together", _spec(1500, 4, 8, layout="bnhd", batch=2), ("--chunks", "3")),
    Case("lanes of cqs", _spec(1500, 2, 16), ("--causal", "--chunks", "7", "--lanes", "3")),
    Case("lanes of tiles", _spec(1300, 2, 16), ("--cover", "rectangular", "--memory", "1150KiB", "--lanes", "2")),
]


def command(case: Case, *more: str) -> list[str]:
    """``cqsa attend`` of a case, in the working directory."""
    return ["attend", "qkv.h5", "-o", "out.h5", *_ALWAYS, *case.options, *more]


def make(case: Case) -> None:
    """The inputs of a case in the working directory."""
    make_inputs("qkv.h5", case.spec)
    await_next_file_time()


def await_next_file_time() -> None:
    """Wait until a changed file gets a later time than all files before it: that clock advances in steps."""
    if IS_WINDOWS:
        time.sleep(0.05)  # steps take 16 ms, and a file cannot be touched through its descriptor
        return
    with TemporaryFile(dir=".") as file:
        created = os.fstat(file.fileno()).st_ctime_ns
        while os.fstat(file.fileno()).st_ctime_ns == created:
            time.sleep(0.001)
            os.utime(file.fileno())


def digest(path: str | Path = "out.h5") -> str:
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()


_OUTPUT_DIGESTS: dict[tuple[str, ...], str] = {}


def unbroken(case: Case) -> str:
    """The hash of the output of a run without any interruption. Runs once for each input, and leaves no output."""
    key = digest("qkv.h5"), *case.options
    if key not in _OUTPUT_DIGESTS:
        assert run(command(case)) == 0, log()
        _OUTPUT_DIGESTS[key] = digest()
        os.remove("out.h5")
        assert sorted(os.listdir()) == ["qkv.h5"]
    return _OUTPUT_DIGESTS[key]


def run(argv: list[str], before: Callable[[], None] | None = None) -> int:
    """Exit code of ``cqsa``, or minus the signal that killed it, as a process of its own; ``before`` runs in it."""
    if IS_WINDOWS and before is None:
        code = _run_here(argv)
        if code == 0:
            os.remove("run.log")
        return code
    return wait(start(argv, before or (lambda: None)))


def _run_here(argv: list[str]) -> int:
    """For systems that cannot fork."""
    with open("run.log", "w") as printed, contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
        logging.getLogger("cqsa_arrays").handlers.clear()
        try:
            return main(argv)
        except SystemExit as left:
            return left.code
        finally:
            logging.getLogger("cqsa_arrays").handlers.clear()


def start(argv: list[str], before: Callable[[], None] = lambda: None, said: str = "run.log") -> int:
    """A process with ``cqsa argv`` that prints to ``said``, in a copy of this one: a tenth of a second, not one."""
    require_posix("fork")
    sys.stdout.flush()
    sys.stderr.flush()
    printed = open(said, "w", buffering=1)  # noqa: SIM115 - before the copy, which may be killed at once
    process = os.fork()
    if process:
        printed.close()
        return process
    code = 70
    try:
        gc.freeze()  # a collection would copy the parent's pages, and finalize the garbage of earlier tests
        logging.getLogger("cqsa_arrays").handlers.clear()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        sys.stdout = sys.stderr = printed
        before()
        code = main(argv)
    except SystemExit as left:
        code = left.code if isinstance(left.code, int) else 70
    except BaseException:  # noqa: BLE001 - whatever it is, the copy must not go on as a second test
        traceback.print_exc()
    finally:
        with contextlib.suppress(BaseException):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


def wait(process: int) -> int:
    """Its exit code, or minus the signal; the log is removed where nothing went wrong."""
    try:
        _, status = os.waitpid(process, 0)
    except ChildProcessError:
        raise
    except BaseException:  # the test has timed out, or was interrupted
        os.kill(process, signal.SIGKILL)
        raise
    code = os.waitstatus_to_exitcode(status)
    if code == 0 and os.path.exists("run.log"):
        os.remove("run.log")
    return code


def run_and_read(argv: list[str]) -> str:
    """What a run that succeeds has printed."""
    if IS_WINDOWS:
        status = _run_here(argv)
    else:
        _, status = os.waitpid(start(argv), 0)
    assert status == 0, log()
    said = log()
    os.remove("run.log")
    return said


def log() -> str:
    """What the last run that did not succeed has printed."""
    return Path("run.log").read_text()


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def is_heartbeat() -> bool:
    """Whether this is the thread whose system calls depend on the clock, and must not be counted."""
    return threading.current_thread().name == "cqsa-heartbeat"


def kill_after(process: int, seconds: float) -> int:
    """SIGKILL after a while, if it still runs; its exit code."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        found, status = os.waitpid(process, os.WNOHANG)
        if found:
            return os.waitstatus_to_exitcode(status)
        time.sleep(min(0.002, max(0.0, end - time.monotonic())))
    os.kill(process, signal.SIGKILL)
    return wait(process)


class Killed:
    """Kills the process at the ``at``-th call of a system function that changes what is on the disk.

    ``how``: before the call, after it, or in the middle of a write.
    """

    NAMES = (
        "pwrite", "write", "fsync", "replace", "rename", "link", "remove", "unlink", "mkdir", "makedirs", "rmdir",
        "posix_fallocate", "open",
    )  # fmt: skip

    def __init__(self, at: int, how: str) -> None:
        self.at, self._how, self.count = at, how, 0

    def __call__(self) -> None:
        """Put it in place."""
        from cqsa_arrays.durable.workers.claims import Worker

        self.process = os.getpid()
        for name in self.NAMES:
            setattr(os, name, self._around(getattr(os, name), halves=name in ("pwrite", "write")))
        Worker._beat = lambda worker: None  # at a time of its own: steps would not be counted alike

    def _around(self, usual: Callable, halves: bool = False) -> Callable:
        def call(*arguments, **named):
            if os.getpid() != self.process:  # of a child that only looks at the inputs
                return usual(*arguments, **named)
            self.count += 1
            if self.count == self.at:
                try:
                    if self._how == "half" and halves:
                        descriptor, data, *position = arguments
                        usual(descriptor, data[: len(data) // 2], *position)
                    elif self._how == "after":
                        usual(*arguments, **named)
                finally:
                    os.kill(os.getpid(), signal.SIGKILL)
            return usual(*arguments, **named)

        return call


class Fault:
    """At the ``at``-th call of ``os.<name>`` does something first, or instead; the calls before and after are usual."""

    def __init__(self, name: str, at: int, what: Callable, always: bool = False) -> None:
        self._name, self._at, self._what, self._always = name, at, what, always

    def __call__(self) -> None:
        usual, numbers = getattr(os, self._name), count(1)

        def call(*arguments, **named):
            number = 0 if is_heartbeat() else next(numbers)
            if number == self._at or (self._always and number > self._at):
                return self._what(usual, *arguments, **named)
            return usual(*arguments, **named)

        setattr(os, self._name, call)


class AtCommit:
    """Calls ``action`` when the ``at``-th commit of the process is made; 0: when the first one is about to be."""

    def __init__(self, at: int, action: Callable[[], None]) -> None:
        self._at, self._action = at, action

    def __call__(self) -> None:
        from cqsa_arrays.durable.workers.attempt import Attempt

        usual, numbers = Attempt.commit, count(1)

        def commit(*arguments, **named) -> None:
            number = next(numbers)
            if self._at == 0 and number == 1:
                self._action()
            usual(*arguments, **named)
            if number == self._at:
                self._action()

        Attempt.commit = commit


class KilledAtCommit(AtCommit):
    """Kills the process at that commit."""

    def __init__(self, at: int) -> None:
        super().__init__(at, die)


HOWS = ("before", "half", "after")


def killed_at(case: Case, expected: str, at: int, how: str) -> bool:
    """Kill a run at its ``at``-th step, and let another go on; False where there are fewer steps. Asserts the bytes."""
    code = run(command(case), Killed(at, how))
    if code == 0:
        os.remove("out.h5")
        return False
    assert code == -signal.SIGKILL, log()
    assert run(command(case)) == 0, f"{how} step {at}: {log()}"
    assert digest() == expected, f"{how} step {at}"
    os.remove("out.h5")
    assert sorted(set(os.listdir()) - {"run.log"}) == ["qkv.h5"], f"{how} step {at}"
    return True


@contextlib.contextmanager
def folder(path: Path) -> Iterator[Path]:
    """``path`` as the working directory."""
    before = os.getcwd()
    path.mkdir(parents=True, exist_ok=True)
    os.chdir(path)
    try:
        yield path
    finally:
        os.chdir(before)
