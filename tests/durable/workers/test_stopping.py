"""When a job stops that was asked to, or whose time is over: soon, with everything committed, wherever it is."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest
from support.cases.durable_cases import CASES, KilledAtCommit, command, digest, log, make, run, unbroken, wait
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.durable import Stop, stopped_by
from cqsa_arrays.durable.workers import checkpoint
from cqsa_arrays.durable.workers import stop as stopping
from cqsa_arrays.engine import OutputResults
from cqsa_arrays.engine.host import HostResident
from cqsa_arrays.operations.attention.cpu import HostAttention
from cqsa_arrays.storage import RawFile
from cqsa_arrays.system.platforms import host

CASE = CASES[0]


class Clock:
    """``time`` of a module, simulated: it goes on where ``now`` is changed."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    perf_counter = monotonic

    def time(self) -> float:
        return self.now


def test_time_counts_from_the_beginning_of_the_call(monkeypatch) -> None:
    clock = Clock()
    monkeypatch.setattr(stopping, "time", clock)
    stop = Stop(10.0, began=clock.now - 4)
    stop.worked = True
    assert stop.reason_within(5.9) is None
    assert stop.reason_within(6.0) == "time limit reached"
    clock.now += 6
    assert stop.reason_within(0.0) == "time limit reached"


def test_a_run_computes_something_in_any_time_but_none(monkeypatch) -> None:
    monkeypatch.setattr(stopping, "time", Clock())
    late, none = Stop(1.0, began=0.0), Stop(0.0)
    assert late.reason_within(0.0) is None
    late.worked = True
    assert late.reason_within(0.0) == none.reason_within(0.0) == "time limit reached"
    late = Stop(1.0, began=0.0)
    late.ask("terminated")
    assert late.reason_within(0.0) == "terminated"
    with pytest.raises(cqsa.JobStopped, match="terminated"):
        late.check()
    none.check()  # time is no reason not to finish


@pytest.mark.parametrize(("limit_s", "parts"), [(0.5, 1), (5.5, 3), (8.0, 6), (3.5, 1)])
def test_parts_and_the_commit_are_within_the_time(here, monkeypatch, limit_s, parts) -> None:
    """Parts take a second each by the clock, a commit a second and a half: it stops so that its end is in time."""
    clock = Clock()
    for module in (stopping, checkpoint):
        monkeypatch.setattr(module, "time", clock)
    usual, committed, computed = HostAttention.accumulate, checkpoint.LaneCheckpoint._commit, []

    def accumulate(*arguments, **named) -> None:
        usual(*arguments, **named)
        clock.now += 1.0
        computed.append(clock.now)

    def commit(*arguments) -> None:
        clock.now += 1.5
        committed(*arguments)

    monkeypatch.setattr(HostAttention, "accumulate", accumulate)
    monkeypatch.setattr(checkpoint.LaneCheckpoint, "_commit", commit)
    monkeypatch.setattr(checkpoint, "Rates", lambda: SimpleNamespace(saved_bytes=700 * 10 * 4 / 1.5))
    q = np.ones((1, 700, 8), "float32")
    call = {"out": "out.h5", "device": "cpu"}
    monkeypatch.setattr("cqsa_arrays.calls.prepare.time", clock)
    options = Options(chunks=7, durable=True, checkpoint=100.0, max_time=limit_s)
    with pytest.raises(cqsa.JobStopped, match="time limit reached"):
        cqsa.attention(q, q, q, **call, options=options)
    assert len(computed) == parts
    assert clock.now <= 1000 + max(limit_s, 2.5)
    assert cqsa.status("out.h5").done_pairs > 0


def test_a_limit_that_is_too_short_is_no_job_without_an_end(here) -> None:
    q = np.random.default_rng(0).standard_normal((1, 500, 8)).astype("float32")
    expected = cqsa.attention(q, q, q, device="cpu", options=Options(chunks=3))
    options, found, runs = Options(chunks=3, durable=True, max_time=1e-6), None, 0
    while found is None and runs < 100:
        runs += 1
        try:
            found = cqsa.attention(q, q, q, out="out.h5", device="cpu", options=options)
        except cqsa.JobStopped:
            continue
    assert runs > 3
    assert found[...].tobytes() == expected.tobytes()


def test_asked_while_finished_rows_are_checked(here) -> None:
    """A job of many finished rows reads them all before it goes on."""
    case = CASES[2]
    make(case)
    expected = unbroken(case)
    assert run(command(case), KilledAtCommit(8)) == -signal.SIGKILL
    stop, looked = Stop(), []
    usual = RawFile.checksum

    def checksum(self, *arguments, **named):
        looked.append(arguments)
        stop.ask("terminated")
        return usual(self, *arguments, **named)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(RawFile, "checksum", checksum)
        patched.setattr("cqsa_arrays.calls.resumable.share.Stop", lambda *_: stop)
        with pytest.raises(cqsa.JobStopped, match="terminated"):
            cqsa.resume("out.h5")
    assert len(looked) == 1
    cqsa.resume("out.h5")
    assert digest() == expected


def test_asked_while_lanes_are_merged(here) -> None:
    case = CASES[4]
    make(case)
    expected = unbroken(case)
    stop, taken = Stop(), []
    take = OutputResults.take

    def asked(self, *arguments, **named):
        taken.append(arguments)
        stop.ask("terminated")
        return take(self, *arguments, **named)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(OutputResults, "take", asked)
        patched.setattr("cqsa_arrays.cli.commands.Stop", lambda *_: stop)
        with pytest.raises(cqsa.JobStopped, match="terminated"):
            _attend(case)
    assert len(taken) == 1
    assert run(command(case)) == 0, log()
    assert digest() == expected


def _attend(case) -> None:
    """``cqsa attend`` of a case without the command's own handling of errors."""
    from cqsa_arrays.cli import commands
    from cqsa_arrays.cli.parser import build_parser

    arguments = build_parser().parse_args(command(case))
    arguments.began, arguments.termination = time.monotonic(), SimpleNamespace(reason=None)
    commands.attend(arguments)


def interrupted_in_python() -> int:
    """A durable call in Python, in a process of its own, that Ctrl-C stops; 0 if it ends as it should."""
    process = os.fork()
    if process:
        return wait(process)
    code = 1
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        q = np.ones((1, 40_000, 16), "float32")
        _interrupt_when_computing()
        try:
            options = Options(durable=True, threads=1, checkpoint="1h")
            cqsa.attention(q, q, q, out="out.h5", device="cpu", options=options)
        except KeyboardInterrupt as error:
            restored = signal.getsignal(signal.SIGINT) is signal.default_int_handler
            code = 0 if restored and str(error).endswith("to continue, repeat the call") else 2
    finally:
        os._exit(code)


def _interrupt_when_computing() -> None:
    """Ctrl-C, once there is something to commit."""
    usual = HostAttention.accumulate

    def accumulate(*arguments, **named) -> None:
        usual(*arguments, **named)
        signal.raise_signal(signal.SIGINT)

    HostAttention.accumulate = accumulate


@needs_posix("fork")
def test_ctrl_c_in_python_commits_what_is_done(here) -> None:
    assert interrupted_in_python() == 0
    found = cqsa.status("out.h5")
    assert found.state == "stopped"
    assert 0 < found.done_pairs < found.pairs


def test_a_signal_that_a_library_has_swallowed_is_heard_before_the_job_begins(here) -> None:
    make(CASE)

    def swallowing() -> None:
        """While the inputs are looked at SIGTERM comes, in code that lets no exception out."""
        from cqsa_arrays.cli import trial

        def look(_arguments) -> None:
            with contextlib.suppress(SystemExit):
                signal.raise_signal(signal.SIGTERM)

        trial.try_inputs = look

    assert run(command(CASE), swallowing) == 143
    assert "cqsa attend: terminated" in log()
    assert sorted(os.listdir()) == ["qkv.h5", "run.log"]


def test_ctrl_c_is_left_to_those_who_handle_it(here) -> None:
    """A handler of the caller's own, and threads, which have no signals."""
    q, calls, before = np.ones((1, 300, 8), "float32"), [], signal.getsignal(signal.SIGINT)

    def own(number, frame) -> None:
        calls.append(number)

    usual = HostAttention.accumulate

    def accumulate(*arguments, **named) -> None:
        usual(*arguments, **named)
        signal.raise_signal(signal.SIGINT)

    signal.signal(signal.SIGINT, own)
    try:
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(HostAttention, "accumulate", accumulate)
            cqsa.attention(q, q, q, out="out.h5", device="cpu", options=Options(durable=True))
        assert calls
    finally:
        signal.signal(signal.SIGINT, before)
    options, done = Options(durable=True, overwrite=True), []
    thread = threading.Thread(
        target=lambda: done.append(cqsa.attention(q, q, q, out="out.h5", device="cpu", options=options))
    )
    thread.start()
    thread.join()
    assert len(done) == 1


@pytest.mark.parametrize("first", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("second", [signal.SIGINT, signal.SIGTERM])
def test_only_ctrl_c_as_a_second_signal_does_what_it_did_before(first, second) -> None:
    reasons = {signal.SIGINT: "interrupted", signal.SIGTERM: "terminated"}
    stop = Stop()
    calls = []
    before = {number: signal.signal(number, lambda number, _: calls.append(number)) for number in reasons}
    try:
        with stopped_by(reasons, stop):
            signal.raise_signal(first)
            assert not calls
            signal.raise_signal(second)
            assert calls == ([signal.SIGINT] if second == signal.SIGINT else [])
        assert stop.reason_within(0.0) == reasons[first]
        signal.raise_signal(signal.SIGTERM)
        assert calls[-1] == signal.SIGTERM
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@pytest.mark.parametrize("number", host.ENDING_SIGNALS)
def test_repeated_signals_cut_neither_the_last_commit_nor_its_message_short(here, number) -> None:
    make(CASE)

    def signal_before(owner, name: str, is_due=lambda *_: True) -> None:
        usual = getattr(owner, name)

        def signalled(*arguments):
            if is_due(*arguments):
                signal.raise_signal(number)
                signal.raise_signal(number)
            return usual(*arguments)

        setattr(owner, name, signalled)

    def signalling() -> None:
        signal.signal(number, signal.SIG_DFL)  # the tests may run under nohup
        signal_before(checkpoint.LaneCheckpoint, "done", lambda _, work: work.step is not None)
        signal_before(sys.modules["cqsa_arrays.cli.main"], "_print_error")

    assert run([*command(CASE), "--checkpoint", "1h"], signalling) == 143
    assert "terminated; committed work is kept" in log()
    found = cqsa.status("out.h5")
    assert 0 < found.done_pairs < found.pairs


@pytest.mark.parametrize(("interval", "is_lengthened"), [(2.0, False), (None, True)], ids=["given", "default"])
def test_slow_saves_lengthen_only_the_default_interval(here, monkeypatch, interval, is_lengthened) -> None:
    """Parts and saves take a second each by the clock, so an interval of 2 s gives a commit every 3 s."""
    clock = Clock()
    monkeypatch.setattr(checkpoint, "time", clock)
    usual_done = checkpoint.LaneCheckpoint.done
    usual_save = checkpoint.LaneCheckpoint._save
    usual_save_states = HostResident.save
    saves = []

    def done(self, work) -> None:
        usual_done(self, work)
        clock.now += 1.0

    def save_states(self) -> None:
        usual_save_states(self)
        clock.now += 1.0

    def save(self, *arguments) -> None:
        usual_save(self, *arguments)
        self._wait()  # a pending commit would delay the next one
        saves.append(clock.now)

    monkeypatch.setattr(checkpoint.LaneCheckpoint, "done", done)
    monkeypatch.setattr(checkpoint.LaneCheckpoint, "_save", save)
    monkeypatch.setattr(HostResident, "save", save_states)
    q = np.ones((1, 700, 8), "float32")
    cqsa.attention(q, q, q, out="out.h5", device="cpu", options=Options(chunks=7, durable=True, checkpoint=interval))
    assert (np.diff(saves).max() > 3) == is_lengthened
