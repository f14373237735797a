"""The CUDA kernels themselves, without a GPU: NVRTC compiles them to PTX, which NumPy carries out."""

from __future__ import annotations

import ml_dtypes
import numpy as np
import pytest
from support.cases.emulated_launches import VARIANTS, aligned, device_array, launch

from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.bounds import Diagonals
from cqsa_arrays.kernels.cuda.call import Finish, pack_call
from cqsa_arrays.kernels.cuda.few import merge_variant
from cqsa_arrays.kernels.cuda.parts import in_parts
from cqsa_arrays.kernels.cuda.source import CSRC, flattened
from cqsa_arrays.scoring.masking.base import FAR

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
# Relative Frobenius error.
MOST = {"float16": 3e-4, "bfloat16": 3e-3, "float32": 1e-6, "float64": 1e-14}
# Rows and keys for the kernels with small tiles, which take the emulator many steps for each key.
SHAPES = {"few, float32": (11, 300), "few, float64": (3, 150)}


class Case:
    """Two heads of a few rows, which see ``keys`` keys, and what a kernel makes of them."""

    def __init__(self, variant, rows: int, keys: int, high: int) -> None:
        rng, dtype = np.random.default_rng(rows), np.dtype(variant.element) if "b" not in variant.element else BFLOAT16
        dims = variant.head_dim, variant.value_dim
        shapes = (rows, dims[0]), (keys, dims[0]), (keys, dims[1])
        self.q, self.k, self.v = (aligned(rng.standard_normal((1, 2, *shape)).astype(dtype)) for shape in shapes)
        self.variant, self.high, self.real = variant, high, np.dtype("f8" if dtype == np.float64 else "f4")
        self.out = aligned(np.full((1, 2, rows, dims[1]), np.nan, self.real))
        self.lse = aligned(np.full((1, 2, rows), np.nan, self.real))

    def call(self) -> np.ndarray:
        q, k, v, out, lse = map(device_array, (self.q, self.k, self.v, self.out, self.lse))
        return pack_call(
            q, 0, [KeyBlock(0, k, v)], None, Finish(out, lse), seen=Diagonals(-FAR, self.high), fresh=True,
            scale=self.q.shape[3] ** -0.5, span_keys=4 * self.variant.block_keys,
        )  # fmt: skip

    def launch(self, variant, call: np.ndarray, *more: np.ndarray, text: str | None = None, seed: int = 0) -> None:
        launch(variant, call, (self.q, self.k, self.v, self.out, self.lse, *more), text=text, seed=seed)

    def check(self) -> None:
        q, k, v = (one.astype("f8") for one in (self.q, self.k, self.v))
        scores = q @ k.swapaxes(2, 3) * q.shape[3] ** -0.5
        scores[:, :, np.arange(k.shape[2]) > np.arange(q.shape[2])[:, None] + self.high] = -np.inf
        weights = np.exp(scores)
        expected = weights @ v / weights.sum(3, keepdims=True)
        error = np.linalg.norm(self.out - expected) / np.linalg.norm(expected)
        assert error <= MOST[self.variant.element]
        np.testing.assert_allclose(self.lse, np.log(weights.sum(3)), rtol=0, atol=2e-6 if self.real == "f4" else 1e-13)


def test_no_kernel_is_left_out() -> None:
    """``test_every_kernel`` runs ``VARIANTS``, and ``test_parts_of_the_keys_are_merged`` the kernel that merges."""
    emulated = {variant.source for variant in (*VARIANTS.values(), merge_variant("float32"))}
    # tests/gpu runs fill_mask.cu, window.cu, and the kernels of operations/.
    assert emulated == {path.name for path in CSRC.glob("*.cu")} - {"fill_mask.cu", "window.cu"}


@pytest.mark.parametrize("high", [FAR, pytest.param(2, marks=pytest.mark.short_ci)], ids=["all keys", "causal"])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "few" else pytest.mark.slow) for name in VARIANTS]
)
def test_every_kernel(name, high) -> None:
    case = Case(VARIANTS[name], *SHAPES.get(name, (37, 150 if "long" in name or "wide" in name else 300)), high)
    case.launch(case.variant, case.call())
    case.check()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "part_keys"), [("few", 768), ("few, float64", 192), ("hopper", 768), ("split", 192), ("forward", 64)]
)
def test_parts_of_the_keys_are_merged(name, part_keys) -> None:
    """Two parts of whole tiles, and a short one in which the diagonal ends."""
    case = Case(VARIANTS[name], 5, 2 * part_keys + part_keys // 4, 2 * part_keys + part_keys // 12)
    room = aligned(np.full(3 * 2 * 5 * 66, np.nan, case.real))
    first, second = in_parts(case.call(), part_keys, room.ctypes.data, case.real.itemsize)
    case.launch(case.variant, first, room)
    assert np.isnan(case.out).all()
    case.launch(merge_variant(case.variant.element), second, room)
    case.check()


@pytest.mark.slow
def test_a_missing_barrier_is_seen() -> None:
    """The tests above can fail for the order in which warps run."""
    case, text = Case(VARIANTS["few, float32"], 5, 300, FAR), flattened("few_plain.cu")
    assert text.count("leave(totals, shared);\n    __syncthreads();") == 1
    broken = text.replace("leave(totals, shared);\n    __syncthreads();", "leave(totals, shared);")
    case.launch(case.variant, case.call())
    case.check()

    def run_broken() -> None:
        for seed in range(9):
            case.launch(case.variant, case.call(), text=broken, seed=seed)
            case.check()

    with pytest.raises(AssertionError):
        run_broken()
