"""The launches of calls at real sizes, and their thread blocks. The mock counts them, and runs no kernel."""

import numpy as np
import pytest
from support import mock_cuda
from support.mock_cuda.linking import FUNCTIONS
from support.python_calls import python_calls

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
pytestmark = [pytest.mark.usefixtures("large_device"), pytest.mark.whole_gpu, pytest.mark.mock_ci]
pytestmark += [pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")]

MULTIPROCESSORS = 132
EMPTY_KERNEL = """
#ifndef WARPS
#define WARPS 8
#endif
extern "C" __global__ void __launch_bounds__(32 * WARPS, 1) attend() {}
"""


@pytest.fixture
def grids(sabotage, monkeypatch):
    """A function that returns the thread blocks of each launch of a call; a product of cuBLAS has None."""
    launched = []
    monkeypatch.setattr("cqsa_arrays.kernels.cuda.cubin.flattened", lambda path: EMPTY_KERNEL)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.self_test._run_trial", lambda *_: True)
    monkeypatch.setitem(FUNCTIONS, "cuLaunchKernel", lambda function, blocks, *_: launched.append(blocks))
    monkeypatch.setattr("support.mock_cuda.cublas.enqueue", lambda *_: launched.append(None))

    def grids_of(function, *arrays, **options):
        launched.clear()
        function(*arrays, **options)
        return list(launched)

    return grids_of


def empty(layout, batch, heads, tokens, dim=128):
    return cupy.empty((batch, heads, tokens, dim) if layout == "bhnd" else (batch, tokens, heads, dim), "f2")


SCORES = {
    "plain": {},
    "softcap": {"softcap": 30.0},
    "alibi": {"bias": cqsa.alibi([0.01] * 32), "mask": cqsa.causal(8191)},
    "lengths": {"mask": cqsa.lengths(range(8000, 8008))},
}


@pytest.mark.parametrize("name", SCORES)
@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
@pytest.mark.parametrize(("tokens", "launches"), [(1, 2), (4, 2), (2048, 1)])
def test_all_grouped_heads_share_their_launches(grids, tokens, launches, layout, name):
    q, k = empty(layout, 8, 32, tokens), empty(layout, 8, 8, 8192)
    launched = grids(cqsa.attention, q, k, k, layout=layout, **SCORES[name])
    assert len(launched) == launches
    assert launched[0] >= 4 * MULTIPROCESSORS * 0.7


@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
def test_a_softcap_or_an_array_leaves_one_reader_for_each_key(grids, layout):
    q, k = empty(layout, 8, 32, 1), empty(layout, 8, 8, 8192)
    plain = grids(cqsa.attention, q, k, k, layout=layout)
    padding = cupy.empty((8, 1, 1, 8192), bool)
    for options in {"softcap": 30.0}, {"mask": padding}, {"bias": cupy.empty((8, 32, 1, 8192), "f2")}:
        assert grids(cqsa.attention, q, k, k, layout=layout, **options) == plain


@pytest.mark.parametrize("batch", [1, 8, 9, 16, 17, 33, 34])
def test_decoding_fills_the_gpu_at_every_batch_size(grids, batch):
    q, k = empty("bhnd", batch, 32, 1), empty("bhnd", batch, 8, 32768)
    assert grids(cqsa.attention, q, k, k)[0] >= 2 * MULTIPROCESSORS


@pytest.mark.parametrize("rows", [1024, 1152, 2176, 4224, 4352])
@pytest.mark.parametrize("dim", [64, 128])
def test_some_rows_against_many_keys_fill_the_gpu(grids, dim, rows):
    q, k = empty("bhnd", 1, 8, rows, dim), empty("bhnd", 1, 8, 65536, dim)
    assert grids(cqsa.attention, q, k, k)[0] >= MULTIPROCESSORS


@pytest.mark.parametrize("tokens", [2048, 4096])
def test_keys_stay_whole_if_merging_would_cost_more_than_it_saves(grids, tokens):
    x = empty("bhnd", 1, 8, tokens)
    assert len(grids(cqsa.attention, x, x, x)) == 1


@pytest.mark.parametrize("rows", [16384, 131072])
def test_a_feed_forward_layer_has_a_few_slices(grids, rows):
    x, up, down = (cupy.empty(shape, "f2") for shape in ((rows, 1024), (4096, 1024), (1024, 4096)))
    assert len(grids(cqsa.feed_forward, x, up, down)) <= 2 * 3
    assert len(grids(cqsa.feed_forward, x, up, down, gate=up, activation="silu")) <= 4 * 4


def test_a_layer_whose_scratch_is_large_for_the_gpu_does_not_wait(grids, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.calls.whole_call.MAX_WORKSPACE_SHARE", 0)
    x, up, down = (cupy.empty(shape, "f2") for shape in ((32768, 768), (3072, 768), (768, 3072)))
    grids(cqsa.feed_forward, x, up, down, gate=up, activation="silu")
    mock_cuda.calls.clear()
    assert grids(cqsa.feed_forward, x, up, down, gate=up, activation="silu")
    assert not [name for name in mock_cuda.calls if name.endswith("Synchronize")]


@pytest.fixture
def workspace_of_an_h200(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.calls.whole_call.MAX_WORKSPACE_BYTES", 2 << 30)


def test_column_sums_of_grouped_heads_do_not_wait(grids, workspace_of_an_h200):
    q, k = empty("bhnd", 4, 32, 64), empty("bhnd", 4, 8, 8192)
    cqsa.column_sums(q, k)
    mock_cuda.calls.clear()
    assert len(grids(cqsa.column_sums, q, k)) <= 6
    assert not [name for name in mock_cuda.calls if name.endswith("Synchronize")]


PADDED = {
    "attention": lambda x, mask: cqsa.attention(x[:, :, :1], x, x, mask=mask),
    "gradients": lambda x, mask: cqsa.attention_backward(x, x, x, x, mask=mask, causal=True),
    "column sums": lambda x, mask: cqsa.column_sums(x, x, mask=mask),
    "top_k": lambda x, mask: cqsa.top_k(x, x, 4, mask=mask),
    "linear attention": lambda x, mask: cqsa.linear_attention(x, x, x, mask=mask, causal=True, decay=0.9),
}


@pytest.mark.parametrize("name", PADDED)
def test_new_lengths_cost_no_python_for_each_entry(grids, workspace_of_an_h200, name):
    rng = np.random.default_rng(0)

    def calls_for(batch):
        x = empty("bhnd", batch, 1, 1024, 64)
        counts = rng.integers(1, 1024, batch)
        return python_calls(lambda: PADDED[name](x, cqsa.lengths(counts)))

    few, many = (min(calls_for(batch) for _ in range(3)) for batch in (16, 256))
    assert many - few < 2 * 240
