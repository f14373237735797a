"""Jobs of many short sequences, and over an open variable of netCDF4, continue within their budgets."""

import json

import h5py
import numpy as np
import pytest
from store_short_sequences import JOBS, attend, values_of
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

ARCHIVE = "ebf2623-short-sequences"
pytestmark = pytest.mark.parametrize("name", JOBS)


def assert_attention(result, name):
    x = values_of(name)
    assert_close(result, dense(x, x, x, np.tri(x.shape[2], dtype=bool)))


def test_resume_and_verify(unpack, name):
    unpack(ARCHIVE, name)
    assert 0 < cqsa.status("out.h5").share < 1
    inputs = dict.fromkeys("qkv", "x.h5:/x" if name.endswith("hdf5") else "x.nc:/x")
    cqsa.resume("out.h5", **inputs, device="cpu")
    assert_attention(cqsa.open("out.h5").out, name)
    assert_attention(cqsa.open("finished.h5").out, name)
    if name.startswith("long"):  # verify would take minutes, because it checks every sequence
        assert cqsa.verify("finished.h5", **inputs, rows=16).passed


def test_the_released_call_continues_its_job_with_the_released_plan(unpack, name):
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    unpack(ARCHIVE, name)
    assert_attention(attend(name, "out.h5"), name)
    with h5py.File("finished.h5") as released, h5py.File("out.h5") as continued:
        plan, released_plan = (json.loads(file.attrs["plan"]) for file in (continued, released))
    assert plan["identity"] == released_plan["identity"]
    assert plan["memory_bytes"] <= plan["budget"]["memory_bytes"]
