"""Few rows against many keys on a GPU: keys are divided among blocks, whose states are merged."""

from __future__ import annotations

import numpy as np
import pytest
from support.cases.gpu_cases import BFLOAT16, assert_close, by_dtype, coarser, exact, host, normal, qkv, sized
from support.cases.kernel_launches import (
    EVERYTHING,
    FAMILIES,
    by_family,
    case,
    close,
    cupy,
    everything,
    intervals,
    kernel_of,
    launch,
    packing,
)

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking.base import FAR

pytestmark = pytest.mark.usefixtures("gpu")
KEYS = 1700


@pytest.fixture
def divided(monkeypatch):
    """Call it with a family and dimensions: its kernel divides keys into parts of 768 then."""

    def divide(family: str, dim: int = 64, value_dim: int = 64):
        kernel = kernel_of(family, dim, value_dim)
        monkeypatch.setattr(kernel, "_part_keys", 768)
        room = cupy.full(sized(1 << 22, 1 << 16), np.nan, "f8" if FAMILIES[family][0] == "float64" else "f4")
        monkeypatch.setattr(kernel, "_partial", {cupy.cuda.get_current_stream().ptr: room})
        return kernel

    return divide


@by_family
@pytest.mark.parametrize("rows", sized([1, 16, 37, 200], [1, 16, 37]))
@pytest.mark.parametrize("kind", ["everything", "random", "some rows see nothing", "causal"])
def test_parts_of_the_keys_are_merged(family, rows, kind, divided):
    divided(family)
    one = case(family, rows=rows, batch=1, heads=2, pieces=((100, KEYS),), query_start=1300, seed=31)
    if kind == "causal":
        out, lse = launch(family, one, mask=packing.Diagonals(-FAR, 3))
        return close(family, one, np.zeros(rows), one.rows + 4, out, lse)
    low, high = everything(one) if kind == "everything" else intervals(one, kind, 5)
    return close(family, one, low, high, *launch(family, one, low=low, high=high))


@pytest.mark.parametrize(
    ("dim", "value_dim"), [(8, 8), (32, 40), (64, 128), (96, 64), (128, 128), (192, 136), (256, 8)], ids=str
)
@pytest.mark.parametrize("family", ["few", "few, bfloat16", "few, float32", "few, float64"])
def test_dimensions_of_few_rows(family, dim, value_dim, divided):
    divided(family, dim, value_dim)
    one = case(family, dim, value_dim, rows=5, pieces=((0, 1536), (1536, 777)), seed=32)
    close(family, one, *everything(one), *launch(family, one, mask=EVERYTHING))


@by_dtype
@pytest.mark.parametrize("rows", [1, 7, 24, 100])
@pytest.mark.parametrize("key_heads", [1, 2, 8])
@pytest.mark.mock_ci(80, 86, 90, cases="2-1-float(16|32)")
def test_attention_of_few_rows_to_many_keys(dtype, rows, key_heads):
    q, k, v = qkv(sized(2, 1), 8, rows, 64, keys=sized(20_000, KEYS), dtype=dtype, seed=33)
    k, v = k[:, :key_heads], v[:, :key_heads]
    found = [host(cqsa.attention(*map(cupy.asarray, (q, k, v)), device="cuda")) for _ in range(sized(3, 2))]
    expected, _ = exact(q, k.repeat(8 // key_heads, 1), v.repeat(8 // key_heads, 1))
    assert_close(found[0], expected, coarser(dtype))
    assert all(np.array_equal(one.view("u1"), found[0].view("u1")) for one in found)


def test_a_value_that_is_not_finite_reaches_the_rows_that_see_it():
    q, k, v = qkv(1, 2, 4, 64, keys=9000, dtype="f2", seed=34)
    v[0, 0, 8999, 3] = np.inf
    mask = cqsa.causal(offset=8996)
    found = host(cqsa.attention(*map(cupy.asarray, (q, k, v)), mask=mask, device="cuda"))
    assert np.isfinite(found[0, 0, :3]).all()
    assert np.isposinf(found[0, 0, 3, 3])
    assert np.isfinite(found[0, 1]).all()


def test_sums_of_many_equal_terms_keep_their_digits():
    keys = sized(1 << 20, 1 << 16)
    k, v = cupy.zeros((1, 1, keys, 64), "f2"), cupy.ones((1, 1, keys, 64), "f2")
    found = cqsa.attention(cupy.zeros((1, 1, 3, 64), "f2"), k, v, dtype="f4")
    np.testing.assert_allclose(host(found), 1, rtol=2e-6)


def test_a_result_of_bfloat16():
    q, k, v = (normal(1, 1, n, 128, dtype=BFLOAT16, seed=n) for n in (2, 7000, 7000))
    found = cqsa.attention(*(cupy.asarray(x.view("u2")).view(BFLOAT16) for x in (q, k, v)))
    assert_close(host(found), exact(q, k, v)[0], BFLOAT16)
