"""Jobs and outputs of 0.10.9 list the numbers of tables. Later ones hold them as Base64, or in binary."""

import numpy as np
import pytest
from store_release import stopped_at
from store_tables import JOBS, QUERIES, RESIDUES, WIDTHS, attend, backward, mask, score
from support.cases.dense import assert_close

import cqsa_arrays as cqsa
from cqsa_arrays.durable.records.call_record import read_passes
from cqsa_arrays.durable.records.folder import JobFolder
from cqsa_arrays.durable.records.job_record import JobRecord, read_job_record
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.system import binary_tables

# Each archive with the limit for text under which it is read.
ARCHIVES = [
    ("07c8cddf-tables", binary_tables.MAX_TEXT_BYTES),
    ("07c8cddf-tables", 0),
    ("28958d4d-tables", binary_tables.MAX_TEXT_BYTES),
    ("28958d4d-binary-tables", 0),
    ("f8de3c24-tables", binary_tables.MAX_TEXT_BYTES),
    ("f8de3c24-binary-tables", 0),
    ("6cca8afd-tables", binary_tables.MAX_TEXT_BYTES),
    ("6cca8afd-binary-tables", 0),
]
OTHERS = {"score": {"score": score(WIDTHS[::-1])}, "mask": {"mask": mask(RESIDUES[::-1])}}
each_job = pytest.mark.parametrize("name", JOBS)


@pytest.fixture(autouse=True)
def _same_instruction_set():
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")


@pytest.fixture(params=ARCHIVES, ids=lambda case: f"{case[0]}-{case[1]}")
def archive(request, monkeypatch):
    name, max_text_bytes = request.param
    monkeypatch.setattr(binary_tables, "MAX_TEXT_BYTES", max_text_bytes)
    return name


def inputs():
    return np.load("q.npy").astype("float64"), np.load("k.npy").astype("float64")


def assert_attention(out, name):
    q, k = inputs()
    if name == "score":
        weights = np.exp(-((q[:, None] - k) ** 2).sum(-1) / WIDTHS)
    else:
        weights = np.exp(q @ k.T / np.sqrt(2)) * ((RESIDUES + np.arange(QUERIES)[:, None]) % 3 > 0)
    assert_close(np.asarray(out), weights @ k / weights.sum(1, keepdims=True))


def assert_gradients(gradients, name):
    q, k = inputs()
    for gradient, expected in zip(gradients, cqsa.attention_backward(q, k, k, q, **JOBS[name]), strict=True):
        assert_close(np.asarray(gradient), expected)


@each_job
def test_the_released_call_continues_its_job(unpack, archive, name):
    unpack(archive, name)
    assert 0 < cqsa.status("out.h5").share < 1
    assert_attention(attend(JOBS[name], "out.h5"), name)
    assert cqsa.verify("out.h5", rows=8).passed


@each_job
def test_a_released_job_resumes_from_its_folder(unpack, archive, name):
    unpack(archive, name)
    assert_attention(cqsa.resume("out.h5"), name)
    assert_gradients(cqsa.resume("passes.h5"), name)


@each_job
def test_the_released_call_continues_its_passes(unpack, archive, name):
    unpack(archive, name)
    assert_gradients(backward(JOBS[name], "passes.h5"), name)
    assert cqsa.verify("passes.h5", rows=4).passed


def test_a_released_job_gets_files_for_its_tables_when_it_moves(unpack, monkeypatch):
    unpack("07c8cddf-tables", "score")
    monkeypatch.setattr(binary_tables, "MAX_TEXT_BYTES", 0)
    monkeypatch.setattr(JobRecord, "uses_device_of", lambda job, plan: job.moves > 0)
    stopped_at(0, lambda: cqsa.resume("out.h5", device="cpu"))
    job = read_job_record(JobFolder("out.h5"))
    assert (job.moves, job.has_tables) == (1, True)
    read_passes("passes.h5").move(job.request)
    assert_attention(cqsa.resume("out.h5"), "score")
    *_, table = read_passes("passes.h5").request["formula"]["node"][-1]
    np.testing.assert_array_equal(table.read(), WIDTHS)


@each_job
def test_a_released_output_serves_as_the_forward_pass(unpack, archive, name):
    unpack(archive, name)
    gradients = cqsa.attention_backward("q.npy", "k.npy", "k.npy", "q.npy", **JOBS[name], forward="finished.h5")
    assert_gradients(gradients, name)


@each_job
def test_another_table_is_refused(unpack, archive, name):
    unpack(archive, name)
    for call, out in ((attend, "out.h5"), (backward, "passes.h5")):
        with pytest.raises(cqsa.ArgumentError, match=r"has another one \(a table has other numbers\)"):
            call(OTHERS[name], out)
