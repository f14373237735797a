"""Fixtures of the tests of durability."""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path

import pytest
from support.cases.durable_cases import CASES, KilledAtCommit, command, folder, make, run, unbroken
from support.cases.engine_cases import open_files_below
from support.cases.fault_cases import CASE
from support.systems import IS_LINUX

from cqsa_arrays.cli import main, trial
from cqsa_arrays.cli.parser import build_parser
from cqsa_arrays.durable import running
from cqsa_arrays.durable.provenance import inputs
from cqsa_arrays.durable.workers import claims
from cqsa_arrays.engine import executor
from cqsa_arrays.storage.parts import files

_shared_parser = cache(build_parser)


@contextmanager
def _handlers_restored() -> Iterator[None]:
    """Remove the handlers that ``main`` installs in this process."""
    terminated, logger = signal.getsignal(signal.SIGTERM), logging.getLogger("cqsa_arrays")
    handlers, level = logger.handlers[:], logger.level
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, terminated)
        logger.handlers[:] = handlers
        logger.setLevel(level)


@pytest.fixture(scope="session", autouse=True)
def _compiled(tmp_path_factory: pytest.TempPathFactory, nothing_measured: None) -> None:
    """Load modules and kernels once: the processes of these tests are copies of this one."""
    _shared_parser()
    for case in CASES[:3]:  # one of each element type
        with _handlers_restored(), folder(tmp_path_factory.mktemp("warm")):
            make(case)
            assert main(command(case, "--checkpoint", "1h")) == 0


@pytest.fixture(autouse=True)
def _stopped_clocks() -> Iterator[None]:
    """Give a job the same parts and commits at any speed. Claims expire only after ``expire_claims``."""
    with _handlers_restored(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(executor, "Pace", partial(executor.Pace, clock=lambda: 0.0))
        patch.setattr(running, "Observer", partial(claims.Observer, clock=lambda: 0.0))
        patch.setattr(claims, "BEAT_S", 0.05)  # a worker waits for one beat of another before it leaves a lane to it
        yield


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty working directory, for runs without the steps that take most of a small job's time.

    No process can observe a sync of a local disk: test_power_loss.py records the calls. The trial read of the inputs
    forks three times, and has its own tests. The parser is built once.
    """
    monkeypatch.setattr(os, "fsync", os.fstat)  # still fails for a closed file
    monkeypatch.setattr(trial, "run_in_child", lambda place, read, cpu_seconds=None: None)
    monkeypatch.setattr(sys.modules[main.__module__], "build_parser", _shared_parser)
    monkeypatch.chdir(tmp_path)
    before = _open_outputs()  # of other tests
    yield tmp_path
    assert not _open_outputs() - before


@pytest.fixture
def begun(here: Path) -> str:
    """An unfinished job of ``CASE``, and the hash of what it should become."""
    make(CASE)
    expected = unbroken(CASE)
    assert run(command(CASE), KilledAtCommit(5)) == -signal.SIGKILL
    return expected


@pytest.fixture
def hashed(monkeypatch):
    """The sources that have been hashed in full."""
    sources = []
    full_hash = inputs.full_hash

    def counted(source, *arguments):
        sources.append(source)
        return full_hash(source, *arguments)

    for module in (inputs, files):
        monkeypatch.setattr(module, "full_hash", counted)
    return sources


def _open_outputs() -> set[str]:
    """The paths of the outputs and of the files of their jobs that this process has open, also deleted ones."""
    return {path for path in open_files_below("") if "out.h5" in path} if IS_LINUX else set()
