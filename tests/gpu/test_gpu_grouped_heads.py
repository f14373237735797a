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
    """In the second layout each batch entry has a launch, unless there is one key head."""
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
    names, options = [f"in.h5:/{name}" for name in "qkv"], Options(cover=cover, durable=True, max_time_s=1e-6)
    call = {"causal": True, "device": "cuda", "out": "out.h5", "options": options}
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*names, memory=least_bytes(*names, **call), **call)
    assert_close(cqsa.resume("out.h5")[...], exact(*written_out(arrays), offset=0)[0])
    assert cqsa.verify("out.h5").passed
