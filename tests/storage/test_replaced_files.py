"""A call refuses an opened array whose description is out of date, although the size and time of its file are not."""

import json
import os
import pickle
from pathlib import Path

import numpy as np
import pytest
import zarr
from support.systems import needs_posix

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((12, 4))
REFUSAL = "has changed since it was opened. Open it again"


@needs_posix("replacing a file that is mapped")
@pytest.mark.parametrize("is_pickled", [False, True])
def test_another_file_of_the_same_size_and_time(tmp_path, is_pickled):
    path = tmp_path / "x.npy"

    def publish(array):
        np.save(tmp_path / "new.npy", array)
        os.utime(tmp_path / "new.npy", (1e9, 1e9))
        os.replace(tmp_path / "new.npy", path)

    publish(X)
    kept = pickle.loads(pickle.dumps(cqsa.open(path))) if is_pickled else cqsa.open(path)
    np.testing.assert_array_equal(kept[:1], X[:1])
    publish(-X)
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        cqsa.rms_norm(kept)
    np.testing.assert_allclose(cqsa.rms_norm(cqsa.open(path)), cqsa.rms_norm(-X))


def test_new_attributes_of_a_zarr_2_array(tmp_path):
    path = str(tmp_path / "x.zarr")
    zarr.create_array(path, data=np.ones((12, 4), "i2"), zarr_format=2, attributes={"scale_factor": 0.5})
    attributes = Path(path, ".zattrs")
    os.utime(attributes, (1e9, 1e9))
    kept = cqsa.open(path)
    attributes.write_text(json.dumps({"scale_factor": 0.25}))
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        cqsa.attention(X, X, kept)
    np.testing.assert_allclose(cqsa.attention(X, X, cqsa.open(path)), 0.25)
