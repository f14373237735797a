"""What must hold for a stopped job and an output that an earlier release began with a wrong reading."""

from pathlib import Path

import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.verification.partial import verify_partial


def assert_is_refused(cause, suffix=".h5", **places):
    """The job "out" is refused and kept. The output "finished" opens, but is not passed. Both errors name ``cause``."""
    out = f"out{suffix}"
    done_pairs = cqsa.status(out).done_pairs
    assert done_pairs
    with pytest.raises(cqsa.StorageError, match=f"{cause}.*restart=True"):
        cqsa.resume(out, device="cpu")
    with pytest.raises(cqsa.StorageError, match=cause):
        verify_partial(out, rows=8)
    assert cqsa.status(out).done_pairs == done_pairs
    assert not Path(out).exists()

    finished = cqsa.open(f"finished{suffix}")
    assert finished["out" if "out" in finished else "dq"][...].size
    with pytest.raises(cqsa.StorageError, match=f"{cause}.*Compute it again"):
        cqsa.verify(f"finished{suffix}", rows=8, **places)


def assert_call_is_refused(repeat_call, suffix=".h5"):
    """The call that began the job "out" does not continue it."""
    done_pairs = cqsa.status(f"out{suffix}").done_pairs
    with pytest.raises((cqsa.ArgumentError, cqsa.StorageError)):
        repeat_call()
    assert cqsa.status(f"out{suffix}").done_pairs == done_pairs
