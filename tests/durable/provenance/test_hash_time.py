"""The default hash respects the time limit, shows its progress, and is not repeated for each lane."""

import io
import os
import re
import signal
import sys
from functools import partial

import numpy as np
import pytest
from support.cases.edited_inputs import (
    attend,
    backward,
    in_chunks,
    in_memory,
    in_npy,
    in_parts,
    in_zarr,
    make_newer,
    options,
    stop_early,
    unsampled_token,
    values,
)
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.durable import InputWatch, stored_request
from cqsa_arrays.durable.provenance import hash_cost, inputs
from cqsa_arrays.engine import progress

pytestmark = pytest.mark.usefixtures("here")


def estimate(monkeypatch, hashing_s):
    """Give the hash this estimate, in a job that is long enough for it."""
    monkeypatch.setattr(hash_cost, "_hashing_s", lambda known: hashing_s)
    monkeypatch.setattr(hash_cost, "_computing_s", lambda plan: 1e9)


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize(("max_time", "is_hashed"), [(None, True), (2001, True), (2000, False)])
def test_a_long_hash_must_take_less_than_half_of_the_limit(call, max_time, is_hashed, monkeypatch, hashed):
    estimate(monkeypatch, 1000)
    call(in_npy(values((100, 4))).argument, options(max_time=max_time))
    assert bool(hashed) == is_hashed


@pytest.mark.parametrize(
    ("hashing_s", "words", "is_hashed"),
    [(1, [], True), (2, [], False), (2, ["--prepare"], True), (2, ["--check-inputs", "full"], True)],
)
def test_the_limit_spares_short_prepared_and_requested_hashes(hashing_s, words, is_hashed, monkeypatch, capsys):
    estimate(monkeypatch, hashing_s)
    np.save("x.npy", values())
    command = "attend --q x.npy --k x.npy --v x.npy -o out.h5 --device cpu --max-time 0"
    run_without_trial(capsys, *command.split(), *words)
    _, known, _ = stored_request("out.h5")
    assert (known["k"].full is not None) == is_hashed


@pytest.mark.parametrize("call", [attend, backward])
def test_ctrl_c_says_whether_the_job_has_begun(call, monkeypatch):
    x = in_npy(values())
    full_hash = inputs.full_hash

    def interrupted(*arguments):
        signal.raise_signal(signal.SIGINT)
        return full_hash(*arguments)

    def message():
        with monkeypatch.context() as patch:
            patch.setattr(inputs, "full_hash", interrupted)
            with pytest.raises(KeyboardInterrupt) as caught:
                call(x.argument, options())
        return str(caught.value)

    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert message().startswith("the job has not begun")
        stop_early(partial(call, x.argument))
        make_newer(x.file)
        assert message().startswith("progress is committed")
    finally:
        signal.signal(signal.SIGINT, handler)


@pytest.mark.parametrize("store", [in_npy, in_chunks, in_parts, in_memory])
def test_a_log_shows_the_progress_of_the_hash(store, monkeypatch, capsys):
    monkeypatch.setattr(progress, "LINE_S", 0.0)
    x = store(values((20_000, 64)))
    with pytest.raises(cqsa.JobStopped):
        attend(x.argument, options(max_time=0, progress=True))
    shares = [float(text) for text in re.findall(r"hash inputs: ([\d.]+)% done", capsys.readouterr().err)]
    assert 0 < shares[0] < 100
    assert shares == sorted(shares)
    assert shares[-1] == 100


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize(("asked", "delay_s", "is_shown"), [(None, 0, True), (None, 1e9, False), (False, 0, False)])
def test_a_terminal_shows_the_hash_when_it_would_show_the_job(call, asked, delay_s, is_shown, monkeypatch):
    monkeypatch.setattr(progress, "DELAY_S", delay_s)
    monkeypatch.setattr(sys, "stderr", Terminal())
    call(values((100, 4)), options(progress=asked))
    assert ("hash inputs" in sys.stderr.getvalue()) == is_shown


@pytest.mark.parametrize(("call", "store"), [(attend, in_npy), (attend, in_parts), (backward, in_zarr)])
def test_a_touched_input_is_compared_once_for_all_lanes_and_again_after_an_edit(call, store, hashed):
    x = store(values())
    stop_early(partial(call, x.argument), lanes=3)
    file_count = len(hashed)
    make_newer(x.file)
    for lane in range(2):
        cqsa.run_lane("out.h5", lane)
    assert len(hashed) == 2 * file_count
    x.edit(unsampled_token(), 1000)
    for _ in range(2):
        with pytest.raises(cqsa.StorageError, match="is not the input"):
            cqsa.run_lane("out.h5", 2)


def test_an_input_that_was_touched_during_a_lane_is_not_compared_again_for_the_next(monkeypatch, hashed):
    x = in_npy(values())
    stop_early(partial(attend, x.argument), lanes=3)
    check = InputWatch.check

    def touch_once_and_check(input_watch):
        monkeypatch.setattr(InputWatch, "check", check)
        os.chmod(x.file, 0o700)
        check(input_watch)

    monkeypatch.setattr(InputWatch, "check", touch_once_and_check)
    for lane in range(3):
        cqsa.run_lane("out.h5", lane)
    assert len(hashed) == 2
