"""The design page shows the stack of a real call. ``tests/gpu/test_gpu_call_outline.py`` checks the GPU's part."""

import numpy as np
from support.call_outline import Function, outline, stacks_of, trace_attention, wrong_lines

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu import driver
from cqsa_arrays.kernels.cpu.code import address_of
from cqsa_arrays.kernels.cpu.codegen.attend import attend_panels


def test_calls_in_memory_run_as_outlined():
    x = np.ones((40, 16), "float32")
    cqsa.attention(x[:9], x, x, device="cpu")  # tracing the imports and the compilation would be slow
    stacks = stacks_of(lambda: [cqsa.attention(x[:rows], x, x, device="cpu") for rows in (33, 40)])
    stacks |= stacks_of(lambda: [cqsa.attention(x, x, x, mask=cqsa.causal(), causal=True) for _ in range(2)])
    assert wrong_lines(outline("In memory"), stacks) == []


def test_ordinary_and_durable_jobs_reach_the_executor_as_outlined(tmp_path):
    stacks = trace_attention(tmp_path, "cpu") | trace_attention(tmp_path, "cpu", durable=True)
    assert wrong_lines(outline("From the call to the executor"), stacks) == []


def test_top_k_reaches_its_tree_and_the_panels_as_outlined(tmp_path):
    rng = np.random.default_rng(0)
    k = rng.standard_normal((20_000, 3), "float32")
    k /= np.linalg.norm(k, axis=1, keepdims=True)
    q = np.zeros((2500, 3), "float32")  # all keys nearly tie
    options = cqsa.Options(threads=1, overwrite=True, sync=False)

    def calls(rows):
        for out in (None, tmp_path / "out.h5"):
            cqsa.top_k(q[:rows], k, 8, score=cqsa.laplacian(1), device="cpu", out=out, options=options)

    calls(2400)  # tracing the imports and the compilation would be slow
    assert wrong_lines(outline("A call of `top_k`"), stacks_of(lambda: calls(2500))) == []


def test_the_executor_reaches_the_cpu_kernel_as_outlined(tmp_path, monkeypatch):
    addresses = set()
    run_items = driver.run_items

    def record_address(function, *arguments, **keywords):
        addresses.add(function)
        return run_items(function, *arguments, **keywords)

    monkeypatch.setattr(driver, "run_items", record_address)
    chains = outline("On the CPU")
    assert wrong_lines(chains, trace_attention(tmp_path, "cpu")) == []
    assert Function("[attend_panels]", "kernels/cpu/codegen/attend.py") in [chain[-1] for chain in chains]
    assert addresses == {address_of(attend_panels, "float32")}
