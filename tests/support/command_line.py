"""Runs ``cqsa``: inside the test's process, which is a second faster, or as another."""

from __future__ import annotations

import logging
import os
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import pytest

import cqsa_arrays
from cqsa_arrays.cli import main
from cqsa_arrays.system.platforms import host


def environment(**changes: str) -> dict[str, str]:
    """For processes in other directories: they find ``support`` and this very package, installed or not."""
    folders = (str(Path(file).parents[1]) for file in (cqsa_arrays.__file__, __file__))
    return {**os.environ, "PYTHONPATH": os.pathsep.join(folders), **changes}


@dataclass(frozen=True, slots=True)
class Outcome:
    code: int
    out: str
    err: str


def without_compiler_notices(err: str) -> str:
    """Remove the lines that only the first user of a kernel gets, which may be any test."""
    return re.sub(r"(?m)^cqsa: compiling .*\n", "", err)


@contextmanager
def restored_handlers() -> Iterator[None]:
    """Let the command set up signals and logging as in a new process, and undo that afterwards."""
    signals = {number: signal.getsignal(number) for number in (*host.ENDING_SIGNALS, *host.WARNING_SIGNALS)}
    logger = logging.getLogger("cqsa_arrays")
    handlers, level = logger.handlers[:], logger.level
    logger.handlers.clear()
    try:
        yield
    finally:
        for number, handler in signals.items():
            signal.signal(number, handler)
        logger.handlers[:] = handlers
        logger.setLevel(level)


def run_command(capsys: pytest.CaptureFixture[str], *argv: object) -> Outcome:
    """Return the exit code and what was printed, without the compiler's notices."""
    capsys.readouterr()
    try:
        with restored_handlers():
            code = main([str(one) for one in argv])
    except SystemExit as left:  # argparse
        code = left.code
    out, err = capsys.readouterr()
    return Outcome(code, out, without_compiler_notices(err))


def run_without_trial(capsys: pytest.CaptureFixture[str], *argv: object) -> Outcome:
    """Like ``run_command``, for undamaged files: skips the trial reads, whose forks take most of the time."""
    with mock.patch("cqsa_arrays.cli.trial.run_in_child"):
        return run_command(capsys, *argv)
