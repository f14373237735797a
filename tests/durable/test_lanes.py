"""A plan gives the same bytes for any number of threads, processes and interruptions; lanes are part of the plan."""

from __future__ import annotations

import os
import signal
from dataclasses import replace

import h5py
import numpy as np
import pytest
from support.cases.durable_cases import (
    CASES,
    Case,
    KilledAtCommit,
    _spec,
    command,
    digest,
    log,
    make,
    run,
    start,
    unbroken,
    wait,
)
from support.cases.durable_steps import at_commit, held

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls.resumable.share import resumed
from cqsa_arrays.cover import CqsCover, RectangularCover
from cqsa_arrays.engine.pace import Parts
from cqsa_arrays.engine.schedule import BEGIN, Position, Schedule
from cqsa_arrays.planner.assignment import LaneTasks
from cqsa_arrays.planner.groups import Group, Groups
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Causal, Full
from cqsa_arrays.scoring.ranges import Cut, Range
from cqsa_arrays.scoring.scores.score import DotProduct

GROUPS = tuple(Group(Range(0, 1), Range(h, h + 1), Range(h, h + 1), h) for h in range(3))
COVERS = {
    "cqs": CqsCover(Cut(100, 7, 4), Cut(90, 7, 4), Causal()),
    "tiles": RectangularCover(Cut(100, 5, 4), Cut(90, 3, 4), Causal(-30)),
    "one": CqsCover(Cut(100, 1, 4), Cut(90, 1, 4), Full()),
}
ATTENTION = Attention(Causal(), DotProduct(1.0))
LANES = [CASES[4], CASES[5], Case("lanes of heads", _spec(700, 5, 8), ("--chunks", "1", "--lanes", "2"))]


@pytest.mark.parametrize("cover", COVERS.values(), ids=COVERS)
@pytest.mark.parametrize("lanes", [1, 2, 3, 8])
@pytest.mark.parametrize("part", [None, 1, 7, 16])
def test_lanes_share_the_work_and_any_place_of_it_is_a_beginning(cover, lanes, part) -> None:
    """Each piece of every step comes once, in the plan's order within a lane, from wherever a run begins."""
    found = []
    for lane in range(lanes):
        order = Schedule(GROUPS, cover, lanes, lane)

        def cut(start=BEGIN, order=order) -> list:
            whole = ((work, None) for work in order.works(start))
            return [work for work, _ in Parts(whole, lambda work: part or len(work.rows))]

        works = cut()
        assert [work.position for work in works] == sorted(work.position for work in works)
        assert all(work.position < order.end for work in works)
        for i in {0, len(works) // 3, len(works) - 1} if works else ():
            assert cut(works[i].position) == works[i:]
        assert cut(order.end) == []
        found += works
    whole = list(Schedule(GROUPS, cover).works())

    def pieces(works) -> list:
        rows = [(w.group.index, w.step, row) for w in works if w.step for row in range(w.rows.start, w.rows.stop)]
        return sorted(rows, key=str)

    assert pieces(found) == pieces(whole)
    assert sorted(w.ends_task for w in found if w.ends_task is not None) == sorted(
        w.ends_task for w in whole if w.ends_task is not None
    )


@pytest.mark.parametrize("lanes", [1, 2, 3, 8])
@pytest.mark.parametrize("cover", COVERS.values(), ids=COVERS)
def test_lanes_have_equal_numbers_of_tasks(cover, lanes) -> None:
    ends = [sum(w.ends_task is not None for w in Schedule(GROUPS, cover, lanes, i).works()) for i in range(lanes)]
    assert max(ends) - min(ends) <= 1


@pytest.mark.parametrize(("tiles", "lanes"), [(16, 8), (14, 7), (12, 3)])
def test_tiles_of_one_group_are_dealt_forth_and_back(tiles, lanes) -> None:
    cover = RectangularCover(Cut(16 * tiles, tiles, 16), Cut(16 * tiles, 1, 16), Causal())
    pairs = [sum(w.pairs(ATTENTION) for w in Schedule(GROUPS[:1], cover, lanes, i).works()) for i in range(lanes)]
    assert len(set(pairs)) == 1


@pytest.mark.parametrize("lanes", [1, 2, 3, 7, 40])
def test_dealt_numbers(lanes) -> None:
    whole = [LaneTasks(30, lanes, place) for place in range(lanes)]
    assert sorted(number for tasks in whole for number in tasks) == list(range(30))
    for tasks in whole:
        numbers = list(tasks)
        assert numbers == sorted(numbers)
        assert [number in tasks for number in range(31)] == [number in numbers for number in range(31)]
        for first in range(31):
            assert list(tasks.since(first)) == [number for number in numbers if number >= first]
            assert len(tasks.since(first)) == len(list(tasks.since(first)))


@pytest.mark.parametrize(("tiles", "lanes"), [(16, 16), (16, 8), (4, 16), (6, 9)])
def test_no_lane_gets_the_last_tile_of_every_group(tiles, lanes) -> None:
    """Under a causal mask it has the most work."""
    cover, groups = RectangularCover(Cut(16 * tiles, tiles, 16), Cut(16 * tiles, 1, 16), Causal()), Groups(1, 1, 144, 1)
    pairs = [sum(w.pairs(ATTENTION) for w in Schedule(groups, cover, lanes, i).works()) for i in range(lanes)]
    assert max(pairs) < 1.02 * min(pairs)


@pytest.mark.parametrize("lanes", [1, 3, 8, 64, 200])
@pytest.mark.parametrize("edges", [None, (COVERS["tiles"], COVERS["cqs"])], ids=["one cover", "edges of their own"])
def test_many_groups_are_shared_as_few_are(lanes, edges) -> None:
    groups = Groups(3, 1, 40, 1)
    whole = {(w.position, w.ends_task) for w in Schedule(groups, COVERS["one"], edges=edges).works()}
    found = [list(Schedule(groups, COVERS["one"], lanes, lane, edges).works()) for lane in range(lanes)]
    assert sorted((w.position, w.ends_task) for works in found for w in works) == sorted(whole)
    for works in found:
        assert [w.position for w in works] == sorted(w.position for w in works)
        ends = [w.group.index for w in works if w.ends_group]
        assert ends == sorted({w.group.index for w in works})


def test_schedule_of_a_lane_looks_only_at_its_own_groups(monkeypatch) -> None:
    """Else ten thousand lanes of as many groups would take hours."""
    looked, usual = [], Schedule.tasks
    monkeypatch.setattr(Schedule, "tasks", lambda order, group: looked.append(group) or usual(order, group))
    works = list(Schedule(Groups(1, 1, 10**9, 1), COVERS["one"], 10**8, 7).works())
    assert [work.group.index for work in works] == looked == [10**8 * i + (7 - i) % 10**8 for i in range(10)]


@pytest.mark.parametrize("sizes", [(1, 1, 1, 1), (3, 2, 5, 2), (4, 4, 7, 3), (2, 1, 6, 6)])
def test_groups_of_heads_cover_all_of_them_in_order(sizes) -> None:
    groups = Groups(*sizes)
    heads = [
        (b, h)
        for g in groups
        for b in range(g.batch.start, g.batch.stop)
        for h in range(g.key_heads.start, g.key_heads.stop)
    ]
    assert sorted(heads) == [(b, h) for b in range(sizes[0]) for h in range(sizes[2])]
    assert [group.index for group in groups] == list(range(len(groups)))
    assert groups[1:3] == tuple(groups)[1:3]
    with pytest.raises(IndexError):
        groups[len(groups)]


def test_a_run_may_begin_at_a_task_without_work() -> None:
    """Jobs were saved there before such tasks were left out."""
    order = Schedule(GROUPS, CqsCover(Cut(100, 13, 4), Cut(100, 13, 4), Causal(-90)))
    tasks = {work.position.task for work in order.works()}
    dead = next(task for task in range(13) if task not in tasks)
    assert order.may_begin(Position(1, dead))
    assert next(order.works(Position(1, dead))).position > Position(1, dead)
    assert all(order.may_begin(place) for place in (BEGIN, order.end, *(work.position for work in order.works())))
    wrong = [(1, 13), (1, dead, 1), (1, dead, 0, 1), (3, 1), (4,), (0, 12, 50)]
    assert not any(order.may_begin(Position(*place)) for place in wrong)


def test_a_run_begins_at_the_beginning() -> None:
    assert Position() == BEGIN
    assert Schedule(GROUPS, COVERS["cqs"]).end == Position(3)


@pytest.mark.parametrize("rows", [pytest.param(1, marks=pytest.mark.slow), 96, 500])
@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_parts_of_steps_change_no_bit(rows, cover, monkeypatch) -> None:
    rng = np.random.default_rng(0)
    q, k, v = rng.standard_normal((3, 2, 1500, 16)).astype("f4")
    call = {"causal": True, "device": "cpu", "options": Options(cover=cover, threads=2), "memory": "2MiB"}
    expected = cqsa.attention(q, k, v, **call)
    monkeypatch.setattr("cqsa_arrays.planner.plan.Plan.part_rows", rows)
    assert cqsa.attention(q, k, v, **call).tobytes() == expected.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize("case", [LANES[0], LANES[2], CASES[0], CASES[3]], ids=lambda case: case.name)
def test_any_number_of_threads(here, case) -> None:
    """The plan in the file says how many there were; data are the same."""
    make(case)
    found = set()
    for threads in ("1", "2", "5"):
        assert run(command(case, "--threads", threads)) == 0, log()
        with h5py.File("out.h5") as file:
            found.add((file["out"][...].tobytes(), file["lse"][...].tobytes()))
        os.remove("out.h5")
    assert len(found) == 1


@pytest.mark.slow
@pytest.mark.parametrize("case", LANES, ids=lambda case: case.name)
def test_two_processes_of_one_job(here, case) -> None:
    """Each takes lanes that are free; whoever completes the last one finishes the file."""
    make(case)
    expected = unbroken(case)
    for _ in range(3):
        codes = [wait(process) for process in [start(command(case)) for _ in range(2)]]
        # Done, or the other one computes what is left; or it was done before this one began.
        assert set(codes) <= {0, 2}, log()
        assert os.path.exists("out.h5") or run(command(case)) == 0, log()
        assert digest() == expected
        os.remove("out.h5")
        assert sorted(set(os.listdir()) - {"run.log"}) == ["qkv.h5"]


@pytest.mark.parametrize("case", LANES[:2], ids=lambda case: case.name)
def test_processes_that_are_killed_while_others_go_on(here, case) -> None:
    make(case)
    expected = unbroken(case)
    with held(command(case), at_commit(1)) as survivor:
        for commits in (0, 2):
            assert run(command(case), KilledAtCommit(commits)) == -signal.SIGKILL, log()
        assert survivor.release() == 0
    assert digest() == expected


@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
@pytest.mark.parametrize("lanes", [2, 3, pytest.param(50, marks=pytest.mark.slow)])
def test_lanes_without_a_job_have_the_bits_of_one(here, cover, lanes) -> None:
    """Some groups of heads, of which some lanes have no task."""
    q, k, v = np.random.default_rng(0).standard_normal((3, 3, 700, 8)).astype("f4")
    call = {"causal": True, "device": "cpu", "memory": 2 << 20}
    options = Options(cover=cover, threads=2, lanes=lanes, chunks=7 if cover == "cqs" else None)
    job = cqsa.attention(q, k, v, out="job.h5", **call, options=replace(options, durable=True))
    for out in ({}, {"out": np.empty_like(q)}, {"out": "out.h5"}):
        found = cqsa.attention(q, k, v, **out, **call, options=options)
        assert found[...].tobytes() == job[...].tobytes()
    found = cqsa.statistics(q, k, v, **call, options=options)
    assert np.abs(found.output() - job[...]).max() < 1e-6
    once = cqsa.attention(q, k, v, **call, options=replace(options, lanes=1))
    assert (once.tobytes() == job[...].tobytes()) == (cover == "rectangular")  # the same keys in another order


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"durable": True}, "durable: a durable job needs an output file"),
        ({"lanes": 0}, "lanes: found 0; expected a whole number, at least 1"),
        ({"checkpoint": -1.0}, "checkpoint: found -1.0"),
        ({"max_time": 3.0}, "max_time: only a durable job can use this option"),
    ],
)
def test_options_of_jobs_that_cannot_be(options, says) -> None:
    x = np.ones((1, 50, 8), "f4")
    with pytest.raises(cqsa.ArgumentError) as caught:
        cqsa.attention(x, x, x, options=Options(**options), device="cpu")
    assert says in str(caught.value)


def test_a_durable_call_on_arrays_in_memory(here) -> None:
    """Interrupted in Python, the same call goes on; other arrays are refused."""
    rng = np.random.default_rng(0)
    q, k, v = rng.standard_normal((3, 2, 1500, 16)).astype("f4")
    call = {"causal": True, "device": "cpu", "out": "out.h5"}
    expected = cqsa.attention(q, k, v, causal=True, device="cpu", options=Options(chunks=7))
    with pytest.raises(cqsa.JobStopped, match="time limit reached"):
        cqsa.attention(q, k, v, **call, options=Options(chunks=7, durable=True, max_time=0.0))
    assert os.path.isdir("out.h5.job")
    with pytest.raises(
        cqsa.StorageError, match=r"v: the array is not the input .*differences: sampled values.*Pass the original"
    ):
        cqsa.attention(q, k, v + 1, **call, options=Options(chunks=7, durable=True))
    with pytest.raises(
        cqsa.ArgumentError, match=r"the job of out\.h5 was begun with arrays in memory, so it cannot find its inputs"
    ):
        resumed("out.h5", device=None, memory=None, options=Options())
    found = cqsa.attention(q, k, v, **call, options=Options(chunks=7, durable=True))
    assert np.array_equal(found[...], expected)
    assert sorted(os.listdir()) == ["out.h5"]
