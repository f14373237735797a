"""The references of gradients and column sums read the stored statistics, but do not believe a NaN among them."""

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa


@pytest.mark.parametrize(("function", "names"), [(cqsa.column_sums, "qk"), (cqsa.attention_backward, "qkvg")])
def test_an_output_of_nothing_but_nan_fails_unless_a_key_is_nan(function, names, tmp_path):
    arrays = dict(zip("qkvg", np.random.default_rng(0).standard_normal((4, 40, 4), "float32"), strict=True))
    verdicts = []
    for number, key_element in enumerate([0.0, np.nan]):
        arrays["k"][3, 0] = key_element
        inputs, out = tmp_path / f"in{number}.h5", tmp_path / f"out{number}.h5"
        with h5py.File(inputs, "w") as file:
            file.update(arrays)
        function(*(f"{inputs}:/{name}" for name in names), out=out)
        with h5py.File(out, "r+") as file:
            for array in file.values():
                array[...] = np.nan
        verdicts.append(cqsa.verify(out).verdict)
    assert verdicts == ["failed", "undetermined"]
