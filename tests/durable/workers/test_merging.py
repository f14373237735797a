"""Rows that several lanes have computed are merged by any number of workers, a range of rows each."""

from __future__ import annotations

import os
import signal
from importlib import import_module
from pathlib import Path

import pytest
from support.cases.durable_cases import CASES, command, digest, log, make, run, unbroken
from support.cases.durable_steps import held

CASE, PARTS = CASES[4], 3


@pytest.fixture
def lanes_done(here) -> str:
    """A job of which only the merge is left; the hash of what it should become."""
    make(CASE)
    expected = unbroken(CASE)

    def killed_before_merging() -> None:
        merge = import_module("cqsa_arrays.durable.workers.merge")
        merge._merge_part = lambda *_: os.kill(os.getpid(), signal.SIGKILL)

    assert run(command(CASE), killed_before_merging) == -signal.SIGKILL
    return expected


def noted(hold=lambda: None, killed: bool = False):
    """Return what makes a worker note each part that it merges, and call ``hold``. ``killed``: it dies with it."""

    def patch() -> None:
        merge = import_module("cqsa_arrays.durable.workers.merge")
        usual = merge._merge_part

        def merge_part(opened, part, *rest) -> None:
            with open("parts", "a") as file:
                file.write(f"{os.getpid()} {part}\n")
            hold()
            usual(opened, part, *rest)
            if killed:
                os.kill(os.getpid(), signal.SIGKILL)

        merge._merge_part = merge_part

    return patch


def merged() -> list[tuple[int, int]]:
    """The worker and the number of each part, in the order in which they began."""
    return [tuple(map(int, line.split())) for line in Path("parts").read_text().splitlines()]


def test_each_worker_merges_other_rows(lanes_done) -> None:
    def in_a_part(hold) -> None:
        noted(hold)()

    with held(command(CASE), in_a_part) as first, held(command(CASE), in_a_part) as second:
        assert run(command(CASE), noted()) == 0, log()
        assert (second.release(), first.release()) == (0, 0)
    assert sorted(part for _, part in merged()) == list(range(PARTS))
    assert len({worker for worker, _ in merged()}) == PARTS
    assert digest() == lanes_done


def test_merged_rows_are_not_merged_again(lanes_done) -> None:
    assert run(command(CASE), noted(killed=True)) == -signal.SIGKILL
    assert run(command(CASE), noted()) == 0, log()
    assert [part for _, part in merged()] == list(range(PARTS))
    assert digest() == lanes_done
    assert sorted(os.listdir()) == ["out.h5", "parts", "qkv.h5"]


def test_a_damaged_state_is_noticed(lanes_done) -> None:
    (states, *_) = sorted(Path("out.h5.job").glob("*/*.states"))
    data = bytearray(states.read_bytes())
    data[: len(data)] = bytes(len(data))
    states.write_bytes(data)
    assert run(command(CASE)) == 2
    assert "differs from what was committed" in log()
    assert not os.path.exists("out.h5")
