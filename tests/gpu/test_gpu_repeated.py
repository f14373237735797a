"""Repeated calls with arrays on a GPU are launches alone: the same bits, on the caller's stream, without growing."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from support.cases.gpu_cases import DTYPES, device_free, host, qkv, sized

import cqsa_arrays as cqsa
from cqsa_arrays.calls import repeated

cupy = pytest.importorskip("cupy", reason="CuPy is not installed")
pytestmark = pytest.mark.usefixtures("gpu")


@pytest.fixture(autouse=True)
def nothing_kept(monkeypatch):
    monkeypatch.setattr(repeated, "_KEPT", {})


def bits(array) -> bytes:
    return host(array).tobytes()


def again(*arrays, **options):
    """The result of a call that is certainly a repeated one."""
    cqsa.attention(*arrays, **options)
    ((compute, _),) = repeated._KEPT.values()
    assert compute is not None, "not prepared"
    return cqsa.attention(*arrays, **options)


CASES = [
    {}, {"causal": True}, {"mask": cqsa.window(20, 5)}, {"scale": 0.3, "softcap": 5.0}, {"layout": "bnhd"},
    {"mask": cqsa.causal(1) & cqsa.lengths(40)},
]  # fmt: skip


@pytest.mark.parametrize("options", CASES, ids=str)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("shape", [(2, sized(4, 2), 70, 64, 70), (1, sized(8, 2), 3, 32, sized(5000, 1700))], ids=str)
@pytest.mark.mock_ci(cases=".*-float16-{('causal': True)?}")
def test_the_same_bits_as_the_first_call(dtype, shape, options) -> None:
    batch, heads, rows, dim, keys = shape
    first, second = (
        [cupy.asarray(x) for x in qkv(batch, heads, rows, dim, keys=keys, dtype=dtype, seed=s)] for s in (1, 5)
    )
    if "layout" in options:
        first, second = ([x.swapaxes(1, 2) for x in every] for every in (first, second))
    expected = cqsa.attention(*second, **options)
    repeated._KEPT.clear()
    again(*first, **options)
    found = cqsa.attention(*second, **options)
    assert found.shape == expected.shape
    assert bits(found) == bits(expected)
    out = cupy.full(found.shape, np.nan, "f4").astype(found.dtype)
    assert again_into(out, first, second, options) is out
    assert bits(out) == bits(expected)


def again_into(out, first, second, options):
    for arrays in (first, second):
        cqsa.attention(*arrays, out=out, **options)
    return cqsa.attention(*second, out=out, **options)


@pytest.mark.mock_ci
def test_an_output_that_is_an_input_is_still_refused() -> None:
    q, k, v = map(cupy.asarray, qkv(1, 2, 40, 32))
    out = cupy.empty_like(q)
    for _ in range(3):
        cqsa.attention(q, k, v, out=out)
    with pytest.raises(cqsa.ArgumentError, match="out"):
        cqsa.attention(q, k, v, out=q)


@pytest.mark.mock_ci
def test_work_is_on_the_current_stream() -> None:
    q, k, v = map(cupy.asarray, qkv(1, 2, 400, 64))
    expected = bits(again(q, k, v))
    stream = cupy.cuda.Stream(non_blocking=True)
    with stream:
        late = cupy.zeros(sized((4096, 4096), (1, 1)), "f4")
        for _ in range(sized(20, 0)):  # the mock delays all work by itself
            late = late @ late
        moved = q + late[0, 0]  # only after the products
        found = cqsa.attention(moved, k, v)
    stream.synchronize()
    assert bits(found) == expected


def test_threads_and_thousands_of_calls_without_a_leak() -> None:
    cases = [
        [cupy.asarray(x) for x in qkv(1, sized(4, 1), 16 + i, 64, keys=sized(4000, 1600), seed=i)] for i in range(4)
    ]
    expected = [bits(cqsa.attention(*case)) for case in cases]

    def repeat(i: int) -> bool:
        with cupy.cuda.Stream(non_blocking=True) as stream:
            found = [cqsa.attention(*cases[i % 4]) for _ in range(sized(500, 3))]
            stream.synchronize()
            return all(bits(one) == expected[i % 4] for one in found[::50])

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(repeat, range(8)))
        before = device_free()
        assert all(pool.map(repeat, range(8)))
        assert before - device_free() <= sized(4 << 20, 0)
