"""Entry point of the command: parse the arguments, run one subcommand, turn errors into messages and exit codes.

Exit codes: 0 success; 1 a comparison or verification failed; 2 an error; 3 a job reached its time limit, with its
progress committed; 4 a verification found no error, but the arithmetic does not determine some rows; 5 there is no
lane to take; 130 interrupted; 141 standard output was closed early; 143 terminated.
"""

from __future__ import annotations

import argparse
import io
import logging
import os
import sys
import time
from collections.abc import Sequence
from contextlib import redirect_stdout, suppress

from ..system.errors import OR_START_OVER, START_OVER, CqsaError, JobBusyError, JobStopped, StopReason, one_line
from ..system.gpu_scope import stay_on_next_gpu
from ..system.platforms import host
from . import process
from .options import OPERATIONS
from .parser import build_parser, check_input_is_read, check_not_empty, parsed
from .pipes import PipedOutput
from .spelling import message_for

RUNS_JOBS = ("attend", "resume", "lane", *OPERATIONS)

DONE = 0
ERROR = 2
UNFINISHED = 3
NO_LANE = 5
INTERRUPTED = 130
OUTPUT_CLOSED = 141
TERMINATED = 143
# The exit code for each outcome of a subcommand.
EXIT_CODES = {None: DONE, "passed": DONE, "failed": 1, "undetermined": 4, "no lane": NO_LANE}


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``cqsa`` with ``argv``, by default the arguments of the process, and return the exit code."""
    began = time.monotonic()
    process.replace_closed_streams()
    if argv is None:  # the process is the command, so no caller expects its current GPU back
        stay_on_next_gpu()
    try:
        return _main(argv, began)
    finally:
        process.flush_streams()


def _main(argv: Sequence[str] | None, began: float) -> int:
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
        from . import commands
        from .trial import try_inputs

        try_inputs(arguments)  # in child processes, because a damaged file can crash or hang its reader
        subcommand = commands.operation if arguments.command in OPERATIONS else getattr(commands, arguments.command)
        with redirect_stdout(PipedOutput(sys.stdout)):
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
        cannot_continue = error.phrase.contains(START_OVER) or error.phrase.contains(OR_START_OVER)
        hint = "" if cannot_continue else _resume_hint(arguments)
        _print_error(arguments, message.removesuffix(".") + hint if hint else message)
        return ERROR
    except KeyboardInterrupt:
        hint = _resume_hint(arguments) or "; no incomplete file is left behind"
        _print_error(arguments, f"interrupted{hint}")
        return INTERRUPTED
    except BrokenPipeError:
        return OUTPUT_CLOSED  # the reader has ended, as in `cqsa info x.h5 | head`
    except Exception as error:
        if process.memory_was_refused(error):
            message = process.refusal_message(error)
        elif isinstance(error, OSError):  # from a disk or directory, and not wrapped in a CqsaError
            where = "" if error.filename is None else f"{error.filename}: "
            message = f"{where}{error.strerror or error}"
        else:
            raise
        _print_error(arguments, f"{message}{_resume_hint(arguments)}")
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


def _resume_hint(arguments: argparse.Namespace) -> str:
    """Return how to resume the job that the command has left unfinished; "" if there is none."""
    if arguments.command in RUNS_JOBS:
        with suppress(MemoryError):  # possibly the error that is being reported
            from ..durable.records.call_record import is_unfinished  # slow to import, as the commands are

            if is_unfinished(os.path.realpath(arguments.out)):
                return f"; committed work is kept, so continue with: cqsa resume {one_line(host.quote(arguments.out))}"
    return ""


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
