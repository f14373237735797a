"""Inputs with fill values that a release has accepted keep their values and their type."""

import os
import pickle
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from store_fill_values import JOBS, attend, out_name

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set


@pytest.mark.parametrize("repeats_the_call", [False, True])
@pytest.mark.parametrize("name", JOBS)
def test_jobs_resume_and_outputs_verify(unpack, name, repeats_the_call):
    if repeats_the_call and this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack("07f6aac-fill-values", name)
    out = out_name(name)
    assert 0 < cqsa.status(out).share < 1
    x = Path("name").read_text(encoding="utf-8")
    result = attend(x, out) if repeats_the_call else cqsa.resume(out, device="cpu")
    finished = cqsa.open("finished.h5").out
    np.testing.assert_allclose(result[...], finished[...], 1e-5, 1e-6, strict=True)
    assert cqsa.verify(out, rows=16).passed
    assert cqsa.verify("finished.h5", rows=16).passed


@pytest.mark.parametrize("name", ["default-fill", "zarr-floats", "zarr-integers"])
def test_a_pickled_array_keeps_its_fill_value(unpack, name):
    unpack("07f6aac-fill-values", name)
    stored = pickle.loads(Path("array.pickle").read_bytes()).stored
    now = cqsa.open(Path("name").read_text(encoding="utf-8")).stored
    moved = cqsa.DiskArray(replace(stored, path=now.path, file_mtime_ns=os.stat(now.path).st_mtime_ns, file_inode=0))
    values, dtype, _ = JOBS[name]
    np.testing.assert_array_equal(moved[...], values.astype(dtype), strict=True)
