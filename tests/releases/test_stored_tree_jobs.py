"""Jobs of ``top_k`` of 0.13.0 continue as they began: with their tree, or without the one that a new call would get."""

import os
from pathlib import Path

import numpy as np
import pytest
from store_tree_jobs import COUNT, JOBS, arrays
from support.cases.skipping_cases import spill

import cqsa_arrays as cqsa
from cqsa_arrays.durable import JobFolder, require_job
from cqsa_arrays.skipping import tree_pass


@pytest.mark.parametrize(
    ("name", "change"),
    [*((name, None) for name in JOBS), ("tree", "spills"), ("spilled tree", "spills"), ("tree", "loses its order")],
)
def test_resume_with_the_bits_of_all_pairs(unpack, monkeypatch, name, change):
    job = JOBS[name]
    unpack("6cca8afd-tree-jobs", name)
    assert require_job(JobFolder("out.h5")).problem.get("skipping", {}).get("method") == job.method
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    monkeypatch.setattr(tree_pass, "PLACE_PAIRS", 10**9)  # a new call of any size would search a tree
    if change == "spills":
        spill(monkeypatch, 16 << 10, 48)
    if change == "loses its order":
        [findings] = Path("out.h5.job").glob("*/findings")
        findings.unlink()
    found = cqsa.resume("out.h5", device="cpu")
    q, k = arrays()[job.queries], arrays()[job.keys]
    options = cqsa.Options(skip=False)
    expected = cqsa.top_k(q, k, COUNT, score=cqsa.laplacian(1), mask=job.mask, device="cpu", options=options)
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_array_equal(one[...], other)
    assert sorted(os.listdir()) == ["out.h5", "x.h5"]
