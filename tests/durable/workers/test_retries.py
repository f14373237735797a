"""A step that fails in the same way every time ends in an error, not in an endless loop."""

import errno
import os
from functools import partial
from itertools import count

import numpy as np
import pytest
from support.requests import attention_request

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import cluster
from cqsa_arrays.durable import ending, opening, status
from cqsa_arrays.durable.records import folder, versions
from cqsa_arrays.durable.workers import retries, waiting
from cqsa_arrays.system.platforms import host

X = np.ones((64, 8), "float32")
attend = partial(cqsa.attention, X, X, X, out="out.h5", options=cqsa.Options(durable=True))


@pytest.fixture(autouse=True)
def local_disk_without_pauses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(retries, "is_local", lambda path: True)
    monkeypatch.setattr(waiting.Wait, "sleep", lambda wait: None)


def always(outcome):
    """Return a function that raises or returns ``outcome``, and fails the test if it is called without end."""
    calls = count()

    def function(*arguments, **keywords):
        assert next(calls) < 1000, "this is retried for ever"
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    return function


def begin(call=attend):
    with pytest.raises(cqsa.JobStopped):
        call(options=cqsa.Options(durable=True, max_time=0))


def test_a_job_whose_files_vanish_is_not_begun_for_ever(monkeypatch):
    monkeypatch.setattr(opening, "_create_job_directory", always(False))
    with pytest.raises(cqsa.StorageError, match="begun 10 times"):
        attend()
    assert os.listdir() == []


def test_an_ended_job_that_cannot_be_removed(monkeypatch):
    begin()
    paths = opening.require_job(folder.JobFolder("out.h5")).paths(folder.JobFolder("out.h5"))
    os.rename(paths.output, paths.dropped)
    monkeypatch.setattr(ending, "remove_job", always(None))
    with pytest.raises(cqsa.StorageError, match="after 100 attempts"):
        attend()


@pytest.mark.parametrize("is_begun", [False, True])
def test_a_claim_that_exists_but_is_never_listed(is_begun, monkeypatch):
    if is_begun:
        begin()
    monkeypatch.setattr(host, "link", always(FileExistsError(errno.EEXIST, "File exists")))
    with pytest.raises(cqsa.StorageError, match=r"claim-\d: the file cannot be created"):
        attend()


def test_a_version_that_is_never_recorded(monkeypatch):
    begin()
    monkeypatch.setattr(versions, "__version__", "99.0")
    monkeypatch.setattr(versions, "write_record_once", always(False))
    with pytest.raises(cqsa.StorageError, match="this version cannot be recorded"):
        attend()


def test_a_status_that_is_never_settled(monkeypatch):
    begin()
    monkeypatch.setitem(status.__globals__, "_job_status", always(None))
    with pytest.raises(cqsa.StorageError, match="keeps beginning and ending"):
        cqsa.status("out.h5")


def test_a_shared_disk_gets_the_time_of_its_caches(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(retries, "is_local", lambda path: False)
    clock = type("Clock", (), {"monotonic": lambda: now[0], "sleep": lambda seconds: None})
    monkeypatch.setattr(retries, "time", clock)
    attempts = retries.Retries("folder", "it fails")
    for _ in range(500):
        attempts.count()
    now[0] = retries.NAME_CACHE_S + 1
    with pytest.raises(cqsa.StorageError, match="folder: it fails"):
        attempts.count()


@pytest.mark.parametrize("call", [(os, "write"), (host, "write_at")], ids=["write", "write_at"])
def test_a_disk_that_accepts_no_byte(call, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(*call, always(0))
        with pytest.raises(cqsa.StorageError, match="No space"):
            attend(out="out.npy")


def test_a_cluster_whose_tasks_do_nothing(monkeypatch):
    np.save("x.npy", X)
    monkeypatch.setattr(cluster, "_take_lane", always(None))
    request = attention_request(q="x.npy", k="x.npy", v="x.npy", out="out.h5", options=cqsa.Options(durable=True))
    with pytest.raises(cqsa.StorageError, match="20 rounds of tasks"):
        cluster.attend_on(lambda task, arguments, *_: [task(*arguments)], request, cluster.Copies(None), retries=0)
