"""Jobs continue whatever class their release gave to ufuncs on patches, and end with their bounds as coordinates."""

from functools import partial

import numpy as np
import pytest
import xarray as xr
from store_columns_and_bounds import (
    COLUMN_JOBS,
    OPTIONS,
    RELEASES_WITH_COLUMNS,
    SUFFIXES,
    column_call,
    run_with_column,
    smooth_field,
)
from store_release import stopped_at

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

RELEASES = [*RELEASES_WITH_COLUMNS, "28958d4d", "f8de3c24", "6cca8afd"]


def load(path):
    return xr.load_dataset(path, engine="zarr" if path.endswith(".zarr") else "netcdf4")


@pytest.mark.parametrize("release", RELEASES_WITH_COLUMNS)
@pytest.mark.parametrize("name", COLUMN_JOBS)
def test_a_job_with_a_column_from_patches_continues(unpack, release, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(f"{release}-columns-and-bounds", name)
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs
    result = run_with_column(name, "out.h5")
    function, arrays, keywords = column_call(name)
    assert cqsa.verify(result, function, *arrays, **keywords, rows=8).passed
    assert cqsa.compare("out.h5", "finished.h5").passed


def test_a_new_job_continues_with_the_plain_array_replaced_by_the_column(tmp_path):
    _, arrays, keywords = column_call("mask")
    out = tmp_path / "out.h5"
    attend = partial(cqsa.attention, *arrays, device="cpu", out=out, options=OPTIONS)
    stopped_at(2, partial(attend, mask=np.array(keywords["mask"])))
    with pytest.raises(cqsa.StorageError, match="mask"):
        attend(mask=~keywords["mask"])
    result = attend(**keywords)
    assert cqsa.verify(result, *arrays, **keywords, rows=8).passed


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("suffix", SUFFIXES)
def test_a_job_ends_with_only_its_results_as_data_variables(unpack, release, suffix):
    unpack(f"{release}-columns-and-bounds", "bounds")
    cqsa.resume(f"out{suffix}", device="cpu")
    output = load(f"out{suffix}")
    finished = load(f"finished{suffix}")
    assert set(output.data_vars) == {"out", "lse"}
    assert ({"time_bnds", "pole"} <= set(output.coords)) == (release != "d7eaeb2")
    xr.testing.assert_allclose(output.reset_coords(), finished.reset_coords(), atol=1e-5)
    for name in ("out", "finished"):
        assert cqsa.verify(f"{name}{suffix}", rows=8, check_inputs="full").passed


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_an_output_with_unmarked_bounds_passes_them_on_as_coordinates(unpack, suffix):
    unpack("389a88d-columns-and-bounds", "bounds")
    cells = cqsa.patches(cqsa.open(f"finished{suffix}")["out"], 1)
    cqsa.attention(cells, cells, cells, out="again.nc")
    smooth_field("new.nc")
    assert set(load("again.nc").coords) == set(load("new.nc").coords) >= {"time_bnds", "pole"}
