"""Whole calls with arrays on a GPU are launches alone: the same bits, on the caller's stream, without growing."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import DTYPES, device_free, host, qkv, sized
from support.whole_calls import as_whole, assert_same_both_ways, operation_calls

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy", reason="CuPy is not installed")
pytestmark = pytest.mark.usefixtures("gpu")


def bits(array) -> bytes:
    return host(array).tobytes()


CASES = [
    {}, {"causal": True}, {"mask": cqsa.window(20, 5)}, {"scale": 0.3, "softcap": 5.0}, {"layout": "bnhd"},
    {"mask": cqsa.causal(1) & cqsa.lengths(40)}, {"mask": cqsa.window(4, 0) | cqsa.global_tokens(2)},
]  # fmt: skip


@pytest.mark.parametrize("options", CASES, ids=str)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("shape", [(2, sized(4, 2), 70, 64, 70), (1, sized(8, 2), 3, 32, sized(5000, 1700))], ids=str)
@pytest.mark.mock_ci(cases=".*-float16-{('causal': True)?}")
def test_the_same_bits_as_the_engine(dtype, shape, options) -> None:
    batch, heads, rows, dim, keys = shape
    arrays = [cupy.asarray(x) for x in qkv(batch, heads, rows, dim, keys=keys, dtype=dtype)]
    if "layout" in options:
        arrays = [x.swapaxes(1, 2) for x in arrays]
    assert_same_both_ways(cqsa.attention, *arrays, **options)
    out = cupy.empty_like(arrays[0])
    assert cqsa.attention(*arrays, out=out, **options) is out
    assert bits(out) == bits(cqsa.attention(*arrays, **options))


@pytest.mark.mock_ci
def test_statistics_and_lse_of_entries_that_see_some_keys_or_none() -> None:
    q, k, v = map(cupy.asarray, qkv(2, 2, 3, 32, keys=40, dtype=np.dtype("f2")))
    assert_same_both_ways(cqsa.statistics, q, k[:, :1], v[:, :1], mask=cqsa.lengths([30, 0]))
    assert_same_both_ways(cqsa.log_sum_exp, q, k, mask=cqsa.lengths([30, 0]))


@pytest.mark.mock_ci
@pytest.mark.skipif(not mock_cuda.enabled(), reason="only the mock counts calls")
@pytest.mark.parametrize(("cached", "launches"), [(40, 1), (1600, 2)])
@pytest.mark.parametrize("mask", [cqsa.causal, cqsa.lengths, lambda _: None])
def test_a_growing_cache_neither_plans_nor_waits(cached, launches, mask) -> None:
    q, k, v = map(cupy.asarray, qkv(1, 1, 1, 32, keys=cached + 3, dtype=np.dtype("f2")))
    with as_whole():
        for keys in (cached * 2 // 3, *range(cached, cached + 4)):  # a cached call may have had fewer launches
            cqsa.attention(q, k[:, :, :keys], v[:, :, :keys], mask=mask(keys - 1))
            if keys == cached:  # the first call loads and tests the kernel
                mock_cuda.calls.clear()
    assert mock_cuda.calls["cuLaunchKernel"] == 3 * launches
    assert not [name for name in mock_cuda.calls if name.endswith(("Synchronize", "Malloc", "Free", "Memcpy"))]


@pytest.mark.mock_ci(cases="backward, padded|column_sums|top_k|linear_attention|linear")
@pytest.mark.parametrize("name", operation_calls())
def test_every_operation_makes_no_streams_allocations_or_waits(name) -> None:
    function, arguments, keywords = operation_calls("f2", cupy.asarray)[name]
    keywords["options"] = cqsa.Options(sync=False, host_memory="1GiB", check_inputs="full")
    assert_same_both_ways(function, *arguments, **keywords)
    if mock_cuda.enabled():  # only the mock counts calls
        with as_whole():
            function(*arguments, **keywords)  # the executor has emptied CuPy's pool
            mock_cuda.calls.clear()
            function(*arguments, **keywords)
        assert mock_cuda.calls["cuLaunchKernel"]
        assert not [
            call for call in mock_cuda.calls if re.search("Synchronize|Malloc|Alloc|Free|StreamCreate|Memcpy$", call)
        ]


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
    expected = bits(cqsa.attention(q, k, v))
    stream = cupy.cuda.Stream(non_blocking=True)
    with stream:
        late = cupy.zeros(sized((4096, 4096), (1, 1)), "f4")
        for _ in range(sized(20, 0)):  # the mock delays all work by itself
            late = late @ late
        moved = q + late[0, 0]  # only after the products
        found = cqsa.attention(moved, k, v)
    stream.synchronize()
    assert bits(found) == expected


@pytest.mark.whole_gpu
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
