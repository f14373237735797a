"""A copy has the calendar and all the arrays of its source."""

import h5py
import numpy as np
import pytest
import zarr
from support.command_line import run_without_trial

import cqsa_arrays as cqsa


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("source", ["t0.h5:/t", "t?.h5:/t", "t.zarr"])
@pytest.mark.parametrize("calendar", ["proleptic_gregorian", "standard", "noleap"])
def test_a_copy_keeps_its_calendar(calendar, source, capsys):
    attributes = {"units": "days since 0001-01-01", "calendar": calendar}
    for number in range(2):
        with h5py.File(f"t{number}.h5", "w") as file:
            file.create_dataset("t", data=[737500.0 + number]).attrs.update(attributes)
    zarr.create_array("t.zarr", data=np.array([737500.0]), attributes=attributes)
    assert run_without_trial(capsys, "convert", "--q", source, "-o", "copy.h5").code == 0
    with h5py.File("copy.h5") as file:
        assert {name: file["q"].attrs[name] for name in attributes} == attributes


def test_parts_with_an_array_that_the_first_lacks_are_refused(capsys):
    x = np.arange(12.0).reshape(6, 2)
    np.savez("part0.npz", q=x[:3])
    np.savez("part1.npz", q=x[3:], v=x[3:])
    done = run_without_trial(capsys, "convert", "part*.npz", "-o", "copy.h5")
    assert (done.code, "--q 'PATTERN:/q'" in done.err) == (2, True)
    assert run_without_trial(capsys, "convert", "--q", "part*.npz:/q", "-o", "copy.h5").code == 0
    np.testing.assert_array_equal(cqsa.open("copy.h5:/q")[...], x)


@pytest.mark.parametrize("dtype", ["i8", "u8"])
def test_integers_are_not_rounded_unless_a_type_is_named(dtype, capsys, tmp_path):
    seconds = np.arange(1_700_000_000, 1_700_000_020, dtype=dtype)[:, None] * 10**9  # float64 holds these
    np.save("t.npy", seconds + 1)
    done = run_without_trial(capsys, "convert", "t.npy", "-o", "copy.npy")
    assert (done.code, "--dtype same" in done.err, len(list(tmp_path.iterdir()))) == (2, True, 1)
    assert run_without_trial(capsys, "convert", "t.npy", "-o", "copy.npy", "--dtype", "same").code == 0
    assert (np.load("copy.npy") == seconds + 1).all()
    assert run_without_trial(capsys, "convert", "t.npy", "-o", "rounded.npy", "--dtype", "float64").code == 0
    np.save("t.npy", seconds)
    assert run_without_trial(capsys, "convert", "t.npy", "-o", "exact.npy").code == 0
