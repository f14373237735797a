"""The outputs, unfinished jobs and pickles that a release has made of patches and grid windows keep working."""

import json
import os
import pickle
from pathlib import Path

import numpy as np
import pytest
import xarray as xr
from store_grids import JOBS, JOBS_OF_0_7, attend_small_grid, cells, pickled_values, plan_of, settings_of, small_grid
from store_pickles import X
from store_release import STORED
from support.cases.patch_cases import rows_by_numpy
from support.command_line import run_command
from support.release_marks import marks_of

import cqsa_arrays as cqsa
from cqsa_arrays.calls.resumable.control import results_in
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.verification.partial import verify_partial

JOBS_BY_RELEASE = {
    "d7eaeb2": JOBS_OF_0_7,
    "389a88d": JOBS,
    "299b0d4": JOBS,
    "ccb3ea6": JOBS,
    "ebf2623": JOBS,
    "07c8cddf": JOBS,
    "28958d4d": JOBS,
    "f8de3c24": JOBS,
    "6cca8afd": JOBS,
}
EVERY_JOB = [
    pytest.param(release, name, marks=marks_of(release)) for release, jobs in JOBS_BY_RELEASE.items() for name in jobs
]
WITH_FILES = [case for case in EVERY_JOB if JOBS[case.values[1]].has_files]
every_release = pytest.mark.parametrize("release", JOBS_BY_RELEASE)


def arrays_in(path):
    results = results_in(path)
    return [array[...] for array in (results if isinstance(results, tuple) else (results,))]


def squared_distances(indices):
    """Return the exact distances of the keys that the job "top_k" has found. Its cells are whole numbers."""
    rows = rows_by_numpy(cells(dtype="int64"), 3, edges=("reflect", "reflect", "wrap"))
    keys = rows[indices.reshape(len(rows), -1)]
    return np.square(keys - rows[:, None]).sum(axis=-1)


def assert_is_finished(name):
    suffix = JOBS[name].suffix
    for resumed, expected in zip(arrays_in(f"out{suffix}"), arrays_in(f"finished{suffix}"), strict=True):
        assert np.isnan(expected).mean() <= (0.3 if JOBS[name].has_gaps else 0)
        if name == "top_k" and expected.dtype.kind == "i" and this_instruction_set() != "avx2":
            # Rounding decides between keys at the same distance, and it differs from that of the stored output.
            np.testing.assert_array_equal(squared_distances(resumed), squared_distances(expected))
            assert (resumed.dtype, resumed.shape) == (expected.dtype, expected.shape)
            assert (resumed >= 0).all()
            assert (resumed[..., 0] != resumed[..., 1]).all()
            continue
        tolerance = 4e-3 if expected.dtype == np.float16 else 1e-5
        np.testing.assert_allclose(resumed, expected, rtol=tolerance, atol=tolerance, strict=True)
    if suffix in (".nc", ".zarr"):
        reading = {"engine": "zarr", "consolidated": False} if suffix == ".zarr" else {"engine": "netcdf4"}
        reading["decode_coords"] = "all"  # a finished output of 0.8.0 does not mark its cell bounds as coordinates
        with xr.open_dataset(f"out{suffix}", **reading) as resumed:
            xr.testing.assert_allclose(resumed, xr.load_dataset(f"finished{suffix}", **reading), atol=1e-5)
    assert not [path for path in os.listdir() if path.endswith((".job", ".part", ".passes"))]


@pytest.mark.parametrize(("release", "name"), WITH_FILES)
def test_resume_and_verify(unpack, capsys, release, name):
    unpack(f"{release}-grids", name)
    suffix = JOBS[name].suffix
    out = f"out{suffix}"
    assert cqsa.verify(f"finished{suffix}", rows=8).passed
    status = cqsa.status(out)
    assert 0 < status.done_pairs < status.pairs

    device = [] if this_instruction_set() == "avx2" else ["--device", "cpu"]
    outcome = run_command(capsys, "resume", out, "--quiet", "--json", *device)

    assert outcome.code == 0, outcome.err
    assert "budget" not in outcome.err
    assert json.loads(outcome.out)["computed_pairs"] == status.pairs - status.done_pairs
    assert_is_finished(name)
    assert cqsa.verify(out, rows=8).passed


@every_release
@pytest.mark.parametrize("name", ["sliding", "rectangular"])
def test_the_committed_rows_of_a_job_verify(unpack, release, name):
    unpack(f"{release}-grids", name)
    assert verify_partial("out.h5").passed


@pytest.mark.parametrize(("release", "name"), EVERY_JOB)
def test_the_released_call_continues_its_job_and_fits_its_budget(unpack, release, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(f"{release}-grids", name)
    call = JOBS[name].call()
    memory = json.loads(Path("memory.json").read_text())
    assert plan_of(call, memory=memory, **settings_of(name, "new"))
    call(memory=memory, **settings_of(name, "out"))
    assert_is_finished(name)


def stored_values(release):
    return pickle.loads((STORED / f"{release}-grids.pickle").read_bytes())


@every_release
def test_pickled_patches_have_their_rows(release):
    patches = stored_values(release)["patches"]
    grid = small_grid()
    expected = {
        "reflect": rows_by_numpy(grid, 3),
        "wrap": rows_by_numpy(grid, (1, 3, 5), edges=("reflect", "wrap", "wrap")).astype("float32"),
        "channels": rows_by_numpy(grid, 3, axes=(0, 2)),
        "xarray": rows_by_numpy(grid, 3, axes=(1, 2)),
    }
    if release != "d7eaeb2":
        expected["fill"] = rows_by_numpy(np.where(grid > 3, grid, -1), 3)
        expected["five axes"] = rows_by_numpy(grid.reshape(3, 2, 2, 1, 5), (1, 1, 3, 1, 3))
    assert patches.keys() == expected.keys()
    for name, rows in patches.items():
        np.testing.assert_array_equal(pickle.loads(pickle.dumps(rows))[...], expected[name], strict=True)
        assert repr(rows) == repr(pickled_values()["patches"][name])
        is_present = grid.ravel() > 3 if name == "fill" else slice(None)
        present = expected[name][is_present]
        sums = np.ravel(cqsa.log_sum_exp(rows, rows, device="cpu"))
        np.testing.assert_allclose(sums[is_present], cqsa.log_sum_exp(present, present, device="cpu"), 1e-5)


@every_release
def test_pickled_patches_of_a_file_have_their_rows(release, tmp_path, monkeypatch):
    content, rows = stored_values(release)["file"]
    monkeypatch.chdir(tmp_path)
    Path("x.h5").write_bytes(content)
    os.utime("x.h5", (0, 0))
    np.testing.assert_array_equal(rows[...], rows_by_numpy(X, 3, axes=(1, 2)))


@every_release
def test_pickled_masks_give_the_results_of_their_release(release):
    values = stored_values(release)
    for name, mask in values["masks"].items():
        for copy in (mask, pickle.loads(pickle.dumps(mask))):
            np.testing.assert_allclose(attend_small_grid(copy), values["results"][name], atol=1e-13, err_msg=name)
    assert values["masks"]["window"] == pickled_values()["masks"]["window"]


@every_release
def test_pickled_plans_describe_themselves(release):
    for plan in stored_values(release)["plans"].values():
        assert plan.to_dict()["memory_bytes"] == plan.memory_bytes > 0
        assert str(pickle.loads(pickle.dumps(plan))) == str(plan)
