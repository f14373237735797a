"""Inputs of the host are converted on their way to the GPU; those on it are used as they are."""

import numpy as np
import pytest
from support.cases.dense import assert_close, dense
from support.cases.storage_files import normal

import cqsa_arrays as cqsa


def test_mixed_types(gpu, folder):
    import cupy

    q, k, v = normal((3, 40, 64))
    v, bias = (9 * v).astype("i2"), normal((40, 40), "f8")
    np.save("k.npy", np.asfortranarray(k, ">f4"))
    assert_close(cqsa.attention(cupy.asarray(q), "k.npy", v, bias=bias).get(), dense(q, k, v, bias=bias))
    with pytest.raises(cqsa.ArgumentError, match=r"v: found int16 on a GPU.*astype\('float32'\)"):
        cqsa.attention(q, k, cupy.asarray(v))


def test_vectors(gpu):
    import cupy

    x = normal((40,))
    for _ in range(2):  # repeated calls take a shorter path
        assert_close(cqsa.attention(*[cupy.asarray(x)] * 3).get(), dense(*[x[:, None]] * 3))
