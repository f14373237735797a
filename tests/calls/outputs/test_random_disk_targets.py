"""``out=`` fills random h5py datasets and netCDF4 variables. Their settings select other code in the libraries."""

import math
from collections import Counter

import h5py
import netCDF4
import numpy as np
import pytest
from h5py import h5d, h5p

import cqsa_arrays as cqsa

SHAPE = (40, 6)
DATASET_CHOICES = {
    "libver": ["earliest", "v108", "v110", "latest", "latest"],
    "chunks": [None, SHAPE, SHAPE, (16, 6), (7, 4), (64, 8)],
    "maxshape": [SHAPE, SHAPE, (64, 8), (90, 6), (None, 6), (None, None)],
    "compression": [None, None, "gzip", "lzf"],
    "shuffle": [False, True],
    "fletcher32": [False, False, True],
    "is_allocated_early": [False, False, True],
    "cache_bytes": [None, 0, 400],
    "driver": [None, None, "core"],
    "dtype": ["<f4", ">f4", "<f8"],
    "earlier": ["nothing", "nothing", "cached", "flushed", "reopened"],
}
VARIABLE_CHOICES = {
    "format": ["NETCDF4", "NETCDF4", "NETCDF4_CLASSIC", "NETCDF3_CLASSIC", "NETCDF3_64BIT_DATA"],
    "unlimited": [0, 1, 1, 2],
    "chunks": [None, SHAPE, (7, 4)],
    "compression": [None, "zlib"],
    "fill_value": [None, -77, np.nan, False],
    "missing_value": [None, [-999], [-999, -888], [np.nan, -888]],
    "attributes": [{}, {"valid_range": [-50, 50]}, {"scale_factor": 0.5, "add_offset": 4}],
    "masks": [True, True, False],
    "dtype": ["f4", "f8"],
}
SEEDS = range(150)


def random_settings(choices, seed):
    rng = np.random.default_rng(seed)
    return {name: options[rng.integers(len(options))] for name, options in choices.items()}


def dataset_settings(seed):
    settings = random_settings(DATASET_CHOICES, seed)
    if settings["chunks"] == (64, 8):  # a chunk may exceed the shape, but not the maximum shape
        settings["maxshape"] = (64, 8)
    return settings


def create_dataset(file, settings):
    properties = h5p.create(h5p.DATASET_CREATE)
    if settings["is_allocated_early"]:
        properties.set_alloc_time(h5d.ALLOC_TIME_EARLY)
    keywords = {name: settings[name] for name in ("dtype", "chunks", "compression", "shuffle", "fletcher32")}
    if settings["maxshape"] != SHAPE:
        keywords["maxshape"] = settings["maxshape"]
    if settings["chunks"] == (64, 8):
        dataset = file.create_dataset("out", (64, 8), dcpl=properties, **keywords)
        dataset.resize(SHAPE)
        return dataset
    return file.create_dataset("out", SHAPE, dcpl=properties, **keywords)


def create_variable(file, settings):
    unlimited = settings["unlimited"] if settings["format"] == "NETCDF4" else min(1, settings["unlimited"])
    dimensions = [
        file.createDimension(f"axis{axis}", None if axis < unlimited else length) for axis, length in enumerate(SHAPE)
    ]
    keywords = {"fill_value": settings["fill_value"]}
    if settings["format"].startswith("NETCDF4"):
        keywords |= {"chunksizes": settings["chunks"], "compression": settings["compression"]}
    variable = file.createVariable("out", settings["dtype"], dimensions, **keywords)
    for name, value in {"missing_value": settings["missing_value"], **settings["attributes"]}.items():
        if value is not None:
            variable.setncattr(name, np.array(value, settings["dtype"]))
    variable.set_auto_mask(settings["masks"])
    return variable


def inputs(seed):
    """Noise does not shrink in a filter, and zeros do, so the size of a stored chunk changes."""
    noise = np.random.default_rng(seed).standard_normal(SHAPE, "f4")
    return noise, 0 * noise, 2 * noise


def test_random_settings_reach_the_hard_cases():
    reached = Counter()
    for seed in SEEDS:
        dataset = dataset_settings(seed)
        if dataset["chunks"] and dataset["libver"] in ("v110", "latest"):
            is_filtered = bool(dataset["compression"] or dataset["shuffle"] or dataset["fletcher32"])
            reached["one chunk", is_filtered] += dataset["chunks"] == dataset["maxshape"]
            reached["unlimited axes", dataset["maxshape"].count(None)] += 1
            reached["early", is_filtered] += dataset["is_allocated_early"]
        variable = random_settings(VARIABLE_CHOICES, seed)
        reached["missing values", len(variable["missing_value"] or ())] += variable["unlimited"] > 0
    assert len(reached) == 10
    assert min(reached.values()) >= 3


@pytest.mark.parametrize("seed", SEEDS)
def test_out_fills_a_random_hdf5_data_set(seed, tmp_path):
    settings = dataset_settings(seed)
    path = tmp_path / "run.h5"
    opening = {"libver": settings["libver"], "driver": settings["driver"], "rdcc_nbytes": settings["cache_bytes"]}
    file = h5py.File(path, "w", **opening)
    out = create_dataset(file, settings)
    if settings["earlier"] != "nothing":
        out[:25] = 1
    if settings["earlier"] == "flushed":
        file.flush()
    if settings["earlier"] == "reopened":
        file.close()
        file = h5py.File(path, "r+", **opening)
        out = file["out"]
    with file:
        for x in inputs(seed):
            cqsa.map_rows(np.negative, x, out=out)
            np.testing.assert_array_equal(out, -x)
    with h5py.File(path) as file:
        np.testing.assert_array_equal(file["out"], -x)


@pytest.mark.parametrize("seed", SEEDS)
def test_out_fills_a_random_netcdf_variable(seed, tmp_path):
    settings = random_settings(VARIABLE_CHOICES, seed)
    with netCDF4.Dataset(tmp_path / "run.nc", "w", format=settings["format"]) as file:
        out = create_variable(file, settings)
        for x in inputs(seed):
            cqsa.map_rows(np.negative, x, out=out)
            np.testing.assert_allclose(np.ma.filled(out[:], math.inf), -x, atol=1e-5)
        assert (out.mask, out.scale) == (settings["masks"], True)
    with netCDF4.Dataset(tmp_path / "run.nc") as file:
        np.testing.assert_allclose(file["out"][:].filled(math.inf), -x, atol=1e-5)


@pytest.mark.parametrize("missing_value", [[-9, -8], "none"], ids=str)
def test_indices_fill_a_growing_variable_with_unusual_missing_values(missing_value, tmp_path):
    x = inputs(0)[0]
    with netCDF4.Dataset(tmp_path / "run.nc", "w") as file:
        dimensions = file.createDimension("time", None), file.createDimension("best", 2)
        out = file.createVariable("scores", "f4", dimensions), file.createVariable("indices", "i8", dimensions)
        for variable in out:
            variable.setncattr("missing_value", missing_value)
        cqsa.top_k(x, x, 2, out=out)
        for variable, expected in zip(out, cqsa.top_k(x, x, 2), strict=True):
            variable.set_auto_mask(False)  # netCDF4 cannot mask by a text
            np.testing.assert_allclose(variable[:], expected, atol=1e-5)
