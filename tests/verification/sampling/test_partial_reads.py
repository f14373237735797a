"""A check reads only the keys of its tiles from masks and fills, and can be limited to some heads."""

from contextlib import ExitStack
from dataclasses import replace

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.planner.sample import HeadChoice
from cqsa_arrays.storage.sources import pair_arrays
from cqsa_arrays.verification.api import opened_inputs, verify_call
from cqsa_arrays.verification.sampling.checks import sampled

pytestmark = pytest.mark.usefixtures("in_folder")
OPERATIONS = {
    "attention": lambda q, k, v, **keywords: cqsa.attention(q, k, v, **keywords),
    "log_sum_exp": lambda q, k, v, **keywords: cqsa.log_sum_exp(q, k, **keywords),
    "top_k": lambda q, k, v, **keywords: cqsa.top_k(q, k, 2, **keywords),
    "column_sums": lambda q, k, v, **keywords: cqsa.column_sums(q, k, **keywords),
    "backward": lambda q, k, v, **keywords: cqsa.attention_backward(q, k, v, q, **keywords),
}


@pytest.fixture
def in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def saved(name, array):
    np.save(f"{name}.npy", array)
    return f"{name}.npy"


def bytes_read_by_check(names):
    """Return how many bytes a reference of four rows reads from each of these inputs of out.h5."""
    call = opened_inputs("out.h5")
    with ExitStack() as stack:
        computation = call.computation(stack)
        computation.expected(call.outputs(computation, stack)[0], sampled(4, 0))
        return [computation.inputs[name].bytes_read for name in names]


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_mask_and_a_bias_are_read_near_the_windows(operation, monkeypatch):
    monkeypatch.setattr(pair_arrays, "MIN_READ_KEYS", 16)
    rng = np.random.default_rng(0)
    tokens = 4000
    x = saved("x", rng.standard_normal((tokens, 4), "f4"))
    shown = cqsa.open(saved("mask", rng.random(tokens) < 0.8))
    bias = saved("bias", rng.standard_normal(tokens, "f4"))
    OPERATIONS[operation](x, x, x, mask=cqsa.window(3, 3) & shown, bias=bias, out="out.h5", device="cpu")
    mask_bytes, bias_bytes = bytes_read_by_check(["mask1", "bias"])
    assert 0 < mask_bytes <= 4 * 2 * 16
    assert bias_bytes == 4 * mask_bytes
    assert cqsa.verify("out.h5", rows=8).passed


def test_a_filled_grid_is_read_near_the_windows(monkeypatch):
    monkeypatch.setattr(pair_arrays, "MIN_READ_KEYS", 16)
    grid = np.random.default_rng(0).random((200, 200), "f4")
    grid[::3, ::2] = np.nan
    cells = cqsa.patches(saved("grid", grid), 1, fill=0)
    cqsa.attention(cells, cells, cells, mask=cqsa.grid_window(grid.shape, 1), out="out.h5", device="cpu")
    assert 0 < min(bytes_read_by_check(["q", "mask1"])) <= max(bytes_read_by_check(["q", "mask1"])) < grid.nbytes / 8
    assert cqsa.verify("out.h5", rows=32).passed


@pytest.mark.parametrize("operation", [*OPERATIONS, "linear_attention"])
def test_chosen_heads_have_the_reference_of_all_and_keep_their_numbers(operation):
    rng = np.random.default_rng(1)
    q = saved("q", rng.standard_normal((3, 6, 12, 4), "f4"))
    k, v = (saved(name, rng.standard_normal((3, 3, 12, 4), "f4")) for name in "kv")
    if operation == "linear_attention":
        cqsa.linear_attention(q, k, v, causal=True, decay=np.linspace(0.5, 1, 6), out="out.h5", device="cpu")
    else:
        bias = saved("bias", rng.standard_normal((3, 6, 12, 12), "f4"))
        OPERATIONS[operation](q, k, v, mask=cqsa.lengths([12, 5, 9]), bias=bias, out="out.h5", device="cpu")
    choice = HeadChoice(batch=(0, 2), key_heads=(0, 2), key_head_count=3)
    call = opened_inputs("out.h5")
    with ExitStack() as stack:
        computation = call.computation(stack)
        outputs, _ = call.outputs(computation, stack)
        of_all = computation.expected(outputs, sampled(3, 0))
        of_chosen = replace(computation, choice=choice).expected(outputs, sampled(3, 0))
    for name, expected in of_all.items():
        index = np.ix_([0, 2], {6: [0, 1, 4, 5], 3: [0, 2]}[expected.values.shape[1]])
        np.testing.assert_array_equal(of_chosen[name].values, expected.values[index])
        np.testing.assert_array_equal(of_chosen[name].allowed, expected.allowed[index])

    def check():
        return verify_call(opened_inputs("out.h5"), sampled(3, 0), seed=0, progress=False, choice=choice)

    assert check().passed
    with h5py.File("out.h5", "r+") as file:
        file[call.reduction.returns[0]][2, 5, 0] += 1
    report = check()
    assert report.verdict == "failed"
    assert "(2, 5, 0)" in str(report) or "(batch 2, head 5, token 0)" in str(report)
