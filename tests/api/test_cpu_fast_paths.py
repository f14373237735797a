"""Each fast path of the CPU beside the general path, which runs while the fast one is switched off.

``docs/design/fast-paths.md`` lists all fast paths. Most have such a test beside their other tests.
"""

from unittest import mock

import numpy as np
import pytest
from support.call_sequences import empty_caches

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu import driver
from cqsa_arrays.kernels.cpu.tiles import PROBLEM_KEYS_PER_SEGMENT
from cqsa_arrays.operations.attention import cpu, reduction
from cqsa_arrays.operations.attention.diagonals import MIN_LINE_ROWS
from cqsa_arrays.operations.top_k.cpu import MAX_SINGLE_ROWS
from cqsa_arrays.storage.grids import gather

GRID = (6, 7, 19)


def normal(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, "f4")


def assert_same_but_for_rounding(switched_off, q, k, v, **keywords):
    """The paths sum in different orders, so equal bits would mean that the same path has run twice."""
    with empty_caches():
        fast = cqsa.attention(q, k, v, device="cpu", **keywords)
    with switched_off, empty_caches():
        general = cqsa.attention(q, k, v, device="cpu", **keywords)
    assert 0 < np.linalg.norm(fast - general) <= 2e-6 * np.linalg.norm(general)


@pytest.mark.parametrize(("rows", "keys", "causal"), [(3, 500, False), (12, 20, True)], ids=["few rows", "few keys"])
def test_the_row_kernel_agrees_with_the_panels(rows, keys, causal):
    k, v = normal(2, 2, keys, 32, seed=1)
    mask = cqsa.causal(offset=0) if causal else None
    switched_off = mock.patch.object(cpu, "suits", return_value=False)
    assert_same_but_for_rounding(switched_off, normal(2, rows, 32), k, v, mask=mask)


@pytest.mark.parametrize(
    ("tokens", "keywords"),
    [
        (np.prod(GRID), {"mask": cqsa.grid_window(GRID, 2, edges=("clip", "wrap", "clip"))}),
        (np.prod(GRID), {"mask": cqsa.grid_window(GRID, 1), "causal": True, "score": cqsa.gaussian(2.0)}),
        (MIN_LINE_ROWS, {"mask": cqsa.window(5, 2)}),
    ],
    ids=["grid", "causal distances", "line"],
)
def test_the_diagonal_kernel_agrees_with_the_panels(tokens, keywords):
    switched_off = mock.patch.object(reduction, "diagonals_for", return_value=None)
    assert_same_but_for_rounding(switched_off, *normal(3, tokens, 4), **keywords)


def test_divided_keys_agree_with_undivided_ones():
    k, v = normal(2, 3 * PROBLEM_KEYS_PER_SEGMENT + 5, 4, seed=1)
    switched_off = mock.patch.object(driver, "PROBLEM_KEYS_PER_SEGMENT", 2 * len(k))
    assert_same_but_for_rounding(switched_off, normal(10, 4), k, v)


@pytest.mark.parametrize("score", [None, cqsa.gaussian(3.0)], ids=["product", "distance"])
def test_top_k_of_single_rows_agrees_with_the_panels(score):
    q, k = normal(MAX_SINGLE_ROWS + 1, 40), normal(700, 40, seed=1)
    scores, indices = cqsa.top_k(q[:-1], k, 10, score=score, device="cpu")
    panel_scores, panel_indices = cqsa.top_k(q, k, 10, score=score, device="cpu")
    np.testing.assert_array_equal(indices, panel_indices[:-1])
    np.testing.assert_allclose(scores, panel_scores[:-1], rtol=2e-6)


@pytest.mark.parametrize("options", [{"chunks": 7}, {"cover": "rectangular"}], ids=["cqs", "rectangular"])
def test_shared_blocks_give_the_bits_of_separate_ones(options):
    x = normal(2, 900, 8).astype("f2")  # float32 would be read in place, without blocks
    shared, separate = (x, x, x), (x, x.copy(), x.copy())
    keywords = {"causal": True, "device": "cpu", "options": cqsa.Options(**options)}
    shared_traffic, separate_traffic = (cqsa.plan(*arrays, **keywords).chosen.traffic for arrays in (shared, separate))
    assert shared_traffic.input_read_bytes < separate_traffic.input_read_bytes
    np.testing.assert_array_equal(cqsa.attention(*shared, **keywords), cqsa.attention(*separate, **keywords))


def test_the_gather_loops_give_the_patches_of_numpy():
    rng = np.random.default_rng(0)
    loops = {move_bytes: mock.Mock(wraps=loop) for move_bytes, loop in gather.load_gather_loops().items()}
    for _ in range(100):
        sizes = tuple(int(size) for size in rng.choice([1, 3, 5], rng.integers(1, 4)))
        cells = (*rng.integers(1, 6, len(sizes) - 1), rng.integers(gather.CELLS_AT_ONCE, 40))
        channels = rng.integers(1, 4)
        padded_shape = (*np.add(cells, sizes) - 1, channels)
        padded = rng.standard_normal(padded_shape).astype(rng.choice(["f2", "f4", "f8"]))
        by_loops, by_numpy = np.zeros((2, np.prod(cells), np.prod(sizes) * channels), padded.dtype)
        with mock.patch.multiple(gather, MIN_ELEMENTS=0, load_gather_loops=lambda: loops):
            gather.gather_patches(padded, sizes, by_loops)
        with mock.patch.object(gather, "load_gather_loops", dict):
            gather.gather_patches(padded, sizes, by_numpy)
        np.testing.assert_array_equal(by_loops, by_numpy)
    assert all(loops[move_bytes].called for move_bytes in gather.MOVE_BYTES)
