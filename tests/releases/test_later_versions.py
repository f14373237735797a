"""A job continues under other version numbers, which its output then names."""

import json
import signal
from itertools import count
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from store_release import INPUTS, attend
from support.cases.durable_cases import Fault, run

import cqsa_arrays as cqsa
from cqsa_arrays.storage import InputSpec, Layout, Output, describe, make_inputs
from cqsa_arrays.storage.writing.amend import attribute_patch
from cqsa_arrays.storage.writing.creation import create_contiguous

OPTIONS = {"cover": "rectangular", "lanes": 3}


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Make inputs in the working directory, and return a function that sets the version of the package."""
    monkeypatch.chdir(tmp_path)
    make_inputs("qkv.h5", InputSpec(tokens=500, heads=2, head_dim=4))

    def set_version(version):
        modules = "calls.outputs.origins", "durable.records.job_record", "durable.opening", "durable.records.versions"
        for module in modules:
            monkeypatch.setattr(f"cqsa_arrays.{module}.__version__", version)

    return set_version


@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.safetensors"])
def test_each_version_is_announced_and_recorded_once(install, caplog, out):
    attend("whole.h5", OPTIONS)
    for version in ("1.0", "1.1", "1.1", "2.0rc1"):
        install(version)
        attend(out, OPTIONS, 7)
    np.testing.assert_array_equal(cqsa.resume(out)[...], cqsa.open("whole.h5:/out")[...])
    assert caplog.text.count("the last bits may differ") == 2
    attributes = describe(out).attributes
    assert json.loads(attributes["versions"]) == ["1.0", "1.1", "2.0rc1"]
    assert attributes["creator"] == "cqsa_arrays 2.0rc1"
    assert cqsa.verify(out).passed


@pytest.mark.slow
@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.safetensors"])
def test_a_header_that_a_kill_left_half_written_is_repaired(install, out):
    def torn(write, descriptor, data, position):
        write(descriptor, bytes(len(data) // 2), position)
        signal.raise_signal(signal.SIGKILL)

    for step in count(1):
        install("1.0")
        attend(path := f"{step}{out}", OPTIONS, 7)
        install("1.1")
        code = run(["attend", "qkv.h5", "-o", path, "--device", "cpu", "--prepare"], Fault("pwrite", step, torn))
        cqsa.resume(path)
        assert json.loads(describe(path).attributes["versions"]) == ["1.0", "1.1"]
        assert cqsa.verify(path, rows=16).passed
        if code != -signal.SIGKILL:
            break
    assert (code, step > 1) == (0, True)


def test_a_safetensors_header_of_any_length_has_room(install):
    plan, array = cqsa.plan(*INPUTS).to_dict(), Output("out", (1, 1, 2, 2), np.dtype("f4"), Layout("nd"))
    for length in range(0, 4096, 32):  # the note is longer than this step
        path = f"{length}.safetensors"
        attributes = {"job": "a", "plan": plan, "inputs": "x" * length}
        create_contiguous(path, ".safetensors", [array], attributes, {}, sync=False)
        [(_, header)] = attribute_patch(path, {"versions": ["0.1.0", "0.2.0", "0.3.0"]})
        assert b"0.3.0" in header
        assert safetensors.numpy.load(header + Path(path).read_bytes()[len(header) :])["out"].shape == (2, 2)


def test_only_the_job_of_another_release_may_exceed_its_budget_and_only_a_little(install, caplog):
    attend("out.h5", OPTIONS, 7)
    needed = json.loads(describe("out.h5.part").attributes["plan"])["memory_bytes"]
    with pytest.raises(cqsa.BudgetError):
        cqsa.resume("out.h5", memory=needed - 1024)
    install("9.0")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cqsa_arrays.calls.plans.UPGRADE_BYTES_PER_THREAD", 1023)
        with pytest.raises(cqsa.BudgetError):
            cqsa.resume("out.h5", memory=needed - 1024)
    cqsa.resume("out.h5", memory=needed - 1024)
    assert "KiB more than its budget" in caplog.text
