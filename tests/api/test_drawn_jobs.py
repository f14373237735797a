"""Random jobs from file to file give the results of calls in memory, and allocate little beyond their budget."""

import tracemalloc
from collections import Counter
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import h5py
import netCDF4
import numpy as np
import pytest
import xarray as xr
import zarr

import cqsa_arrays as cqsa
from cqsa_arrays.system.caches import clear_plan_caches

MIB = 1 << 20
JOBS = 24
CHOICES = {
    "regime": ["long", "many short", "several", "few keys"],
    "operation": ["attention", "attention_backward", "top_k", "log_sum_exp", "column_sums"],
    "mask": ["window", "lengths", "segments", "positions"],
    "source": ["hdf5", "hdf5 gzip", "h5py", "npy", "netCDF4", "xarray", "zarr"],
    "out": ["path", "array", "h5py", "h5py chunks", "memmap"],
    "dim": [4, 4, 16, 24],
}
# For slices of tables, the blocks that hashes read, and the objects of Python.
FIXED_BYTES = 8 * MIB


def draw(number, size_bytes):
    rng = np.random.default_rng([1, number])
    job = SimpleNamespace(**{name: values[rng.integers(len(values))] for name, values in CHOICES.items()})
    rows = size_bytes // (4 * job.dim)
    short = int(rng.integers(16, 100))
    heads = int(rng.choice([1, 1, 4]))
    shapes = {"many short": (max(rows // short // heads, 2), heads, short), "several": (6, heads, rows // 6 // heads)}
    job.x = rng.standard_normal((*shapes.get(job.regime, (1, 1, rows)), job.dim), "float32")
    job.keys = 64 if job.regime == "few keys" else job.x.shape[2]
    job.given_mask, job.ranges = mask_of(job, rng)
    return job


def mask_of(job, rng):
    """Return the mask of a job, and the number of its ranges of keys."""
    batch, _, tokens, _ = job.x.shape
    band = cqsa.window(32, 32) if job.keys > 100 else cqsa.window(None, None)
    if job.mask == "positions":
        times = np.cumsum(rng.integers(1, 10, tokens))
        step = tokens // job.keys
        of_query = cqsa.table(times)
        of_key = cqsa.table(times[::step][: job.keys])
        return cqsa.visible(lambda query, key: abs(of_query[query] - of_key[key]) <= 160 * step), min(
            tokens, 2 * job.keys
        )
    if job.mask == "lengths":
        return cqsa.lengths(rng.integers(job.keys // 2, job.keys + 1, batch)) & band, 3 * batch
    if job.mask == "segments" and job.keys == tokens:
        return cqsa.segments(np.cumsum(rng.random((batch, tokens)) < 1 / 40, axis=1)), batch * (1 + tokens // 40)
    return band, 0


def mask_bytes(job):
    """Return what the guide to masks allows outside the budget."""
    tables = 50 * job.ranges * (2 if job.operation in ("attention_backward", "column_sums") else 1)
    record = 150 * job.ranges + 800 * len(job.x) * (job.mask in ("segments", "lengths"))
    return tables + record * (job.out == "path")


def opened_input(job, folder, stack):
    if job.source == "npy":
        np.save(folder / "x.npy", job.x)
        return folder / "x.npy"
    if job.source == "zarr":
        return zarr.create_array(folder / "x.zarr", data=job.x)
    if job.source in ("netCDF4", "xarray"):
        xr.Dataset({"x": (("batch", "head", "token", "feature"), job.x)}).to_netcdf(folder / "x.nc")
        opener = netCDF4.Dataset if job.source == "netCDF4" else xr.open_dataset
        return stack.enter_context(opener(folder / "x.nc"))["x"]
    settings = {"hdf5": {}, "hdf5 gzip": {"compression": "gzip", "compression_opts": 1}, "h5py": {"chunks": True}}
    with h5py.File(folder / "x.h5", "w") as file:
        file.create_dataset("x", data=job.x, **settings[job.source])
    return stack.enter_context(h5py.File(folder / "x.h5"))["x"] if job.source == "h5py" else f"{folder}/x.h5:/x"


def new_out(job, expected, folder, stack):
    if job.out == "path":
        return folder / "out.h5"
    file = stack.enter_context(h5py.File(folder / "own.h5", "w"))
    makers = {
        "array": lambda name, like: np.empty_like(like),
        "memmap": lambda name, like: np.lib.format.open_memmap(folder / f"{name}.npy", "w+", like.dtype, like.shape),
        "h5py": lambda name, like: file.create_dataset(name, like.shape, like.dtype),
        "h5py chunks": lambda name, like: file.create_dataset(name, like.shape, like.dtype, chunks=True),
    }
    arrays = tuple(makers[job.out](str(number), like) for number, like in enumerate(expected))
    return arrays if len(arrays) > 1 else arrays[0]


def call(job, x, **keywords):
    k = job.x[:, :, :64] if job.regime == "few keys" else x
    rest = {"attention": [k], "attention_backward": [k, x], "top_k": [3]}.get(job.operation, [])
    options = cqsa.Options(threads=1, progress=False, sync=False)
    result = getattr(cqsa, job.operation)(x, k, *rest, mask=job.given_mask, device="cpu", options=options, **keywords)
    return result if isinstance(result, tuple) else (result,)


def excess_bytes(job, folder):
    """Run a job in twice its smallest budget, check its result, and return what it allocates beyond its limits."""
    folder.mkdir()
    expected = call(job, job.x)
    with ExitStack() as stack:
        run = partial(call, job, opened_input(job, folder, stack), out=new_out(job, expected, folder, stack))
        with pytest.raises(cqsa.BudgetError) as refusal:
            run(memory=1)
        budget = 2 * refusal.value.needed_bytes
        clear_plan_caches()  # the refused call has left its tables there
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        results = run(memory=budget)
        peak = tracemalloc.get_traced_memory()[1]
        for result, in_memory in zip(results, expected, strict=True):
            np.testing.assert_allclose(result[...], in_memory, rtol=1e-3, atol=1e-3)
    return peak - budget - mask_bytes(job)


@pytest.mark.slow
@pytest.mark.parametrize("number", range(JOBS))
def test_a_job_keeps_its_budget(number, tmp_path):
    excess_bytes(draw(number, MIB // 8), tmp_path / "small")  # loads the code
    assert excess_bytes(draw(number, 4 * MIB), tmp_path / "large") < FIXED_BYTES


def test_the_jobs_reach_every_choice():
    jobs = [draw(number, MIB // 8) for number in range(JOBS)]
    for name, values in CHOICES.items():
        assert Counter(getattr(job, name) for job in jobs).keys() == set(values)
    assert {("long", "positions"), ("many short", "lengths")} <= {(job.regime, job.mask) for job in jobs}
