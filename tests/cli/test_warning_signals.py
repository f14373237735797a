"""The signals by which schedulers warn of a time limit."""

import signal

import numpy as np
import pytest
from support.command_line import restored_handlers, run_without_trial
from support.systems import require_posix

import cqsa_arrays as cqsa
from cqsa_arrays.cli import trial
from cqsa_arrays.cli.process import Termination
from cqsa_arrays.operations.attention.cpu import HostAttention
from cqsa_arrays.system.errors import StorageError

require_posix("SIGUSR1, SIGUSR2 and SIGXCPU")
WARNINGS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU)
ATTEND = "attend --q x.npy --k x.npy --v x.npy -o out.h5 --device cpu --threads 1 --chunks 7 --checkpoint 1h --quiet"


@pytest.fixture(autouse=True)
def _default_actions(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", np.random.default_rng(0).standard_normal((3000, 8), "float32"))
    with restored_handlers():
        for number in WARNINGS:
            signal.signal(number, signal.SIG_DFL)
        yield


def after_each_step(monkeypatch, action):
    accumulate = HostAttention.accumulate

    def accumulate_and_act(*arguments, **named):
        accumulate(*arguments, **named)
        action()

    monkeypatch.setattr(HostAttention, "accumulate", accumulate_and_act)


def send(number):
    assert signal.getsignal(number) is not signal.SIG_DFL, "it would kill the tests"
    signal.raise_signal(number)


@pytest.mark.parametrize("number", WARNINGS)
def test_a_command_commits_and_exits_with_143(number, monkeypatch, capsys):
    after_each_step(monkeypatch, lambda: send(number))
    assert run_without_trial(capsys, *ATTEND.split()).code == 143
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs


def test_outside_a_job_it_exits_at_once():
    Termination(143)
    with pytest.raises(SystemExit, match="143"):
        send(signal.SIGUSR2)


def test_signals_that_are_ignored_or_handled_stay_so(monkeypatch, capsys):
    received = []
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    signal.signal(signal.SIGUSR2, lambda number, _: received.append(number))
    after_each_step(monkeypatch, lambda: (send(signal.SIGUSR1), send(signal.SIGUSR2)))
    assert run_without_trial(capsys, *ATTEND.split()).code == 0
    assert set(received) == {signal.SIGUSR2}


def test_a_function_installs_no_handler(monkeypatch):
    handlers = set()
    after_each_step(monkeypatch, lambda: handlers.update(map(signal.getsignal, WARNINGS)))
    cqsa.attention("x.npy", "x.npy", "x.npy", out="out.h5", device="cpu", options=cqsa.Options(durable=True))
    assert handlers == {signal.SIG_DFL}


def test_sigxcpu_still_ends_the_trial_read_of_a_command():
    Termination(143)
    with pytest.raises(StorageError, match="HDF5 hangs"):
        trial.run_in_child("x.h5", lambda: signal.raise_signal(signal.SIGXCPU))
