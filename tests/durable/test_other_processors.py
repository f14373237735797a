"""A job on a processor with other instructions: refused, or gone on with by the same consent as on another device."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from functools import partial

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.kernels.cpu.code import host_tile
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.storage import InputSpec, make_inputs
from cqsa_arrays.system import llvm_target

OPTIONS = Options(chunks=3, durable=True, max_time=1e-6)


@pytest.mark.slow
def test_the_instruction_set_is_known_without_numba() -> None:
    assert this_instruction_set() == host_tile("float32").name
    text = """
import json, sys
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
found = this_instruction_set()
assert not {"numba", "llvmlite"} & set(sys.modules)
from cqsa_arrays.kernels.cpu.code import host_tile
print(json.dumps([found, host_tile("float32").name]))
"""
    unpinned = {name: value for name, value in os.environ.items() if not name.startswith("NUMBA_CPU_")}
    for pinned, family in (
        ({"NUMBA_CPU_NAME": "generic"}, "sse2"),
        ({"NUMBA_ENABLE_AVX": "0"}, "sse2"),
        ({"NUMBA_CPU_NAME": "haswell", "NUMBA_CPU_FEATURES": "+avx,+avx2,+fma"}, "avx2"),
    ):
        found = json.loads(subprocess.check_output([sys.executable, "-c", text], env=unpinned | pinned))
        assert found == [family, family]


def test_a_job_moves_to_another_instruction_set_only_when_asked(here, monkeypatch) -> None:
    make_inputs("qkv.h5", InputSpec(tokens=500, heads=2, head_dim=8, seed=1))
    call = {**{name: f"qkv.h5:/{name}" for name in "qkv"}, "out": "out.h5", "device": "cpu", "options": OPTIONS}
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(**call)
    monkeypatch.setattr("cqsa_arrays.calls.plans.this_instruction_set", lambda: "other")
    refusal = r"device: the unfinished job runs on cpu with \w+, not on cpu with other.*device='cpu'"
    for go_on in (partial(cqsa.attention, **call), partial(cqsa.resume, "out.h5")):
        with pytest.raises(cqsa.ArgumentError, match=refusal):
            go_on()
    with pytest.raises(cqsa.JobStopped):
        cqsa.resume("out.h5", device="cpu", max_time=1e-6)
    cqsa.resume("out.h5")  # it is one of this processor now
    assert cqsa.verify("out.h5", rows=64).passed


def use_another_instruction_set(patch) -> None:
    patch.setattr("cqsa_arrays.kernels.numba.processor.this_instruction_set", lambda: "other")


def use_another_model(patch) -> None:
    other = llvm_target.target()._replace(processor="other")
    patch.setattr(llvm_target, "target", lambda: other)


def use_another_llvm(patch) -> None:
    patch.setattr("llvmlite.__version__", "0.1")


def use_another_exp(patch) -> None:
    exp = np.exp
    patch.setattr(np, "exp", lambda x: np.nextafter(exp(x), 0))


@pytest.mark.parametrize("change", [use_another_instruction_set, use_another_model, use_another_llvm, use_another_exp])
def test_a_numba_job_is_bound_to_what_decides_its_bits(here, monkeypatch, change) -> None:
    make_inputs("qkv.h5", InputSpec(tokens=200, heads=1, head_dim=8, seed=1))
    options = Options(chunks=3, durable=True, max_time=1e-6, kernel="numba")
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("qkv.h5:/q", "qkv.h5:/k", "qkv.h5:/v", out="out.h5", options=options)

    with monkeypatch.context() as patch:
        change(patch)
        with pytest.raises(cqsa.ArgumentError, match=r"the unfinished job runs on cpu with numba \S+, not on"):
            cqsa.resume("out.h5")
        with pytest.raises(cqsa.JobStopped):
            cqsa.resume("out.h5", device="cpu", max_time=1e-6)

    with pytest.raises(cqsa.ArgumentError, match="To move the job"):  # it now belongs to the other processor
        cqsa.resume("out.h5")
    cqsa.resume("out.h5", device="cpu")
    assert cqsa.verify("out.h5", rows=16).passed
