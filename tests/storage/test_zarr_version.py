"""zarr-python 2 is refused with the advice to upgrade, before any work."""

import os

import numpy as np
import pytest
import zarr

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((20, 4))


@pytest.mark.parametrize("argument", ["q", "out"])
@pytest.mark.parametrize("is_open", [False, True])
def test_version_2_is_refused(argument, is_open, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    array = zarr.create_array("x.zarr", data=X)
    name = "x.zarr" if argument == "q" else "new.zarr"
    monkeypatch.setattr(zarr, "__version__", "2.18.7")
    with pytest.raises(cqsa.ArgumentError, match=r'2\.18\.7 is installed.*pip install "zarr>=3"'):
        cqsa.attention(**{"q": X, "k": X, "v": X, argument: array if is_open else name})
    assert os.listdir() == ["x.zarr"]
    assert np.array_equal(array[...], X)
