"""Entry point of the command: parse the arguments, run one subcommand, turn errors into messages and exit codes.

Exit codes: 0 success; 1 a comparison or verification failed; 2 an error; 3 a job reached its time limit, with its
progress committed; 4 a verification found no error, but cannot judge some rows; 5 there is no
lane to take; 130 interrupted; 141 standard output was closed early; 143 terminated.
"""

from __future__ import annotations

import argparse
import errno
import io
import logging
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout, suppress
from contextvars import copy_context

from ..system.errors import (
    FREE_SPACE,
    OR_START_OVER,
    START_OVER,
    ArgumentError,
    BudgetError,
    CqsaError,
    DeviceError,
    DeviceMemoryError,
    ElementError,
    JobBusyError,
    JobStopped,
    KernelError,
    StopReason,
    ThreadError,
    is_refused_thread,
    one_line,
    thread_error,
)
from ..system.gpu_scope import stay_on_next_gpu
from ..system.platforms import host
from . import process
from .options import OPERATIONS
from .parser import build_parser, check_input_is_read, check_not_empty, parsed
from .spelling import message_for

CONTINUES_JOBS = ("resume", "lane")
RUNS_JOBS = ("attend", *CONTINUES_JOBS, *OPERATIONS)
# Faults of a path or of its permissions, which another attempt would meet again.
LASTING_ERRNOS = (
    errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG, errno.EACCES, errno.EPERM, errno.EROFS,
)  # fmt: skip

DONE = 0
ERROR = 2
UNFINISHED = 3
NO_LANE = 5
INTERRUPTED = 130
OUTPUT_CLOSED = 141
TERMINATED = 143
# The exit code for each outcome of a subcommand.
EXIT_CODES = {
    None: DONE,
    "passed": DONE,
    "failed": 1,
    "undetermined": 4,
    "no lane": NO_LANE,
    "interrupted": INTERRUPTED,
}


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``cqsa`` with ``argv``, by default the arguments of the process, and return the exit code."""
    return _run(argv, after_imports=lambda: None)


def run_as_process() -> int:
    """Like ``main``, for a process that does nothing else. Only here may the command tune the garbage collector."""
    with process.sparing_collector() as resume_collecting:
        return _run(None, after_imports=resume_collecting)


def _run(argv: Sequence[str] | None, *, after_imports: Callable[[], None]) -> int:
    began = time.monotonic()
    process.replace_closed_streams()
    if argv is None:  # the process is the command, so no caller expects its current GPU back
        stay_on_next_gpu()
    try:
        return copy_context().run(_main, argv, began, after_imports)  # what a command sets there ends with it
    finally:
        process.flush_streams()


def _main(argv: Sequence[str] | None, began: float, after_imports: Callable[[], None]) -> int:
    """Run the subcommand, and turn its outcome or its error into an exit code.

    ``began`` is the monotonic time at which the command started. A job's time limit counts from it.
    """
    parser = build_parser()
    arguments = parsed(parser, argv)
    arguments.began = began
    _log_to_stderr()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # for names in files that this terminal cannot encode
    arguments.termination = process.Termination(TERMINATED)
    try:
        if arguments.command in RUNS_JOBS or host.own_limits():  # OpenBLAS ends the process if memory is refused
            process.limit_reservations()
        check_not_empty(parser, arguments)
        check_input_is_read(arguments, argv)
        # Imported only now: they load NumPy, which must come after the limits above.
        from ..storage.parts.patterns import JOINS_AS_MATCHED
        from . import commands
        from .trial import try_inputs

        after_imports()
        JOINS_AS_MATCHED.set(getattr(arguments, "as_matched", False))
        try_inputs(arguments)  # in child processes, because a damaged file can crash or hang its reader
        subcommand = commands.operation if arguments.command in OPERATIONS else getattr(commands, arguments.command)
        with redirect_stdout(process.PipedOutput(sys.stdout)):
            outcome = subcommand(arguments)
            sys.stdout.flush()
        return EXIT_CODES[outcome]
    except JobBusyError as error:  # other processes are doing all remaining work, which is no failure
        _print_error(arguments, str(error))
        return DONE
    except JobStopped as error:
        _print_error(arguments, f"{error}{_resume_hint(arguments)}")
        return _exit_code_of(error)
    except CqsaError as error:
        message = message_for(error, parser, arguments)
        hint = _hint_after(error, arguments)
        _print_error(arguments, message.removesuffix(".") + hint if hint else message)
        return ERROR
    except KeyboardInterrupt:
        hint = _resume_hint(arguments) or "; no incomplete file is left behind"
        _print_error(arguments, f"interrupted{hint}")
        return INTERRUPTED
    except BrokenPipeError:
        return OUTPUT_CLOSED  # the reader has ended, as in `cqsa info x.h5 | head`
    except Exception as error:
        if is_refused_thread(error):  # that of another library
            message = message_for(thread_error(), parser, arguments).removesuffix(".")
        elif process.memory_was_refused(error):
            message = process.refusal_message(error)
        elif isinstance(error, OSError):  # from a disk or directory, and not wrapped in a CqsaError
            where = "" if error.filename is None else f"{error.filename}: "
            message = f"{where}{error.strerror or error}"
        else:
            raise
        _print_error(arguments, f"{message}{_hint_after(error, arguments)}")
        return ERROR


def _exit_code_of(stopped: JobStopped) -> int:
    if stopped.phrase.contains(StopReason.INTERRUPTED):
        return INTERRUPTED
    if stopped.phrase.contains(StopReason.TERMINATED):
        return TERMINATED
    return UNFINISHED


def _print_error(arguments: argparse.Namespace, message: str) -> None:
    """Print ``message`` on one line of standard error. If that fails, the exit code stays."""
    with suppress(OSError):
        print(f"cqsa {arguments.command}: {one_line(message)}", file=sys.stderr)


def _hint_after(error: Exception, arguments: argparse.Namespace) -> str:
    """Return how to continue the job after ``error``; "" if that would only repeat the error."""
    if isinstance(error, CqsaError) and (error.phrase.contains(START_OVER) or error.phrase.contains(OR_START_OVER)):
        return ""
    if isinstance(error, ElementError):
        return ""
    if _can_pass(error):
        return _resume_hint(arguments)
    # A plain "cqsa resume" avoids the faults of another command, and a budget that this one has set.
    has_own_budget = isinstance(error, BudgetError) and getattr(arguments, "memory", None) is not None
    if arguments.command not in CONTINUES_JOBS or has_own_budget:
        return _resume_hint(arguments, can_repeat=False)
    return ""


def _can_pass(error: BaseException | None) -> bool:
    """Whether the same command may succeed later, as after a full disk, a failed read or a lack of memory."""
    if isinstance(error, (ArgumentError, BudgetError, KernelError)):
        return False
    if isinstance(error, ThreadError) or is_refused_thread(error):
        return True
    if isinstance(error, DeviceError):  # without a cause, the device was refused before it could fail
        return isinstance(error, DeviceMemoryError) or error.__cause__ is not None
    if isinstance(error, CqsaError):
        return error.phrase.contains(FREE_SPACE) or _can_pass(error.__cause__)
    if isinstance(error, OSError) and error.errno is not None:  # h5py gives no number for a damaged file
        return error.errno not in LASTING_ERRNOS
    return process.memory_was_refused(error)


def _resume_hint(arguments: argparse.Namespace, *, can_repeat: bool = True) -> str:
    """Return how to resume the job that the command has left unfinished; "" if there is none, or no command can."""
    if arguments.command not in RUNS_JOBS:
        return ""
    with suppress(MemoryError):  # possibly the error that is being reported
        from ..durable.records.call_record import is_unfinished  # slow to import, as the commands are
        from ..durable.status import needs_its_call

        out = os.path.realpath(arguments.out)
        if not is_unfinished(out):
            return ""
        if not (_names_moved_inputs(arguments) or needs_its_call(out)):
            return f"; committed work is kept, so continue with: cqsa resume {one_line(host.quote(arguments.out))}"
        if can_repeat:
            return "; committed work is kept, so repeat this command to continue"
    return ""


def _names_moved_inputs(arguments: argparse.Namespace) -> bool:
    """Whether the command continues a job with new places of inputs, which the job does not record."""
    if arguments.command not in CONTINUES_JOBS:
        return False
    return any(getattr(arguments, name) for name in ("q", "k", "v", "bias", "mask", "inputs"))


class _OneLine(logging.Formatter):
    """Formats a record on one line, with control characters escaped."""

    def format(self, record: logging.LogRecord) -> str:
        return one_line(super().format(record))


def _log_to_stderr() -> None:
    logger = logging.getLogger("cqsa_arrays")
    if not logger.handlers:
        handler = logging.StreamHandler()
        handler.setFormatter(_OneLine("cqsa: %(message)s"))
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)
