"""Jobs with a bias, a flag or an id for each token continue within the budgets that they have recorded."""

import json
import logging
import os

import h5py
import pytest
from support.cases.dense import assert_close
from support.cases.token_vector_jobs import CPU_JOBS, call, exact_output, write_inputs

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

VERSIONS = {"90071422": "0.10.7", "30536861": "0.10.8"}
JOBS = [
    *(("90071422", name) for name in ("key-bias", "column", "segments")),
    *(("30536861", name) for name in CPU_JOBS),
]
# The column was in memory, so only its call can continue.
JOBS_OF_FILES = [(release, name) for release, name in JOBS if name != "column"]


@pytest.fixture(autouse=True)
def stopped_job(unpack, release, name):
    unpack(f"{release}-token-vectors", name)
    write_inputs(name)
    assert 0 < cqsa.status("out.h5").share < 1


def attribute_in(path, name):
    with h5py.File(path) as file:
        return json.loads(file.attrs[name])


def plan_in(path):
    return attribute_in(path, "plan")


def job_record():
    with open("out.h5.job/job", encoding="utf-8") as file:
        return json.loads(file.readline())


@pytest.mark.parametrize(("release", "name"), [("30536861", "key-bias")])
def test_the_stored_job_pages_its_bias():
    record = job_record()
    assert record["chosen"]["pages_key_vectors"]
    assert record["request"]["memory"] < os.path.getsize("bias.npy") / 2


@pytest.mark.parametrize(("release", "name"), [("30536861", "many-segments")])
def test_the_stored_job_and_output_have_packed_tables():
    assert isinstance(job_record()["problem"]["mask"]["table"], str)
    assert isinstance(attribute_in("finished.h5", "mask")["table"], str)


@pytest.mark.parametrize(("release", "name"), JOBS_OF_FILES)
def test_resume_and_verify(release, name, caplog):
    caplog.set_level(logging.WARNING)

    out = cqsa.resume("out.h5")

    assert f"begun with cqsa_arrays {VERSIONS[release]}" in caplog.text
    assert_close(out, exact_output(name))
    plan = plan_in("out.h5")
    assert plan["budget"]["memory_bytes"] == plan_in("finished.h5")["budget"]["memory_bytes"]
    if this_instruction_set() == "avx2":  # other processors have other tiles
        assert plan["memory_bytes"] <= plan["budget"]["memory_bytes"]
    assert cqsa.verify("out.h5", rows=4).passed
    assert cqsa.verify("finished.h5", rows=4).passed


@pytest.mark.parametrize(("release", "name"), JOBS)
def test_the_released_call_continues_its_job(release, name):
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    memory = plan_in("finished.h5")["budget"]["memory_bytes"]

    out = call(cqsa.attention, name, "cpu", memory)

    assert_close(out, exact_output(name))
    assert VERSIONS[release] in attribute_in("out.h5", "versions")  # it has not begun anew
    assert plan_in("out.h5")["memory_bytes"] <= memory
