"""Draws ordinary jobs from file to file at random, and writes their inputs. ``drawn_jobs`` measures them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, NamedTuple

import h5py
import netCDF4
import numpy as np
import xarray as xr
import zarr

import cqsa_arrays as cqsa

# A choice that is listed twice is twice as likely.
CHOICES = {
    "regime": ["long", "long", "many short", "many short", "several", "few keys"],
    "operation": ["attention"] * 3 + ["attention_backward", "top_k", "log_sum_exp", "column_sums"],
    "mask": ["window", "window", "lengths", "segments", "positions"],
    "source": [
        *("hdf5", "hdf5 chunks", "hdf5 gzip", "h5py", "npy"),
        *("netcdf zlib", "netCDF4", "xarray"),
        *("zarr", "xarray zarr", "dask"),
    ],
    "out": ["path", "path", "array", "h5py", "h5py chunks", "memmap"],
    "dtype": ["float32", "float32", "float64"],
    "dim": [4, 16, 24, 64],
}
HDF5_STORAGE = {
    "hdf5": {},
    "hdf5 chunks": {"chunks": True},
    "hdf5 gzip": {"compression": "gzip", "compression_opts": 1},
    "h5py": {"chunks": True},
}
AXES = ("batch", "head", "token", "feature")
FEW_KEYS = 64
MAX_SHORT_TOKENS = 100
SEGMENT_TOKENS = 40


@dataclass(frozen=True)
class Job:
    """One of each of ``CHOICES``, and the other sizes. One array serves as all inputs."""

    regime: str
    operation: str
    mask: str
    source: str
    out: str
    dtype: str
    dim: int
    batch: int
    heads: int
    tokens: int

    @property
    def shape(self) -> tuple[int, int, int, int]:
        return self.batch, self.heads, self.tokens, self.dim

    @property
    def keys(self) -> int:
        return FEW_KEYS if self.regime == "few keys" else self.tokens


class Source(NamedTuple):
    """What a user would pass as the input, and a function that reads all of it with the format's library."""

    given: Any
    read_all: Callable[[], object]


def draw_job(rng: np.random.Generator, input_bytes: int) -> Job:
    choices = {name: values[rng.integers(len(values))] for name, values in CHOICES.items()}
    rows = input_bytes // (choices["dim"] * np.dtype(choices["dtype"]).itemsize)
    short_tokens = int(rng.integers(16, MAX_SHORT_TOKENS))
    heads = int(rng.choice([1, 1, 4, 8]))
    if choices["regime"] == "many short":
        return Job(**choices, batch=max(rows // short_tokens // heads, 2), heads=heads, tokens=short_tokens)
    if choices["regime"] == "several":
        return Job(**choices, batch=6, heads=heads, tokens=rows // 6 // heads)
    return Job(**choices, batch=1, heads=1, tokens=rows)


def draw_mask(job: Job, rng: np.random.Generator) -> Any:
    """Return a mask that leaves each query a few dozen keys, or None if there are no more than that."""
    band = None if job.keys <= MAX_SHORT_TOKENS else cqsa.window(32, 32)
    if job.mask == "positions":
        times = np.cumsum(rng.integers(1, 10, job.tokens))
        step = job.tokens // job.keys
        query_times = cqsa.table(times)
        key_times = cqsa.table(times[::step][: job.keys])
        return cqsa.visible(lambda query, key: abs(query_times[query] - key_times[key]) <= 160 * step)
    if job.mask == "lengths":
        lengths = cqsa.lengths(rng.integers(job.keys // 2, job.keys + 1, job.batch))
        return lengths if band is None else lengths & band
    if job.mask == "segments" and job.keys == job.tokens:
        is_start = rng.random((job.batch, job.tokens)) < 1 / SEGMENT_TOKENS
        return cqsa.segments(np.cumsum(is_start, axis=1))
    return band


def hdf5_source(kind: str, x: np.ndarray, stack: ExitStack) -> Source:
    def read_all() -> np.ndarray:
        with h5py.File("x.h5") as file:
            return file["x"][...]

    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=x, **HDF5_STORAGE[kind])
    if kind == "h5py":
        return Source(stack.enter_context(h5py.File("x.h5"))["x"], read_all)
    return Source("x.h5:/x", read_all)


def netcdf_source(kind: str, x: np.ndarray, stack: ExitStack) -> Source:
    def read_all() -> xr.Dataset:
        return xr.load_dataset("x.nc")

    dataset = xr.Dataset({"x": (AXES, x)})
    if kind == "netcdf zlib":
        dataset.to_netcdf("x.nc", encoding={"x": {"zlib": True, "complevel": 1}})
        return Source("x.nc:/x", read_all)
    dataset.to_netcdf("x.nc")
    open_file = netCDF4.Dataset if kind == "netCDF4" else xr.open_dataset
    return Source(stack.enter_context(open_file("x.nc"))["x"], read_all)


def zarr_source(kind: str, x: np.ndarray) -> Source:
    xr.Dataset({"x": (AXES, x)}).to_zarr("x.zarr", consolidated=False)
    if kind == "zarr":
        return Source(zarr.open_array("x.zarr/x", mode="r"), lambda: zarr.open_array("x.zarr/x", mode="r")[...])
    dataset = xr.open_zarr("x.zarr", consolidated=False, chunks={} if kind == "dask" else None)
    return Source(dataset["x"], lambda: xr.open_zarr("x.zarr", consolidated=False).load())


def write_source(kind: str, x: np.ndarray, stack: ExitStack) -> Source:
    """Write ``x`` to the current directory, in its writer's default chunks. ``stack`` closes what stays open."""
    if kind == "npy":
        np.save("x.npy", x)
        return Source("x.npy", lambda: np.load("x.npy"))
    if kind in HDF5_STORAGE:
        return hdf5_source(kind, x, stack)
    if kind in ("netcdf zlib", "netCDF4", "xarray"):
        return netcdf_source(kind, x, stack)
    return zarr_source(kind, x)


def make_targets(kind: str, results: Sequence[np.ndarray], name: str, stack: ExitStack) -> tuple[Any, ...]:
    """Return an array of the caller's for each result. Those in memory are filled, so that their pages exist."""
    if kind == "array":
        return tuple(np.ones_like(result) for result in results)
    targets = []
    if kind == "memmap":
        for number, result in enumerate(results):
            target = np.lib.format.open_memmap(f"{name}{number}.npy", "w+", result.dtype, result.shape)
            target[...] = 1
            targets.append(target)
        return tuple(targets)
    file = stack.enter_context(h5py.File(f"{name}.h5", "w"))
    chunks = True if kind == "h5py chunks" else None
    for number, result in enumerate(results):
        targets.append(file.create_dataset(str(number), result.shape, result.dtype, chunks=chunks))
    return tuple(targets)
