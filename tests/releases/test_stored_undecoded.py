"""Jobs of releases that ignored scales and fill values must start over."""

import numpy as np
import pytest
import zarr
from misread_jobs import assert_is_refused
from store_undecoded import JOBS, X, zarr_array

import cqsa_arrays as cqsa


@pytest.mark.parametrize(("release", "name"), [(release, name) for release in JOBS for name in JOBS[release]])
def test_a_job_is_refused_and_its_output_not_passed(unpack, release, name):
    unpack(f"{release}-undecoded", name)
    moved = {"q": "x.h5", "k": "x.h5", "v": "v.h5"} if release == "dc534db" else {}  # it has stored absolute paths
    attribute, _ = JOBS[release][name]
    assert_is_refused(attribute, **moved)


def test_later_outputs_are_checked_against_decoded_values(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)
    values = zarr_array({"missing_value": float(X[-1, 0])})
    assert np.isnan(cqsa.attention("x.npy", "x.npy", values, out="out.h5")[...]).any()
    assert cqsa.verify("out.h5", rows=16).mismatches == 0
    zarr.open_array(values).attrs["scale_factor"] = 2
    with pytest.raises(cqsa.StorageError, match="has changed"):
        cqsa.verify("out.h5")
