"""The CUDA kernels themselves, without a GPU: NVRTC compiles them to PTX, which NumPy carries out."""

from __future__ import annotations

import importlib
from types import SimpleNamespace

import ml_dtypes
import numpy as np
import pytest
from support.ptx.emulated_gpu import compiled_text, emulated_gpu
from support.ptx.ptx_machine import Machine

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.bounds import Diagonals
from cqsa_arrays.kernels.cuda.call import Finish, pack_call
from cqsa_arrays.kernels.cuda.few import few_variant, merge_variant
from cqsa_arrays.kernels.cuda.parts import in_parts
from cqsa_arrays.kernels.cuda.source import HERE, flattened
from cqsa_arrays.kernels.cuda.variants import choose_variant, rows_variant, simple_variant
from cqsa_arrays.scoring.mask import FAR

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
# Relative Frobenius error.
MOST = {"float16": 3e-4, "bfloat16": 3e-3, "float32": 1e-6, "float64": 1e-14}
AMPERE, HOPPER = (8, 0), (9, 0)
VARIANTS = {
    "half": choose_variant("float16", 64, 64, AMPERE, split=True),
    "half, long": choose_variant("bfloat16", 192, 96, AMPERE, split=True),
    "hopper": choose_variant("float16", 64, 64, HOPPER, split=True, aligned=True),
    "hopper, long": choose_variant("bfloat16", 128, 128, HOPPER, split=True, aligned=True),
    "split": choose_variant("float32", 64, 64, HOPPER, split=True),
    "split_wide": choose_variant("float32", 192, 192, HOPPER, split=True),
    "single": choose_variant("float32", 64, 64, HOPPER, split=False),
    "double": choose_variant("float64", 64, 64, HOPPER, split=True),
    "simple": simple_variant("float32"),
    "rows": rows_variant("float32", 3, 5),
    "few": few_variant("float16", 64, 64, 5),
    "few, long": few_variant("bfloat16", 128, 128, 20),
    "few, float32": few_variant("float32", 64, 64, 7),
    "few, float64": few_variant("float64", 64, 64, 1),
}
# Rows and keys for the kernels with small tiles, which take the emulator many steps for each key.
SHAPES = {"simple": (9, 70), "few, float32": (11, 300), "few, float64": (3, 150)}


def aligned(array: np.ndarray) -> np.ndarray:
    memory = np.zeros(array.nbytes + 64, np.uint8)
    start = -memory.ctypes.data % 64
    copy = memory[start : start + array.nbytes].view(array.dtype).reshape(array.shape)
    copy[...] = array
    return copy


def device_array(array: np.ndarray) -> SimpleNamespace:
    """What ``pack_call`` asks of a CuPy array."""
    return SimpleNamespace(
        data=SimpleNamespace(ptr=array.ctypes.data), shape=array.shape, strides=array.strides, dtype=array.dtype,
        itemsize=array.itemsize,
    )  # fmt: skip


class Case:
    """Two heads of a few rows, which see ``keys`` keys, and what a kernel makes of them."""

    def __init__(self, variant, rows: int, keys: int, high: int) -> None:
        rng, dtype = np.random.default_rng(rows), np.dtype(variant.element) if "b" not in variant.element else BFLOAT16
        dims = (variant.head_dim or 9, variant.value_dim or 40)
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
        entry, arrays = call[0], (self.q, self.k, self.v, self.out, self.lse, *more)
        blocks = (
            -(-int(entry["query_tokens"]) // variant.block_rows) * int(entry["heads"]) * max(1, int(entry["parts"]))
        )
        Machine(
            compiled_text(variant, text), blocks, variant.threads, variant.shared_bytes, call.tobytes(),
            arrays=[(one.ctypes.data, one.ctypes.data + one.nbytes) for one in arrays],
            random=np.random.default_rng(seed),
        ).run()  # fmt: skip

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
    assert emulated == {path.name for path in HERE.rglob("*.cu")}
    assert {source for source, *_ in SCORED} == emulated - {"merge.cu"}


@pytest.mark.parametrize("high", [FAR, 2], ids=["all keys", "causal"])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "few" else pytest.mark.slow) for name in VARIANTS]
)
def test_every_kernel(name, high) -> None:
    case = Case(VARIANTS[name], *SHAPES.get(name, (37, 150 if "long" in name or "wide" in name else 300)), high)
    case.launch(case.variant, case.call())
    case.check()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "part_keys"), [("few", 768), ("few, float64", 192), ("hopper", 768), ("split", 192), ("simple", 32)]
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
    assert text.count("if (__syncthreads_or(!leave(totals, shared)))") == 1
    broken = text.replace("if (__syncthreads_or(!leave(totals, shared)))", "if (!leave(totals, shared))")
    case.launch(case.variant, case.call())
    case.check()

    def run_broken() -> None:
        for seed in range(9):
            case.launch(case.variant, case.call(), text=broken, seed=seed)
            case.check()

    with pytest.raises(AssertionError):
        run_broken()


@pytest.mark.slow
@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_parts_of_the_keys_in_several_chunks(cover) -> None:
    """Tiles of 256 keys begin with their chunk, and no part may end within one: its keys would count twice."""
    rng, score = np.random.default_rng(0), cqsa.gaussian(1.0)
    q, k, v = (rng.standard_normal((1, 1, rows, dim)).astype("f4") for rows, dim in ((384, 2), (2688, 2), (2688, 1)))
    expected = cqsa.attention(q, k, v, score=score, device="cpu")
    with emulated_gpu():
        import cupy

        options = cqsa.Options(cover=cover, chunks=3 if cover == "cqs" else None)
        found = cqsa.attention(*map(cupy.asarray, (q, k, v)), score=score, options=options).get()
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.slow
# Slices are addressed by the sizes of values, states and output. These differ only for float16, which goes both ways.
@pytest.mark.parametrize(
    ("dtype", "dims", "chunks"),
    [
        ("float16", (260, 260), None),
        ("float16", (260, 260), 3),
        ("float32", (260, 130), None),
        ("float64", (40, 260), None),
    ],
    ids=str,
)
def test_long_vectors(dtype, dims, chunks) -> None:
    """Queries and keys in longer tiles, and values slice by slice, whose states are merged."""
    rng, tokens = np.random.default_rng(0), 260 if chunks else 70
    q, k, v = (rng.standard_normal((1, 1, tokens, dim)).astype(dtype) for dim in (dims[0], dims[0], dims[1]))
    expected = cqsa.attention(*(one.astype("f8") for one in (q, k, v)), causal=True, device="cpu")
    with emulated_gpu():
        found = cqsa.attention(q, k, v, causal=True, device="cuda", options=cqsa.Options(chunks=chunks))
    error = np.linalg.norm(found.astype("f8") - expected) / np.linalg.norm(expected)
    assert error <= 2 * MOST[dtype]


SCORES = {
    "softcap and ALiBi": {"softcap": 3.0, "bias": cqsa.alibi([0.5, 0.25])},
    "formula": {"score": lambda product, query, key: np.tanh(product) - abs(query - key) / 9},
    "mask for each pair": {"mask": np.random.default_rng(1).random((70, 60)) < 0.7},
    "negative scale": {"scale": -0.2},
    "distances": {"score": cqsa.gaussian(4.0)},
}
# Kernel, score, and the type, rows and dimension that select the kernel. Each kernel applies hooks in code of its own,
# and each hook is compiled for float32 and float64.
SCORED = [
    ("hopper.cu", "softcap and ALiBi", "float16", 70, 32),
    ("half.cu", "mask for each pair", "float16", 70, 20),
    ("few.cu", "formula", "float16", 9, 32),
    ("split.cu", "formula", "float32", 70, 32),
    ("split_wide.cu", "mask for each pair", "float32", 70, 136),
    ("single.cu", "distances", "float32", 70, 40),
    ("double.cu", "mask for each pair", "float64", 70, 32),
    ("few_plain.cu", "softcap and ALiBi", "float64", 3, 32),
    ("few_plain.cu", "formula", "float64", 2, 32),
    ("rows.cu", "distances", "float16", 70, 8),
    ("simple.cu", "distances", "float64", 9, 20),
    ("simple.cu", "negative scale", "float16", 9, 8),
]


@pytest.mark.slow
@pytest.mark.parametrize(("source", "name", "dtype", "rows", "dim"), SCORED)
def test_scores(source, name, dtype, rows, dim, monkeypatch) -> None:
    """By the public function: kernels with a hook, and what the launch tells them."""
    rng, loaded = np.random.default_rng(0), set()
    q, k, v = (rng.standard_normal((1, 2, tokens, dim)).astype(dtype) for tokens in (rows, 60, 60))
    expected = cqsa.attention(*(one.astype("f8") for one in (q, k, v)), device="cpu", **SCORES[name])
    with emulated_gpu():
        import cupy

        kernel = importlib.import_module("cqsa_arrays.kernels.cuda.kernel")
        monkeypatch.setattr(kernel, "flattened", lambda file: loaded.add(file) or flattened(file))
        given = {key: cupy.asarray(one) if isinstance(one, np.ndarray) else one for key, one in SCORES[name].items()}
        found = cqsa.attention(*map(cupy.asarray, (q, k, v)), **given).get()
    assert loaded == {source}
    error = np.linalg.norm(found.astype("f8") - expected) / np.linalg.norm(expected)
    assert error <= 2 * MOST[dtype]
