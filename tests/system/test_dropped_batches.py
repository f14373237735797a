"""The threads of a dropped batch stop within their items, and its work never passes for complete."""

import threading
import time
from contextlib import closing

import pytest

from cqsa_arrays.system.workers import BatchDropped, Workers, raise_if_dropped

LONG_S = 30  # only ever waited for by a test that fails


class LongItem:
    """Work that goes on until its batch is dropped."""

    def __init__(self) -> None:
        self.has_begun = threading.Event()
        self.has_finished = False

    def __call__(self, _item: object) -> None:
        self.has_begun.set()
        deadline = time.monotonic() + LONG_S
        while time.monotonic() < deadline:
            raise_if_dropped()
            time.sleep(0.001)
        self.has_finished = True


def test_a_dropped_batch_stops_within_its_item_and_is_not_complete() -> None:
    item = LongItem()
    completions = []
    with closing(Workers(1, "dropped")) as workers:
        batch = workers.start([0], item, then=lambda: completions.append("dropped"))
        assert item.has_begun.wait(LONG_S)
        batch.drop()
        with pytest.raises(BatchDropped):
            batch.wait()
        workers.start([0], lambda _: raise_if_dropped(), then=lambda: completions.append("next")).wait()
    assert not item.has_finished
    assert completions == ["next"]


def test_a_batch_stops_those_that_its_items_have_started() -> None:
    item = LongItem()
    went_on = []
    with closing(Workers(1, "inner")) as inner, closing(Workers(1, "outer")) as outer:
        batch = outer.start([0], lambda _: went_on.append(inner.run([0], item)))
        assert item.has_begun.wait(LONG_S)
        batch.drop()
    assert not item.has_finished
    assert went_on == []


def test_a_batch_stops_the_one_behind_which_it_waits() -> None:
    item = LongItem()
    with closing(Workers(1, "queued")) as workers:
        workers.start([0], item)
        later = workers.start([0], abs)
        assert item.has_begun.wait(LONG_S)
        later.drop()
    assert not item.has_finished


def test_a_stopped_item_does_not_hide_the_error_of_another() -> None:
    item = LongItem()
    is_failing = threading.Event()

    def work(number: int) -> None:
        if number == 0:
            item(number)
        assert item.has_begun.wait(LONG_S)
        is_failing.set()
        raise ValueError("damaged")

    with closing(Workers(2, "error")) as workers:
        batch = workers.start([0, 1], work)
        assert is_failing.wait(LONG_S)
        batch.drop()
        with pytest.raises(ValueError, match="damaged"):
            batch.wait()
