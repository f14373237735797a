"""What the CUDA kernels do with hidden keys: they skip empty tiles, and hidden numbers have no effect."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
from support.cases.dense import assert_close, dense
from support.cases.emulated_launches import aligned, device_array, launch
from support.cases.emulated_variants import DIM, KERNELS, ONE_OF_EACH, TOLERANCE, kernels, real_type, tile_keys
from support.ptx.emulated_gpu import emulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.bounds import Diagonals
from cqsa_arrays.kernels.cuda.call import Finish, pack_call
from cqsa_arrays.scoring.masking.base import FAR


def attend(variant, shown, borders=(), readable=None, first_key=0):
    """Check a launch that may read only the ``readable`` slices of keys and values. Return its instructions."""
    variant, rng = replace(variant, hook=("SELECTS",)), np.random.default_rng(0)
    rows, keys = shown.shape
    q, k, v = (aligned(rng.uniform(-1, 1, (1, 1, n, DIM)).astype(variant.element)) for n in (rows, keys, keys))
    out, mask = aligned(np.full(q.shape, np.nan, real_type(variant))), aligned(shown[None, None])
    pieces = pairwise((0, *borders, keys))
    blocks = [KeyBlock(a, device_array(k[:, :, a:b]), device_array(v[:, :, a:b])) for a, b in pieces]
    call = pack_call(
        device_array(q), 0, blocks, None, Finish(device_array(out), None), seen=Diagonals(first_key, FAR), fresh=True,
        scale=DIM**-0.5, span_keys=3 * variant.block_keys, mask=device_array(mask),
    )  # fmt: skip
    parts = [array[0, 0, part] for array in (k, v) for part in readable or [slice(None)]]
    instructions = launch(variant, call, [q, out, mask, *parts])
    assert_close(
        out, dense(q, k, v, np.triu(shown, first_key)) if shown.any() else np.zeros(q.shape), TOLERANCE[variant.element]
    )
    return instructions


@kernels("half", "hopper", "split", among=ONE_OF_EACH)
@pytest.mark.parametrize("last_tile", [8, 5], ids=["mask of whole words", "odd mask"])
def test_empty_tiles_are_neither_read_nor_computed(name, last_tile):
    variant, tile = KERNELS[name], tile_keys(KERNELS[name])
    shown = np.zeros((11, 24 * tile + last_tile), bool)
    none, every = (
        attend(variant, shown, [16 * tile]),
        attend(variant, shown | (np.arange(shown.shape[1]) % 2 == 0), [16 * tile]),
    )
    live = [slice(number * tile, (number + 1) * tile) for number in (1, 3, 4, 9, 18, 24)]
    shown[:, live[0]] = shown[::2, live[1]] = True
    shown[10, 5 * tile - 1] = shown[0, 9 * tile] = shown[7, 18 * tile + 9] = shown[8, -1] = True
    assert attend(variant, shown, [16 * tile], live) - none < 0.4 * (every - none)  # 6 tiles of 25


@kernels("half", "hopper", "split", among=ONE_OF_EACH)
@pytest.mark.parametrize("padding", [0, 4, 5], ids=["words of 16 bytes", "words of 4 bytes", "single bytes"])
def test_only_tiles_with_a_hidden_pair_are_masked(name, padding):
    variant, tile = KERNELS[name], tile_keys(KERNELS[name])
    shown = np.ones((11, 12 * tile + padding), bool)
    whole = attend(variant, shown)
    shown[10, 2 * tile - 1] = shown[0, 5 * tile] = False
    two_tiles = attend(variant, shown)
    shown[9, tile // 2 :: tile] = False
    every_tile = attend(variant, shown)
    assert 0 < two_tiles - whole < 0.4 * (every_tile - whole)


@kernels("half", "split", among=("half", "hopper", "split"))
@pytest.mark.parametrize(("keys", "pieces", "first_key"), [(70_001, 1, 9_999), (40_000, 64, 0), (33_000, 3, 300)])
def test_single_pairs_among_more_keys_than_the_map_has_cells(name, keys, pieces, first_key):
    rng, shown = np.random.default_rng(0), np.zeros((3, keys), bool)
    borders = np.sort(rng.choice(keys, pieces - 1, replace=False))
    shown[rng.integers(0, 3, 20), rng.integers(0, keys, 20)] = True
    shown[0, [first_key, -1, *borders[:4], *borders[-4:] - 1]] = True
    attend(KERNELS[name], shown, borders.tolist(), first_key=first_key)


@pytest.mark.slow
@pytest.mark.parametrize("value_dim", [8, 3], ids=["aligned", "unaligned"])
def test_huge_values_leave_the_others_their_digits(value_dim):
    """Beside a value that is hidden, in another column, or much larger again; in the first and the last tile."""
    rng = np.random.default_rng(0)
    (q, k), v = rng.standard_normal((2, 100, DIM), "f4"), rng.uniform(1, 2, (3, 100, value_dim)).astype("f4")
    v[0, 20], v[0, 30, 1], v[0, 99] = 1e9, 1e18, 1e12
    v[1, :, 0] *= 1e12
    v[2, :50] *= 1e-20
    with emulated_gpu() as launched:
        out = cqsa.attention(np.stack([q] * 3), np.stack([k] * 3), v, causal=True, device="cuda")
    assert {variant.source for variant in launched} == {"split.cu"}
    np.testing.assert_allclose(out, dense(q, k, v, np.tri(100, dtype=bool)), rtol=2e-6)


@pytest.mark.slow
def test_a_bias_of_minus_infinity_hides_nan():
    (q, k, v), bias = np.random.default_rng(0).standard_normal((3, 2, 70, DIM), "f4"), np.zeros(70, "f4")
    bias[5] = -np.inf
    expected = dense(q, k, v, bias == 0)
    k[0, 5] = v[1, 5] = np.nan
    with emulated_gpu():
        assert_close(cqsa.attention(q, k, v, bias=bias, device="cuda"), expected)
