"""Jobs of 0.4.0 without their findings, which today's search need not find again."""

import json
import os
from pathlib import Path

import h5py
import pytest
from store_cpu_modes import JOBS, run
from support.cases.skipping_cases import verdicts  # noqa: F401

import cqsa_arrays as cqsa
from cqsa_arrays.durable import JobFolder, require_job
from cqsa_arrays.durable.records import near_key_files
from cqsa_arrays.skipping.search import head_search
from cqsa_arrays.skipping.verdict import VERSION
from cqsa_arrays.verification.partial import verify_partial

pytestmark = pytest.mark.usefixtures("verdicts")


def lose_findings(*, with_commits):
    [path] = Path("out.h5.job").glob("*/findings")
    intact = path.read_bytes()
    path.unlink()
    if with_commits:
        for file in path.parent.glob("lane-*"):
            file.unlink()
    return path, intact


def stored_version():
    with h5py.File("out.h5") as file:
        return json.loads(file.attrs["plan"])["skipped"]["version"]


@pytest.mark.parametrize("repeats_call", [False, True])
def test_a_job_without_committed_work_searches_afresh(unpack, repeats_call):
    unpack("9495188-cpu-modes", "sorted")
    lose_findings(with_commits=True)
    if repeats_call:
        with pytest.raises(cqsa.ArgumentError, match=r"the unfinished job of .* has another one"):
            run(JOBS["sorted"]._replace(keywords={"score": cqsa.gaussian(0.005)}), "out.h5")
        run(JOBS["sorted"], "out.h5")
    else:
        cqsa.resume("out.h5")
    assert stored_version() == VERSION
    assert cqsa.verify("out.h5", rows=16).passed
    assert sorted(os.listdir()) == ["finished.h5", "out.h5", "x.h5"]


def test_a_job_with_committed_work_says_that_its_findings_are_lost(unpack, monkeypatch):
    unpack("9495188-cpu-modes", "sorted")
    monkeypatch.setattr(head_search.HeadSearch, "_is_dense", lambda _: True)  # a search that finds other keys
    path, intact = lose_findings(with_commits=False)
    for function in (cqsa.resume, verify_partial):
        with pytest.raises(cqsa.StorageError, match=r"findings: the job's list of near keys is missing.* 0\.4\.0"):
            function("out.h5")
    path.write_bytes(intact)
    cqsa.resume("out.h5", device="cpu")
    assert stored_version() == 2
    assert cqsa.verify("out.h5", rows=16).passed


def test_a_checkpoint_without_pairs_is_no_committed_work(unpack, monkeypatch):
    unpack("9495188-cpu-modes", "sorted")
    job = JOBS["sorted"]
    options = cqsa.Options(durable=True, threads=1, lanes=3, restart=True, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*job.arguments, **job.keywords, out="out.h5", options=options)
    path, _ = lose_findings(with_commits=False)
    monkeypatch.setattr(near_key_files, "VERSION", VERSION + 1)
    folder = JobFolder("out.h5")
    assert not near_key_files.begins_afresh(folder, require_job(folder))
    for file in path.parent.glob("lane-0.*"):  # only the first lane has computed before the stop
        file.unlink()
    assert list(path.parent.glob("lane-1.*.1"))
    assert near_key_files.begins_afresh(folder, require_job(folder))
