"""The Numba kernel: on request, and as the fallback of a vector kernel that fails."""

import json
import os
import subprocess
import sys
import tracemalloc
from functools import cache

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import cpu_kernel
from cqsa_arrays.cli import main
from cqsa_arrays.kernels.cpu import code, descriptor, self_test
from cqsa_arrays.kernels.numba import loops
from cqsa_arrays.kernels.numba.tiles import tile_shape
from cqsa_arrays.system.errors import KernelError

NUMBA = cqsa.Options(kernel="numba")
QUERIES, KEYS = 70, 1300
RNG = np.random.default_rng(0)
Q, K, V = (RNG.normal(size=shape) for shape in ((2, 4, QUERIES, 5), (2, 2, KEYS, 5), (2, 2, KEYS, 3)))
ROW, COLUMN = np.arange(QUERIES)[:, None], np.arange(KEYS)
BOOLEANS, BIAS, IDS = RNG.random((4, QUERIES, KEYS)) < 0.3, RNG.normal(size=(2, 1, 1, KEYS)), RNG.integers(5, size=KEYS)
PRODUCTS = Q @ K.repeat(2, axis=1).swapaxes(2, 3) / 5**0.5
DIFFERENCES = Q[:, :, :, None] - K.repeat(2, axis=1)[:, :, None]
HEAD, BATCH = np.arange(4)[:, None, None], np.arange(2)[:, None, None, None]
INPUTS = [f"in.h5:/{name}" for name in "qkv"]


def shown(visible):
    return np.where(visible, PRODUCTS, -np.inf)


# The keywords of a call, and its scores.
CASES = {
    "plain": ({}, PRODUCTS),
    "rows without keys": ({"mask": cqsa.causal(-3)}, shown(COLUMN <= ROW - 3)),
    "layers": (
        {"mask": cqsa.window(40, 9, offset=1000) | cqsa.lengths([3, 7])},
        shown((abs(COLUMN - ROW - 984.5) < 25) | (COLUMN < 3 + 4 * BATCH)),
    ),
    "segments": ({"mask": cqsa.segments(IDS[:QUERIES], IDS)}, shown(IDS[:QUERIES, None] == IDS)),
    "array and condition": (
        {"mask": cqsa.visible(lambda head, query, key: (query * key + head) % 3 > 0) & BOOLEANS},
        shown(((ROW * COLUMN + HEAD) % 3 > 0) & BOOLEANS),
    ),
    "softcap and biases": (
        {"softcap": 2.0, "bias": cqsa.alibi([0.01, 0.02, 0.03, 0.04]) + BIAS},
        2 * np.tanh(PRODUCTS / 2) - 0.01 * (1 + HEAD) * abs(ROW - COLUMN) + BIAS,
    ),
    "gaussian": ({"score": cqsa.gaussian([1, 2, 3, 4, 5])}, -np.square(DIFFERENCES / [1, 2, 3, 4, 5]).sum(4) / 2),
    "laplacian": ({"score": cqsa.laplacian(0.5)}, -2 * np.linalg.norm(DIFFERENCES, axis=4)),
    "formula": (
        {"score": lambda product, head, query, key: product * (1 + head) - np.log(1 + abs(query - key))},
        PRODUCTS * (1 + HEAD) - np.log(1 + abs(ROW - COLUMN)),
    ),
}


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("in.h5", "w") as file:
        file.update(zip("qkv", np.random.default_rng(0).normal(size=(3, 2, 1500, 8)).astype("f2"), strict=True))


@pytest.fixture
def break_kernel(monkeypatch):
    """Return a function that makes the vector kernel compute its probe wrongly. No verdict is cached."""
    compute = self_test.compute

    def wrong(inputs, targets, *arguments):
        compute(inputs, targets, *arguments)
        targets[0][..., -1, -1] += 0.001

    def plant(replacement=wrong):
        monkeypatch.setattr(self_test, "compute", replacement)
        monkeypatch.setattr(self_test, "processor_name", lambda: "a faulty processor")
        monkeypatch.setattr(self_test, "failure_of", cache(self_test.failure_of.__wrapped__))
        cpu_kernel._warn.cache_clear()

    return plant


def stored_kernel(path):
    with h5py.File(path) as file:
        return json.loads(file.attrs["plan"])["arithmetic"].split()[0]


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize(("dtype", "tolerance"), [("f8", 1e-13), ("f4", 1e-5)])
def test_results_are_those_of_the_formula(case, dtype, tolerance):
    keywords, scores = CASES[case]
    q, k, v = (array.astype(dtype) for array in (Q, K, V))
    with np.errstate(all="ignore"):
        weights = np.exp(scores)
        out, lse = np.nan_to_num(weights @ V.repeat(2, axis=1) / weights.sum(3)[..., None]), np.log(weights.sum(3))
    options = cqsa.Options(kernel="numba", chunks=3 if dtype == "f4" else None)
    statistics = cqsa.statistics(q, k, v, **keywords, options=options)
    for actual, expected in (
        (cqsa.attention(q, k, v, **keywords, options=options), out),
        (cqsa.log_sum_exp(q, k, **keywords, options=options), lse),
        (statistics.output(), out),
        (statistics.lse(), lse),
    ):
        assert actual.dtype == dtype
        np.testing.assert_allclose(actual, expected, rtol=tolerance, atol=tolerance)


def test_hidden_nan_has_no_effect_and_visible_nan_stays():
    k, v = K.copy(), V.copy()
    k[:, :, 40], v[:, :, 41] = np.nan, np.inf
    out = cqsa.attention(Q, k, v, causal=True, options=NUMBA)
    np.testing.assert_array_equal(out[:, :, :40], cqsa.attention(Q, K, V, causal=True, options=NUMBA)[:, :, :40])
    assert np.isnan(out[:, :, 40:]).all()


@pytest.mark.parametrize("case", ["plain", "array and condition", "softcap and biases", "formula"])
def test_the_plan_counts_the_tiles(case):
    arguments = {**CASES[case][0], "options": cqsa.Options(kernel="numba", threads=1)}
    plan, out = cqsa.plan(Q, K, V, **arguments), cqsa.attention(Q, K, V, **arguments)
    tracemalloc.start()
    cqsa.attention(Q, K, V, **arguments, out=out)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert plan.chosen.buffer("temporaries").size_bytes / 4 < peak < plan.memory_bytes


@pytest.mark.parametrize("dims", [(3, 1), (3, 600), (600, 3)])
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_the_plan_counts_tall_tiles(dims, dtype):
    rng = np.random.default_rng(1)
    q, k, v = (rng.normal(size=(n, dim)).astype(dtype) for n, dim in ((600, dims[0]), (2100, dims[0]), (2100, dims[1])))
    arguments = {"mask": cqsa.causal(1500), "options": cqsa.Options(kernel="numba", threads=1)}
    plan = cqsa.plan(q, k, v, **arguments)
    out = cqsa.attention(q, k, v, **arguments)
    tracemalloc.start()
    cqsa.attention(q, k, v, **arguments, out=out)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    counted = plan.chosen.buffer("temporaries").size_bytes
    assert counted / 2 < peak < counted


def scored_tiles(monkeypatch):
    """Return a list that gets the rows and keys of each tile."""
    shapes = []
    products = loops.products
    loops.load()
    monkeypatch.setattr(loops, "products", lambda *arrays: (shapes.append(arrays[2].shape), products(*arrays)))
    return shapes


@pytest.mark.parametrize("dims", [(5, 3), (43, 41), (64, 64)])
def test_the_bits_of_a_row_do_not_depend_on_its_tile(dims, monkeypatch):
    rng = np.random.default_rng(2)
    q, k, v = (rng.normal(size=(1203, dim)) for dim in (dims[0], *dims))
    shapes = scored_tiles(monkeypatch)

    def rows_from(first):
        shapes.clear()
        mask = cqsa.window(150, 21, offset=first)
        out = cqsa.attention(q[first:], k, v, mask=mask, options=cqsa.Options(kernel="numba", threads=1))
        return out, max(rows for rows, _ in shapes)

    whole, tall = rows_from(0)
    part, short = rows_from(1001)
    assert tall > short
    np.testing.assert_array_equal(part, whole[1001:])


def test_a_narrow_window_scores_few_hidden_keys(monkeypatch):
    x = np.random.default_rng(3).normal(size=(4000, 4))
    shapes = scored_tiles(monkeypatch)
    cqsa.attention(x, x, x, mask=cqsa.window(10, 10), options=NUMBA)
    assert max(keys for _, keys in shapes) <= 3 * loops.SPAN


def test_tall_tiles_leave_work_for_every_thread():
    rows = [tile_shape(1024, threads, 64, 64, lean=False)[0] for threads in (1, 2, 4, 8, 64)]
    assert rows == [128, 128, 64, 32, 32]


def test_a_job_resumes_with_short_tiles_if_tall_ones_do_not_fit(monkeypatch, tmp_path):
    source = tmp_path / "in.h5"
    with h5py.File(source, "w") as file:
        file.update(zip("qkv", np.random.default_rng(4).normal(size=(3, 2000, 8)), strict=True))
    inputs = [f"{source}:/{name}" for name in "qkv"]
    out = tmp_path / "out.h5"
    options = cqsa.Options(kernel="numba", threads=1)
    shapes = scored_tiles(monkeypatch)
    whole = cqsa.attention(*inputs, out=tmp_path / "whole.h5", options=options)
    assert max(rows for rows, _ in shapes) == 128
    assert main(["attend", str(source), "-o", str(out), "--kernel", "numba", "--threads", "1", "--prepare"]) == 0
    memory = cqsa.plan(*inputs, out=tmp_path / "other.h5", options=options).memory_bytes - (3 << 20)
    shapes.clear()
    resumed = cqsa.resume(out, memory=memory, device="cpu")
    assert max(rows for rows, _ in shapes) == 32
    np.testing.assert_array_equal(resumed[...], whole[...])


def test_a_job_keeps_its_kernel_and_its_bits(files, capsys):
    attend = ["attend", "in.h5", "--causal", "--memory", "6MiB", "--lanes", "3", "--quiet"]
    assert main([*attend, "--kernel", "numba", "-o", "whole.h5"]) == 0
    assert main([*attend, "--kernel", "numba", "-o", "out.h5", "--prepare"]) == 0
    assert cqsa.run_lane("out.h5") == 0
    assert main(["verify", "out.h5", "--partial", "--quiet"]) == 0
    assert main([*attend, "--kernel", "vector", "-o", "out.h5"]) == 2
    assert "the unfinished job uses 'numba'" in capsys.readouterr().err
    out = cqsa.resume("out.h5", device="cpu")
    assert stored_kernel("out.h5") == "numba"
    np.testing.assert_array_equal(out[...], cqsa.open("whole.h5:/out")[...])


def test_numpy_verifies_both_the_loops_and_the_vector_kernel(files, monkeypatch):
    products = loops.products
    loops.load()
    cqsa.attention(*INPUTS, out="vector.h5")
    cqsa.attention(*INPUTS, out="right.h5", options=NUMBA)
    monkeypatch.setattr(loops, "products", lambda queries, *others: products(1.1 * queries, *others))
    cqsa.attention(*INPUTS, out="wrong.h5", options=NUMBA)
    verdicts = [cqsa.verify(f"{name}.h5", rows=8).verdict for name in ("right", "wrong", "vector")]
    assert verdicts == ["passed", "failed", "passed"]
    assert not cqsa.verify(cqsa.attention(Q, K, V, options=NUMBA), Q, K, V, options=NUMBA, rows=8).passed


def refuse(*_arguments):
    raise KernelError("the vector kernel does not compile")


@pytest.mark.parametrize(("fault", "cause"), [((), "fails its self-test"), ((refuse,), "does not compile")])
def test_the_numba_kernel_takes_over_with_one_warning(fault, cause, break_kernel, files, caplog):
    break_kernel(*fault)
    np.testing.assert_array_equal(cqsa.attention(Q, K, V), cqsa.attention(Q, K, V, options=NUMBA))
    cqsa.attention(Q, K, V, out="out.h5")
    assert stored_kernel("out.h5") == "numba"
    [warning] = caplog.messages
    assert cause in warning
    assert "The Numba kernel computes instead" in warning


def test_a_kernel_that_has_failed_is_not_compiled_again(break_kernel, monkeypatch):
    break_kernel(refuse)
    compiled = []
    monkeypatch.setattr(descriptor, "address_of", lambda *arguments: compiled.append(arguments) or refuse())
    for _ in range(3):
        cqsa.attention(Q, K, V)
    assert len(compiled) == 1


def test_an_error_of_the_compiler_is_a_kernel_error(monkeypatch):
    monkeypatch.setattr(code, "load_function", lambda *_: [].missing)
    with pytest.raises(KernelError, match=r"does not compile \(AttributeError"):
        code.address_of(refuse, "float32")


def test_job_begun_with_the_vector_kernel_refuses_the_numba_kernel(break_kernel, files):
    assert main(["attend", "in.h5", "-o", "out.h5", "--lanes", "2", "--prepare", "--quiet"]) == 0
    with pytest.raises(cqsa.ArgumentError, match="the unfinished job uses 'vector'"):
        cqsa.attention(*INPUTS, out="out.h5", options=cqsa.Options(durable=True, kernel="numba"))
    break_kernel()
    for call, reason in (
        (lambda: cqsa.run_lane("out.h5"), "began with it"),
        (lambda: cqsa.resume("out.h5", device="cpu"), "began with it"),
        (lambda: cqsa.top_k(Q, K, 2), "top_k has no Numba kernel"),
        (lambda: cqsa.column_sums(Q, K), "column_sums has no Numba kernel"),
        (lambda: cqsa.attention_backward(Q, K, K, Q), "attention_backward has no Numba kernel"),
        (lambda: cqsa.attention(Q, K, V, options=cqsa.Options(kernel="vector")), "kernel='numba'"),
    ):
        with pytest.raises(cqsa.DeviceError, match=f"fails its self-test.*{reason}"):
            call()


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: cqsa.top_k(Q, K, 2, options=NUMBA), "top_k has no '.*' kernel"),
        (lambda: cqsa.attention_backward(Q, K, K, Q, options=NUMBA), "attention_backward has no '.*' kernel"),
        (lambda: cqsa.linear_attention(K, K, V, options=NUMBA), "linear_attention has no '.*' kernel"),
        (lambda: cqsa.attention(Q, K, V, options=NUMBA, device="cuda"), "is a CPU kernel"),
        (lambda: cqsa.attention(Q, K, V, options=cqsa.Options(kernel="fast")), "one of auto, vector, numba"),
    ],
)
def test_a_kernel_that_cannot_be_had_is_an_error(call, message):
    with pytest.raises(cqsa.ArgumentError, match=message):
        call()


SCRIPT = """
import sys, numpy as np, cqsa_arrays as cqsa
q, k, v = np.random.default_rng(0).normal(size=(3, 2, 30, 5))
k[:, 20] = np.nan
out = cqsa.attention(q, k, v, causal=True)
assert "numba" not in sys.modules
from cqsa_arrays.kernels.cpu import self_test
compute, self_test.compute = self_test.compute, None  # the verdict is on the disk
assert not self_test.failure_of.__wrapped__(self_test.probe, "float64", False, self_test.Variant())
self_test.compute = compute
plain = cqsa.attention(q, k, v, causal=True, options=cqsa.Options(kernel="numba"))
np.testing.assert_allclose(plain, out, rtol=0, atol=1e-14)
assert cqsa.verify(out, q, k, v, causal=True).passed and not cqsa.verify(out * 1.0001, q, k, v, causal=True).passed
assert type(sys.modules["cqsa_arrays.kernels.numba.loops"].products).__name__ == "function"
"""


def test_the_loops_run_as_python_and_ordinary_calls_do_not_import_numba():
    environment = os.environ | {"NUMBA_DISABLE_JIT": "1"}
    subprocess.run([sys.executable, "-W", "error", "-c", SCRIPT], env=environment, check=True)
