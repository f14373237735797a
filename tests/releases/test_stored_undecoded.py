"""Jobs and outputs of releases that ignored scales and fill values open with the same reading, and with a warning."""

import numpy as np
import pytest
import zarr
from store_undecoded import JOBS, X, zarr_array

import cqsa_arrays as cqsa
from cqsa_arrays.verification.partial import verify_partial


@pytest.mark.parametrize(("release", "name"), [(release, name) for release in JOBS for name in JOBS[release]])
def test_resume_and_verify_warn_of_the_attribute(unpack, caplog, release, name):
    unpack(f"{release}-undecoded", name)
    moved = {"q": "x.h5", "k": "x.h5", "v": "v.h5"} if release == "dc534db" else {}  # it has stored absolute paths
    assert 0 < cqsa.status("out.h5").share < 1
    for step in (
        lambda: cqsa.verify("finished.h5", rows=16, **moved).passed,
        lambda: verify_partial("out.h5", rows=16).passed,
        lambda: cqsa.resume("out.h5", device="cpu").shape,
        lambda: cqsa.verify("out.h5", rows=16).passed,
    ):
        caplog.clear()
        assert step()
        assert caplog.text.count(f"has the attribute {JOBS[release][name][0]}") == 1
    np.testing.assert_allclose(cqsa.open("out.h5").out, cqsa.open("finished.h5").out, 1e-5, 3e-6, equal_nan=False)


def test_later_outputs_are_checked_against_decoded_values(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)
    values = zarr_array({"missing_value": float(X[-1, 0])})
    assert np.isnan(cqsa.attention("x.npy", "x.npy", values, out="out.h5")[...]).any()
    assert cqsa.verify("out.h5", rows=16).mismatches == 0
    zarr.open_array(values).attrs["scale_factor"] = 2
    with pytest.raises(cqsa.StorageError, match="has changed"):
        cqsa.verify("out.h5")
    assert "ignored" not in caplog.text
