"""Arrays with any strides are copied correctly."""

import numpy as np

from cqsa_arrays.storage.base import strides


def test_in_c_order_with_random_strides(monkeypatch):
    monkeypatch.setattr(strides, "TRANSPOSED_BYTES", 64)
    rng = np.random.default_rng(0)
    transposed_count = 0
    for _ in range(200):
        shape = rng.integers(1, 10, rng.integers(1, 6))
        stored = rng.integers(0, 100, shape).astype(rng.choice(["u1", ">i2", "f8"]), order=rng.choice(["C", "F"]))
        array = stored[tuple(slice(None, None, rng.choice([1, 1, 2, -1])) for _ in shape)]
        copy = strides.in_c_order(array)
        assert copy.flags.c_contiguous
        np.testing.assert_array_equal(copy, array, strict=True)
        transposed_count += array.nbytes > 64 and abs(array.strides[0]) < abs(array.strides[-1])
    assert transposed_count >= 30
