"""Linear attention with CuPy, against the same call on the CPU."""

from functools import partial

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.operations.linear_attention import api

pytestmark = pytest.mark.usefixtures("gpu")
Q, K, V = (np.random.default_rng(n).standard_normal((heads, 300, n)) for heads, n in ((2, 4), (1, 4), (1, 3)))
V[0, 200, 0] = np.nan
CALLS = {
    "causal": {"causal": True},
    "segments": {"mask": cqsa.segments(np.repeat([0, 1, 2], [5, 265, 30])), "feature_map": "relu"},
    "decay": {"mask": cqsa.causal(offset=9), "decay": [0.5, 0.99], "normalize": False},
}


@pytest.fixture(autouse=True)
def small_chunks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(api, "CHUNK_ELEMENTS", 8 * 128)


@pytest.mark.mock_ci(cases="causal")
@pytest.mark.parametrize("name", CALLS)
def test_arrays_on_the_gpu_and_no_memory_but_the_plan_and_the_sums(name):
    import cupy

    inputs, out, sizes = [cupy.asarray(x) for x in (Q, K, V)], cupy.empty((2, 300, 3)), []
    with cupy.cuda.using_allocator(lambda size: sizes.append(size) or cupy.get_default_memory_pool().malloc(size)):
        cqsa.linear_attention(*inputs, **CALLS[name], out=out)
    np.testing.assert_allclose(out.get(), cqsa.linear_attention(Q, K, V, **CALLS[name], device="cpu"), atol=1e-12)
    assert sum(sizes) <= 2 * cqsa.linear_attention.plan(*inputs, **CALLS[name])[0].problem.output_bytes


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_a_streamed_job_is_resumed_with_the_same_bits(dtype):
    from safetensors.numpy import save_file

    save_file({name: x.astype(dtype) for name, x in zip("qkv", (Q, K, V), strict=True)}, "in.safetensors")
    call = partial(
        cqsa.linear_attention, *(f"in.safetensors:{x}" for x in "qkv"), causal=True, dtype="f4", device="cuda:0"
    )
    with pytest.raises(cqsa.BudgetError) as refused:
        call(memory=1, out="out.h5")
    call = partial(call, memory=refused.value.needed_bytes)
    with pytest.raises(cqsa.JobStopped):
        call(out="out.h5", options=cqsa.Options(durable=True, max_time_s=1e-9))
    assert cqsa.resume("out.h5")[...].tobytes() == call(out="whole.h5")[...].tobytes()
    assert cqsa.verify("out.h5", rows=16).passed
