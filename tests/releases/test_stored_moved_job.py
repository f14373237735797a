"""What a release has moved from the CPU to a GPU is still verified with the tolerances of a GPU."""

import h5py
import pytest

import cqsa_arrays as cqsa

pytestmark = pytest.mark.parametrize(
    "release", [*(pytest.param(release, marks=pytest.mark.slow) for release in ("299b0d4", "ccb3ea6")), "ebf2623"]
)


def test_the_output_verifies_only_because_it_names_the_gpu(unpack, release):
    unpack(f"{release}-moved", "moved")
    assert cqsa.verify("finished.h5").passed
    with h5py.File("finished.h5", "r+") as file:
        del file.attrs["moved_to"]
    assert not cqsa.verify("finished.h5").passed


def test_the_job_ends_on_the_cpu_and_keeps_its_note(unpack, release):
    unpack(f"{release}-moved", "moved")
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    cqsa.resume("out.h5", device="cpu")
    with h5py.File("out.h5") as file:
        assert file.attrs["moved_to"] == "cuda:0"
        assert cqsa.__version__ in file.attrs["versions"]
    assert cqsa.verify("out.h5").passed
