"""A part that lacks the attribute which marks its integers as bfloat16 is not joined with parts that have it."""

import h5py
import ml_dtypes
import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((12, 4)).astype(ml_dtypes.bfloat16)


@pytest.mark.parametrize("bits", ["uint16", "int16"])
@pytest.mark.parametrize("unmarked", [0, 2])
def test_the_refusal_names_the_part_and_its_advice_works(tmp_path, unmarked, bits):
    for number, part in enumerate(np.split(X, 3)):
        with h5py.File(tmp_path / f"shard-{number}.h5", "w") as file:
            file["x"] = part.view(bits)
            if number != unmarked:
                file["x"].attrs["dtype"] = "bfloat16"
    pattern = f"{tmp_path}/shard-*.h5:/x"
    with pytest.raises(cqsa.ArgumentError, match=f"shard-{unmarked}.h5:/x has the type {bits}.*dtype='bfloat16'"):
        cqsa.attention(X, X, pattern)
    with h5py.File(tmp_path / f"shard-{unmarked}.h5", "a") as file:
        file["x"].attrs["dtype"] = "bfloat16"
    np.testing.assert_array_equal(cqsa.attention(X, X, pattern), cqsa.attention(X, X, X))
