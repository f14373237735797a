"""Inputs of other types are converted block by block, whether they are on the host or on the GPU."""

import numpy as np
from support.cases.dense import assert_close, dense
from support.cases.storage_files import normal

import cqsa_arrays as cqsa


def test_mixed_types(gpu, folder):
    import cupy

    q, k, v = normal((3, 40, 64))
    v, bias = (9 * v).astype("i2"), normal((40, 40), "f8")
    np.save("k.npy", np.asfortranarray(k, ">f4"))
    assert_close(cqsa.attention(cupy.asarray(q), "k.npy", v, bias=bias).get(), dense(q, k, v, bias=bias))
    with cupy.cuda.Stream(non_blocking=True):
        out = cqsa.attention(q, k, cupy.asarray(v).copy(), bias=cupy.asarray(bias).copy())
    assert_close(out, dense(q, k, v, bias=bias))


def test_integers(gpu):
    import cupy

    for x in normal((2, 20, 4)).astype("i4"):  # repeated calls take a shorter path
        assert_close(cqsa.attention(*[cupy.asarray(x)] * 3).get(), dense(x, x, x), 1e-13)


def test_vectors(gpu):
    import cupy

    x = normal((40,))
    for _ in range(2):  # repeated calls take a shorter path
        assert_close(cqsa.attention(*[cupy.asarray(x)] * 3).get(), dense(*[x[:, None]] * 3))
