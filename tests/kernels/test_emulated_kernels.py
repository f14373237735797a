"""The CUDA kernels themselves, without a GPU: NVRTC compiles them to PTX, which NumPy carries out."""

from __future__ import annotations

from types import SimpleNamespace

import ml_dtypes
import numpy as np
import pytest
from support.ptx.emulated_gpu import compiled_text, emulated_gpu
from support.ptx.ptx_machine import Machine

import cqsa_arrays as cqsa
from cqsa_arrays.calls import repeated
from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.bounds import Diagonals
from cqsa_arrays.kernels.cuda.call import Finish, pack_call
from cqsa_arrays.kernels.cuda.few import few_variant, merge_variant
from cqsa_arrays.kernels.cuda.parts import in_parts
from cqsa_arrays.kernels.cuda.source import flattened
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
        dims = (3, 5) if variant.source == "rows.cu" else (variant.head_dim or 40, variant.value_dim or 40)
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


@pytest.mark.parametrize("high", [FAR, 2], ids=["all keys", "causal"])
@pytest.mark.parametrize("name", VARIANTS)
def test_every_kernel(name, high) -> None:
    case = Case(VARIANTS[name], 37, 150 if "long" in name or "wide" in name else 300, high)
    case.launch(case.variant, case.call())
    case.check()


@pytest.mark.parametrize("name", ["few", "few, float64", "hopper", "split", "simple"])
def test_parts_of_the_keys_are_merged(name) -> None:
    case = Case(VARIANTS[name], 5, 1700, 1600)
    room = aligned(np.full(3 * 2 * 5 * 66, np.nan, case.real))
    first, second = in_parts(case.call(), 768, room.ctypes.data, case.real.itemsize)
    case.launch(case.variant, first, room)
    assert np.isnan(case.out).all()
    case.launch(merge_variant(case.variant.element), second, room)
    case.check()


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


@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_parts_of_the_keys_in_several_chunks(cover, monkeypatch) -> None:
    """Tiles of 256 keys begin with their chunk, and no part may end within one: its keys would count twice."""
    monkeypatch.setattr(repeated, "_KEPT", {})
    rng, score = np.random.default_rng(0), cqsa.gaussian(1.0)
    q, k, v = (rng.standard_normal((1, 1, rows, dim)).astype("f4") for rows, dim in ((384, 2), (2688, 2), (2688, 1)))
    expected = cqsa.attention(q, k, v, score=score, device="cpu")
    with emulated_gpu():
        import cupy

        options = cqsa.Options(cover=cover, chunks=3 if cover == "cqs" else None)
        found = cqsa.attention(*map(cupy.asarray, (q, k, v)), score=score, options=options).get()
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.parametrize(("dtype", "dims"), [("float16", (260, 260)), ("float32", (260, 130)), ("float64", (40, 260))])
@pytest.mark.parametrize("chunks", [None, 3], ids=["finished at once", "with states"])
def test_long_vectors(dtype, dims, chunks, monkeypatch) -> None:
    """Queries and keys in longer tiles, and values slice by slice, whose states are merged."""
    monkeypatch.setattr(repeated, "_KEPT", {})
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((1, 1, 260, dim)).astype(dtype) for dim in (dims[0], dims[0], dims[1]))
    expected = cqsa.attention(*(one.astype("f8") for one in (q, k, v)), causal=True, device="cpu")
    with emulated_gpu():
        found = cqsa.attention(q, k, v, causal=True, device="cuda", options=cqsa.Options(chunks=chunks))
    error = np.linalg.norm(found.astype("f8") - expected) / np.linalg.norm(expected)
    assert error <= 2 * MOST[dtype]


SCORES = {
    "softcap and ALiBi": {"softcap": 3.0, "bias": cqsa.alibi([0.5, 0.25])},
    "formula": {"score": lambda product, query, key: np.tanh(product) - abs(query - key) / 9},
    "mask for each pair": {"mask": np.random.default_rng(1).random((60, 60)) < 0.7},
    "negative scale": {"scale": -0.2},
    "distances": {"score": cqsa.gaussian(4.0)},
}


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("name", SCORES)
def test_scores(name, dtype, monkeypatch) -> None:
    """By the public function: kernels with a hook, and what the launch tells them."""
    monkeypatch.setattr(repeated, "_KEPT", {})
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 2, 60, 32)).astype(dtype)
    expected = cqsa.attention(*(one.astype("f8") for one in (q, k, v)), device="cpu", **SCORES[name])
    with emulated_gpu():
        import cupy

        given = {key: cupy.asarray(one) if isinstance(one, np.ndarray) else one for key, one in SCORES[name].items()}
        found = cqsa.attention(*map(cupy.asarray, (q, k, v)), **given).get()
    error = np.linalg.norm(found.astype("f8") - expected) / np.linalg.norm(expected)
    assert error <= 2 * MOST[dtype]
