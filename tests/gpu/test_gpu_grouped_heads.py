"""Several query heads use one key head: the same bits as with keys written out for each, and exact in many chunks."""

from __future__ import annotations

import h5py
import numpy as np
import pytest
from support.cases.gpu_cases import assert_close, by_cover, by_dtype, exact, host, least_bytes, normal, sized

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.storage import Layout


def qkv(query_heads: int, key_heads: int, *, batch=2, dtype="f4") -> list[np.ndarray]:
    q = normal(batch, query_heads, sized(700, 300), 64, dtype=dtype)
    return [q, *(normal(batch, key_heads, sized(1111, 411), width, dtype=dtype, seed=width) for width in (64, 48))]


def written_out(arrays: list[np.ndarray]) -> list[np.ndarray]:
    """A key head for every query head."""
    q, *keys = arrays
    return [q, *(np.repeat(array, q.shape[1] // array.shape[1], axis=1) for array in keys)]


@by_dtype
@pytest.mark.parametrize("heads", sized([(8, 2), (8, 1)], [(4, 2), (4, 1)]), ids=str)
@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
@pytest.mark.mock_ci(cases="cupy-bnhd-.*-float16")
def test_the_same_bits_as_with_keys_for_every_head(xp, dtype, layout, heads):
    arrays = qkv(*heads, dtype=dtype)
    out, expected = (
        cqsa.attention(
            *(xp.asarray(np.ascontiguousarray(Layout(layout).physical(array))) for array in given),
            causal=True, layout=layout, device="cpu" if xp is np else "cuda", options=Options(chunks=1),
        )
        for given in (arrays, written_out(arrays))
    )  # fmt: skip
    assert host(out).tobytes() == host(expected).tobytes()
    assert_close(out, Layout(layout).physical(exact(*written_out(arrays), offset=0)[0]))


FEW_ROWS = {
    "plain": lambda xp, shape: {},
    "softcap": lambda xp, shape: {"softcap": 2.0},
    "alibi": lambda xp, shape: {"bias": cqsa.alibi(np.linspace(0.01, 0.3, shape[1]), offset=70)},
    "scales": lambda xp, shape: {"scale": np.linspace(0.1, 0.3, shape[1])},
    "tokens": lambda xp, shape: {"score": lambda product, query: product * (1 + query)},
    "gaussian": lambda xp, shape: {"score": cqsa.gaussian(3.0)},
    "bias": lambda xp, shape: {"bias": xp.asarray(normal(*shape))},
    "bias of rows": lambda xp, shape: {"bias": xp.asarray(normal(*shape[2:]))},
    "mask": lambda xp, shape: {"mask": xp.asarray(normal(*shape) > 0)},
    "padding": lambda xp, shape: {"mask": xp.asarray(normal(shape[0], 1, 1, shape[3]) > 0)},
}


@pytest.mark.parametrize("name", FEW_ROWS)
@pytest.mark.parametrize("tokens", [1, 3])
@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
@pytest.mark.parametrize("dtype", ["f2", "f4"])
@pytest.mark.mock_ci(cases="f2-bhnd-3-(softcap|tokens|mask|bias of rows)|f2-bnhd-(1-alibi|1-mask|3-plain)")
def test_few_rows_get_the_numbers_of_their_own_heads_and_tokens(gpu, dtype, layout, tokens, name):
    """Some of these calls fold the query heads of a key head into the rows of one head, and others must not."""
    cupy = pytest.importorskip("cupy")
    arrays = [normal(2, heads, count, 32, dtype=dtype, seed=heads) for heads, count in ((6, tokens), (2, 80))]
    q, k = (np.ascontiguousarray(Layout(layout).physical(array)) for array in arrays)
    pairs = 2, 6, tokens, 80
    out = cqsa.attention(*map(cupy.asarray, (q, k, k)), layout=layout, **FEW_ROWS[name](cupy, pairs))
    wide = [array.astype("f8") for array in (q, k, k)]
    assert_close(out, cqsa.attention(*wide, layout=layout, device="cpu", **FEW_ROWS[name](np, pairs)))


@by_dtype
@by_cover
def test_arrays_on_the_host_in_many_chunks(gpu, dtype, cover):
    arrays = qkv(6, 3, dtype=dtype)
    call = {"mask": cqsa.causal(300), "device": "cuda", "options": Options(cover=cover)}
    memory = least_bytes(*arrays, **call)
    assert len(cqsa.plan(*arrays, memory=memory, **call).groups) == 6
    assert_close(cqsa.attention(*arrays, memory=memory, **call), exact(*written_out(arrays), offset=300)[0])


@by_cover
@pytest.mark.mock_ci
def test_a_stopped_job_of_files_goes_on(gpu, folder, cover):
    arrays = qkv(6, 3, batch=1, dtype="f2")
    with h5py.File("in.h5", "w") as file:
        file.update(dict(zip("qkv", arrays, strict=True)))
    names, options = [f"in.h5:/{name}" for name in "qkv"], Options(cover=cover, durable=True, max_time=1e-6)
    call = {"causal": True, "device": "cuda", "out": "out.h5", "options": options}
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*names, memory=least_bytes(*names, **call), **call)
    assert_close(cqsa.resume("out.h5")[...], exact(*written_out(arrays), offset=0)[0])
    assert cqsa.verify("out.h5").passed
