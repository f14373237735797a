"""The limit on launches follows the rows that see most keys, and the parts of a step are whole waves."""

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda.capabilities import RESIDENT_WARPS
from cqsa_arrays.planner import kernel_of
from cqsa_arrays.planner.launches import launch_load
from cqsa_arrays.scoring.masking.tables import busiest_rows
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.system.devices import planned_device

OPTIONS = cqsa.Options(host_memory="16GiB", cover="cqs")
TOKENS = 4_000_000


@pytest.mark.parametrize("token", [0, 1_234_567, TOKENS - 1])
@pytest.mark.parametrize("causal", [False, True])
def test_a_global_token_beside_a_wide_window_gets_the_limit(token, causal):
    def limit(mask):
        x = np.broadcast_to(np.zeros(64), (TOKENS, 64))
        plan = cqsa.plan(x, x, x, mask=mask, causal=causal, device="cuda:rtx4090", out="out.h5", options=OPTIONS)
        return plan.problem.max_launch_keys

    window = cqsa.window(4096, 4096)
    global_row = cqsa.block_sparse(np.arange(TOKENS)[:, None] == token, (1, TOKENS))
    sees_many_keys = token > 0 or not causal
    assert limit(window) is None
    assert (limit(window | global_row) is not None) == sees_many_keys


def test_the_busiest_rows_of_random_blocks_count_all_layers():
    rng = np.random.default_rng(0)
    for _ in range(10):
        blocks = rng.random((12, 9)) < 0.4
        mask = cqsa.block_sparse(blocks, 128)
        rows, keys = Range(0, 12 * 128), Range(0, 9 * 128)
        busiest = busiest_rows([layer.table for layer in mask.layers], rows, keys)
        assert blocks[busiest.start // 128].sum() == blocks.sum(axis=1).max()


@pytest.mark.parametrize("heads", [1, 4])
def test_long_gradients_fill_an_a100(heads):
    x = np.broadcast_to(np.zeros(64, "f4"), (heads, TOKENS, 64))
    gpu = planned_device("cuda:a100", None)
    _, *plans = cqsa.attention_backward.plan(x, x, x, x, causal=True, device="cuda:a100", out="o.h5", options=OPTIONS)
    for plan in plans:
        sizes = plan.chosen.residency
        blocks = plan.chosen.part_unit * sizes.query_heads / kernel_of(plan.problem, plan.chosen, gpu).block_rows
        warps = plan.problem.reduction._variant(plan.problem, sizes, gpu).warps
        assert blocks * warps == gpu.rates.multiprocessors * RESIDENT_WARPS


def test_gradients_that_were_one_short_launch_in_0_9_still_are():
    """Only such a call can be captured in a CUDA graph."""
    q = np.broadcast_to(np.zeros(64, "f4"), (4096, 64))
    k = np.broadcast_to(np.zeros(64, "f4"), (600_000, 64))
    gpu = planned_device("cuda:a100", None)
    for plan in cqsa.attention_backward.plan(q, k, k, q, device="cuda:a100", options=OPTIONS):
        assert plan.problem.max_launch_keys is None
        assert launch_load(plan.problem, gpu) <= 1
