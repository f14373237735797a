"""The device that "auto" chooses for linear attention."""

import numpy as np
import pytest
from support.cases.gpu_cases import normal

import cqsa_arrays as cqsa
from cqsa_arrays.calls import placement
from cqsa_arrays.operations.linear_attention import api
from cqsa_arrays.system import devices

pytestmark = [pytest.mark.usefixtures("gpu", "folder"), pytest.mark.mock_ci]


@pytest.fixture
def small_calls_on_the_gpu():
    """Replace the fixture of this folder, so that the real limits apply."""


@pytest.fixture
def x(monkeypatch):
    """A small input that counts as long, and takes all three passes."""
    monkeypatch.setattr(api, "chunk_tokens", lambda *_: 128)
    monkeypatch.setattr(placement, "MIN_GPU_ELEMENTS", 1000)
    return normal(300, 8, dtype="float32", seed=0)


def planned(x, **keywords):
    """Return the device that all passes have, and the reason."""
    plans = cqsa.linear_attention.plan(x, x, x, causal=True, **keywords)
    [device_and_reason] = {(plan.device, plan.device_reason) for plan in plans}
    return device_and_reason


def zeros(shape, dtype):
    return np.broadcast_to(np.zeros((), dtype), shape)


@pytest.mark.parametrize("shape", [(1 << 21, 8), (32, 64, 1 << 10, 8)])  # three passes, and one
def test_a_long_call_takes_the_gpu(shape):
    assert planned(zeros(shape, "float32")) == ("cuda:0", "")


def test_a_short_call_does_not_start_cuda(monkeypatch):
    monkeypatch.setattr(devices, "resolve_device", None)
    reason = "a GPU pays from 4e+07 elements of the inputs on, and this call has 2.5e+07"
    assert planned(zeros((1 << 17, 64), "float32")) == ("cpu", reason)


@pytest.mark.parametrize("shape", [(1 << 21, 8), (32, 64, 1 << 10, 8)])
@pytest.mark.parametrize("wide", ["dtype", "out"])
def test_a_wide_result_of_16_bits_keeps_the_accuracy_of_the_cpu(shape, wide):
    keywords = {"dtype": "float32"} if wide == "dtype" else {"out": np.empty(shape, "float32")}
    reason = "a GPU would give this result the accuracy of 16 bits"
    assert planned(zeros(shape, "float16"), **keywords) == ("cpu", reason)


def test_a_result_of_16_bits_has_the_bits_of_the_gpu(x):
    x = x.astype("float16")
    assert planned(x) == ("cuda:0", "")
    on_gpu = cqsa.linear_attention(x, x, x, causal=True, device="cuda:0")
    np.testing.assert_array_equal(cqsa.linear_attention(x, x, x, causal=True), on_gpu)


def test_a_budget_that_only_the_cpu_can_keep_stays_enough(x):
    with pytest.raises(cqsa.BudgetError) as refused:
        planned(x, out="out.h5", device="cpu", memory=1)
    options = cqsa.Options(host_memory=refused.value.needed_bytes)
    with pytest.raises(cqsa.BudgetError):
        planned(x, out="out.h5", device="cuda:0", options=options)
    assert planned(x, out="out.h5", options=options) == ("cpu", "no plan for the GPU fits the budget")
    out = cqsa.linear_attention(x, x, x, causal=True, out="out.h5", options=options)
    np.testing.assert_allclose(out[...], cqsa.linear_attention(x, x, x, causal=True, device="cpu"), atol=1e-6)


def test_a_budget_that_neither_device_can_keep_is_refused_with_one_that_works(x):
    with pytest.raises(cqsa.BudgetError) as refused:
        planned(x, memory=1)
    assert planned(x, memory=refused.value.needed_bytes) == ("cuda:0", "")


def test_a_job_of_the_cpu_resumes_there_and_stays_finished(x):
    np.save("x.npy", x)

    def run(device="auto", **options):
        options = cqsa.Options(durable=True, **options)
        return cqsa.linear_attention(*["x.npy"] * 3, causal=True, out="out.h5", device=device, options=options)

    assert planned("x.npy", out="out.h5") == ("cuda:0", "")
    with pytest.raises(cqsa.JobStopped):
        run("cpu", max_time=1e-9)
    assert planned("x.npy", out="out.h5", options=cqsa.Options(durable=True)) == ("cpu", "the job was begun there")
    on_cpu = cqsa.linear_attention(x, x, x, causal=True, device="cpu")
    np.testing.assert_array_equal(run()[...], on_cpu)
    np.testing.assert_array_equal(run()[...], on_cpu)
