"""An incomplete answer of Dask's scheduler leaves no worker idle."""

import threading
from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.slow
WORKERS = 3
BARRIER = threading.Barrier(WORKERS)


def meet_the_others():
    return BARRIER.wait(60)


@pytest.mark.parametrize("listed", [0, 1])
def test_all_workers_compute_after_an_answer_that_lacks_some(listed, monkeypatch):
    distributed = pytest.importorskip("distributed")
    from cqsa_arrays.distributed.dask import run_on_dask

    BARRIER.reset()
    supervisor = SimpleNamespace(retries=0, poll=lambda: None, new_history=lambda: SimpleNamespace(deaths=0))
    with distributed.Client(
        processes=False, n_workers=WORKERS, threads_per_worker=1, host="127.0.0.1", dashboard_address="127.0.0.1:0",
        scheduler_kwargs={"dashboard": False}, protocol="tcp", silence_logs=50, set_as_default=False,
    ) as client:  # fmt: skip
        usual = client.scheduler_info
        answers = [{"workers": dict(list(usual(n_workers=-1)["workers"].items())[:listed])}]
        monkeypatch.setattr(client, "scheduler_info", lambda **named: answers.pop() if answers else usual(**named))
        assert sorted(run_on_dask(client, {})(meet_the_others, (), WORKERS, supervisor)) == [0, 1, 2]
    assert answers == []
