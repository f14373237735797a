"""Outputs of a release keep their coordinates, and its jobs end with them, in HDF5, netCDF and Zarr."""

import json

import numpy as np
import pytest
import xarray as xr
from scipy.special import softmax
from store_coordinates import JOBS, attend, draw_series
from support.command_line import run_command
from support.release_marks import by_release

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

pytestmark = [
    by_release(
        "52b292f", "d7eaeb2", "389a88d", "299b0d4", "ccb3ea6", "ebf2623", "07c8cddf", "28958d4d", "f8de3c24", "6cca8afd"
    ),
    pytest.mark.parametrize("name", JOBS),
    pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification"),
]


def assert_is_finished(path):
    series = draw_series()
    x = series.values
    scores = np.where(np.tri(len(x), dtype=bool), x @ x.T / x.shape[1] ** 0.5, -np.inf)
    expected = series.copy(data=softmax(scores, axis=1) @ x)
    reading = {"engine": "zarr", "consolidated": False} if path.endswith(".zarr") else {"engine": "netcdf4"}
    with xr.open_dataset(path, **reading) as output:
        xr.testing.assert_allclose(output["out"], expected, atol=1e-5)
    np.testing.assert_allclose(cqsa.open(path)["out"], expected, atol=1e-5)
    assert cqsa.verify(path, rows=8).passed


def test_resume_and_verify(unpack, capsys, release, name):
    unpack(f"{release}-coordinates", name)
    suffix = JOBS[name][1]
    assert_is_finished(f"finished{suffix}")
    status = cqsa.status(f"out{suffix}")
    assert 0 < status.done_pairs < status.pairs
    device = [] if this_instruction_set() == "avx2" else ["--device", "cpu"]
    outcome = run_command(capsys, "resume", f"out{suffix}", "--quiet", "--json", *device)
    assert outcome.code == 0, outcome.err
    assert json.loads(outcome.out)["computed_pairs"] == status.pairs - status.done_pairs
    assert_is_finished(f"out{suffix}")


def test_the_released_call_continues_its_job(unpack, release, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(f"{release}-coordinates", name)
    attend(name, "out")
    assert_is_finished(f"out{JOBS[name][1]}")
