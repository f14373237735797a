"""Jobs with a bias, a flag or an id for each token continue within the budgets that they have recorded."""

import json
import logging

import h5py
import pytest
from support.cases.dense import assert_close
from support.cases.token_vector_jobs import CPU_JOBS, call, exact_output, write_inputs

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set


@pytest.fixture(autouse=True)
def stopped_job(unpack, name):
    unpack("90071422-token-vectors", name)
    write_inputs(name)
    assert 0 < cqsa.status("out.h5").share < 1


def plan_in(path):
    with h5py.File(path) as file:
        return json.loads(file.attrs["plan"])


@pytest.mark.parametrize("name", ["key-bias", "segments"])  # the column was in memory, so only its call can continue
def test_resume_and_verify(name, caplog):
    caplog.set_level(logging.WARNING)

    out = cqsa.resume("out.h5")

    assert "begun with cqsa_arrays 0.10.7" in caplog.text
    assert_close(out, exact_output(name))
    plan = plan_in("out.h5")
    assert plan["budget"]["memory_bytes"] == plan_in("finished.h5")["budget"]["memory_bytes"]
    if this_instruction_set() == "avx2":  # other processors have other tiles
        assert plan["memory_bytes"] <= plan["budget"]["memory_bytes"]
    assert cqsa.verify("out.h5", rows=4).passed
    assert cqsa.verify("finished.h5", rows=4).passed


@pytest.mark.parametrize("name", CPU_JOBS)
def test_the_released_call_continues_its_job(name):
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    memory = plan_in("finished.h5")["budget"]["memory_bytes"]

    out = call(cqsa.attention, name, "cpu", memory)

    assert_close(out, exact_output(name))
    with h5py.File("out.h5") as file:
        assert "0.10.7" in file.attrs["versions"]  # it has not begun anew
    assert plan_in("out.h5")["memory_bytes"] <= memory
