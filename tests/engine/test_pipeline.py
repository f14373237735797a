"""A tile is computed while its neighbours are read and written."""

import os
import threading
import time
from contextlib import closing, suppress
from unittest.mock import Mock

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.engine import pace
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.operations.blocks import HostTasks
from cqsa_arrays.planner import choose, enumeration
from cqsa_arrays.system import workers

X = np.random.default_rng(0).standard_normal((2, 500, 6), "f4")


@pytest.fixture(autouse=True)
def input_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)


@pytest.fixture(params=["at once", "at the last moment"])
def parts_in_flight(request, monkeypatch):
    """Make the kernel as fast or as slow as it can be, for one head at a time. Lists its queue's lengths."""
    submit, queue, lengths = HostTasks.submit, [], []

    def submitted(self, part, state):
        def wait():
            queue.pop()
            if request.param != "at once":
                submit(self, part, state)()

        if request.param == "at once":
            submit(self, part, state)()
        queue.append(part)
        lengths.append(len(queue))
        return wait

    monkeypatch.setattr(HostTasks, "submit", submitted)
    monkeypatch.setattr(enumeration, "head_groups", lambda problem, gpu: [(1, 1)])
    choose.cache_clear()
    yield lengths
    choose.cache_clear()


@pytest.fixture
def short_parts(monkeypatch):
    monkeypatch.setattr(Pace, "queue_is_full", False)


def run(function, **options):
    return cqsa.map_rows(function, "x.npy", out="out.h5", block_rows=10, options=cqsa.Options(threads=2, **options))


@pytest.mark.parametrize("options", [{}, {"lanes": 3}, {"durable": True, "checkpoint": 1000}], ids=str)
def test_no_memory_is_reused_too_early(short_parts, parts_in_flight, options):
    assert np.array_equal(run(np.negative, **options)[...], -X)
    assert max(parts_in_flight) == 2


def test_a_commit_waits_for_the_queue(short_parts, parts_in_flight):
    for _ in range(3):
        with suppress(cqsa.JobStopped):
            run(np.negative, durable=True, max_time=1e-9)
    assert not os.path.exists("out.h5")
    assert np.array_equal(run(np.negative, durable=True)[...], -X)


@pytest.mark.parametrize("row", [200, 499])
def test_an_error_in_any_tile_leaves_no_file_and_no_thread(short_parts, row):
    def function(block):
        if X[1, row, 0] in block:
            raise ZeroDivisionError
        return block

    with pytest.raises(ZeroDivisionError):
        run(function)
    assert os.listdir() == ["x.npy"]
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("cqsa-blocks")]


@pytest.mark.parametrize("parts_in_flight", ["at the last moment"], indirect=True)
def test_long_parts_are_not_queued_so_that_a_job_stops_in_time(parts_in_flight, monkeypatch):
    monkeypatch.setattr(pace, "MAX_QUEUED_S", 0)
    assert np.array_equal(run(np.negative)[...], -X)
    assert set(parts_in_flight) == {1}


def test_more_threads_than_slots_as_when_the_interpreter_ends(monkeypatch):
    monkeypatch.setattr(workers.Pool, "_start", workers.Pool._start_at_exit)
    part, waits = Mock(), []

    def first_task(slot):
        waits.append(kernel.submit(part, lambda slot: None))
        time.sleep(0.02)  # lets the second thread ask for the slot

    with closing(HostTasks(lambda _, task: [task], [X])) as kernel:
        kernel.accumulate(part, first_task)
        waits[0]()
    assert part.report.call_count == 2
