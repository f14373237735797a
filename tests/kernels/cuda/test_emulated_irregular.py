"""What infinities and NaN cost the CUDA kernels of attention, in instructions of the emulator, and what they give."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
from support.cases.emulated_launches import HOPPER, VARIANTS, aligned, device_array, launch
from support.cases.emulated_variants import TOLERANCE, kernels, real_type, tile_keys
from support.cases.gpu_cases import exact_where

from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.bounds import Bounds
from cqsa_arrays.kernels.cuda.call import Finish, pack_call
from cqsa_arrays.kernels.cuda.forward import forward_variant
from cqsa_arrays.kernels.cuda.variant import Variant

KERNELS = VARIANTS | {
    "forward, float16": forward_variant("float16", 64, 64, HOPPER),
    "forward, float64": forward_variant("float64", 16, 16, HOPPER),
}
IN_CI = "half", "hopper", "hopper, two long stages", "split", "split_wide", "double", "forward", "few", "few, float32"
each_kernel = kernels(*IN_CI, among=KERNELS)
SCALE = 0.125


@dataclass
class Block:
    """The rows of one thread block, which see the keys ``bounds[0] <= j < bounds[1]`` whose ``bias`` is not -inf."""

    variant: Variant
    q: np.ndarray
    k: np.ndarray
    v: np.ndarray
    bounds: np.ndarray
    bias: np.ndarray | None = None

    @classmethod
    def of(cls, variant: Variant, keys: int) -> "Block":
        rng, rows = np.random.default_rng(0), variant.block_rows
        shapes = (rows, variant.head_dim), (keys, variant.head_dim), (keys, variant.value_dim)
        q, k, v = (aligned(rng.uniform(-1, 1, (1, 1, *shape)).astype(variant.element))[0, 0] for shape in shapes)
        return cls(variant, q, k, v, aligned(np.repeat([[0], [keys]], rows, axis=1)))

    def run(self) -> tuple[np.ndarray, int]:
        """Return the output, which is checked, and the number of instructions."""
        out = aligned(np.full((len(self.q), self.v.shape[1]), 7, real_type(self.variant)))
        q, k, v, finished = (device_array(array[None, None]) for array in (self.q, self.k, self.v, out))
        arrays = [self.q, self.k, self.v, out, self.bounds]
        variant, pairs = self.variant, None
        if self.bias is not None:
            variant = replace(variant, hook=(f"SCORE=multiply_by(x,REAL({SCALE}))", "PAIRS=2", "HIDES"))
            pairs = device_array(np.broadcast_to(self.bias, (1, 1, len(self.q), len(self.k))))
            arrays.append(self.bias)
        seen = Bounds(self.bounds[:, None, None], address=self.bounds.ctypes.data)
        call = pack_call(
            q, 0, [KeyBlock(0, k, v)], None, Finish(finished, None), seen=seen,
            fresh=True, scale=1.0 if variant.hook else SCALE, span_keys=variant.span_keys, pairs=pairs,
        )  # fmt: skip
        instructions = launch(variant, call, arrays)
        np.testing.assert_allclose(out, self.expected(), rtol=0, atol=TOLERANCE[variant.element], equal_nan=True)
        return out, instructions

    def expected(self) -> np.ndarray:
        keys = np.arange(len(self.k))
        seen = (keys >= self.bounds[0, :, None]) & (keys < self.bounds[1, :, None])
        if self.bias is not None:
            seen &= self.bias == 0
        return exact_where(*(array[None, None] for array in (self.q, self.k, self.v)), seen, SCALE)[0][0, 0]


@each_kernel
@pytest.mark.parametrize("hidden_by", ["bounds", "bias"])
def test_padding_changes_no_bit_and_costs_at_most_twice_the_instructions(name, hidden_by):
    tile = tile_keys(KERNELS[name])
    block = Block.of(KERNELS[name], 4 * tile)
    padding = np.r_[: tile // 2, 2 * tile + 3 : 4 * tile]
    if hidden_by == "bounds":
        block.bounds[:] = [[tile // 2], [2 * tile + 3]]
    else:
        block.bias = np.zeros(4 * tile, "f4")
        block.bias[padding] = -np.inf
    expected, finite = block.run()
    block.k[padding] = block.v[padding] = np.resize([np.nan, np.inf, -np.inf], (len(padding), 1))
    out, padded = block.run()
    assert padded <= 2 * finite
    np.testing.assert_array_equal(out, expected)


@each_kernel
def test_padded_queries_cost_at_most_twice_the_instructions(name):
    block = Block.of(KERNELS[name], 4 * tile_keys(KERNELS[name]))
    _, finite = block.run()
    block.q[len(block.q) // 2 :] = np.nan
    _, padded = block.run()
    assert padded <= 2 * finite


@each_kernel
def test_visible_numbers_slow_only_their_own_tiles(name):
    """They lie in a tile that all rows see, and in one that some rows see. Three times the keys add nothing to it."""
    tile = tile_keys(KERNELS[name])
    counts = {}
    for tiles in (4, 12):
        block = Block.of(KERNELS[name], tiles * tile)
        block.q[:, 0] = 1
        block.bounds[0, 1::2] = 4
        _, finite = block.run()
        block.v[1, 0], block.v[2, 1], block.v[5, 1] = np.nan, np.inf, -np.inf
        block.v[tile, 2], block.v[tile + 1, 3] = np.inf, np.nan
        block.k[6, 0] = block.k[tile + 2, 0] = -np.inf
        out, irregular = block.run()
        assert np.isfinite(out[:, 4:]).all()
        counts[tiles] = np.array([finite, irregular])
    finite_tiles, irregular_tiles = counts[12] - counts[4]
    assert irregular_tiles <= 1.05 * finite_tiles


@each_kernel
def test_an_infinite_value_without_weight_gives_nan(name):
    block = Block.of(KERNELS[name], 20)
    block.q[:, 0] = 100
    block.k[:, 0] = 0
    block.k[3, 0] = -100
    block.v[3, 1] = block.v[4, 2] = np.inf
    block.v[:, 0] = block.v[:, 3:] = 1
    block.expected = lambda: np.tile(np.r_[1, np.nan, np.inf, block.v[0, 3:].astype("f8")], (len(block.q), 1))
    block.run()
