"""Jobs on files in the chunks that common tools choose by default, beside the same jobs on a contiguous file.

    python -m benchmarks.cpu.default_chunks [--tokens 262144] [--json benchmarks/results/default_chunks.json]
    python -m benchmarks.cpu.default_chunks --large [--directory DIR] [--json benchmarks/results/large_chunked.json]

The first form runs 16 queries against each array. Its baseline adds the time in which the format's own library reads
the whole array. The two take turns, and the best of three runs counts.

With --large, a window of 128 runs once over each of three HDF5 files of 4 GiB, in a new process. DIR needs 9 GiB.
Times are processor seconds with one thread, and files are in the page cache.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, peak_mib, store, table

DIM = 64
REPEATS = 3
LARGE_TOKENS = 1 << 24
PIECE_TOKENS = 1 << 18
SETTINGS = {"device": "cpu", "memory": "256MiB", "options": cqsa.Options(threads=1, sync=False)}


class Written(NamedTuple):
    """What a user would pass as the input, and a function that reads all of it with the format's library."""

    given: Any
    read_all: Callable[[], object]


def read_hdf5(path: str, mode: str = "r") -> np.ndarray:
    with h5py.File(path, mode) as file:
        return file["x"][...]


def by_h5py(x: np.ndarray, mode: str | None = None, path: str = "x.h5", **storage: object) -> Written:
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=x, **storage)
    return Written(h5py.File(path, mode)["x"] if mode else f"{path}:/x", partial(read_hdf5, path, mode or "r"))


def appended(x: np.ndarray) -> Written:
    with h5py.File("x.h5", "w") as file:
        dataset = file.create_dataset("x", (0, DIM), x.dtype, maxshape=(None, DIM))
        for piece in np.array_split(x, 8):
            dataset.resize(len(dataset) + len(piece), axis=0)
            dataset[-len(piece) :] = piece
    return Written("x.h5:/x", partial(read_hdf5, "x.h5"))


def virtual_columns(x: np.ndarray) -> Written:
    layout = h5py.VirtualLayout(x.shape, x.dtype)
    for start in range(0, DIM, 16):
        columns = x[:, start : start + 16]
        by_h5py(columns, path=f"{start}.h5", chunks=True)
        layout[:, start : start + 16] = h5py.VirtualSource(f"{start}.h5", "x", columns.shape)
    with h5py.File("x.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    return Written("x.h5:/x", partial(read_hdf5, "x.h5"))


def by_xarray(x: np.ndarray) -> Written:
    import xarray

    xarray.DataArray(x, name="x").to_netcdf("x.nc", engine="netcdf4", encoding={"x": {"zlib": True}})
    return Written("x.nc:/x", partial(read_hdf5, "x.nc"))


def by_zarr(x: np.ndarray, *, through_dask: bool = False) -> Written:
    import dask.array
    import zarr

    dask.config.set(scheduler="synchronous")
    array = zarr.create_array("x.zarr", data=x)
    return Written(dask.array.from_zarr(array) if through_dask else "x.zarr", lambda: array[...])


WRITERS = {
    "HDF5, `chunks=True`": partial(by_h5py, chunks=True),
    "HDF5, appended with `maxshape`": appended,
    "HDF5, gzip": partial(by_h5py, compression="gzip"),
    "netCDF-4 from xarray, zlib": by_xarray,
    "Zarr": by_zarr,
    "Zarr, passed as a Dask array": partial(by_zarr, through_dask=True),
    "Virtual dataset that joins the columns of four files, `chunks=True`": virtual_columns,
    "Open h5py dataset, `chunks=True`": partial(by_h5py, mode="r", chunks=True),
    "h5py dataset that is open for writing, gzip": partial(by_h5py, mode="r+", compression="gzip"),
}
LARGE_FILES = {
    "contiguous": {},
    "appended with `maxshape`": {"maxshape": (None, DIM)},
    "`chunks=True`": {"chunks": True},
}


def seconds(action: Callable[..., object], *arguments: object, **keywords: object) -> float:
    began = time.process_time()
    action(*arguments, **keywords)
    return time.process_time() - began


def rows(tokens: int) -> Iterator[dict[str, object]]:
    x = np.random.default_rng(0).standard_normal((tokens, DIM), "f4")
    plain = os.path.abspath(by_h5py(x, path="plain.h5").given)
    attend = partial(cqsa.attention, x[:16], **SETTINGS)
    attend(plain, plain)  # loads the kernel
    for label, write in WRITERS.items():
        with tempfile.TemporaryDirectory(dir=os.curdir) as folder, contextlib.chdir(folder):
            given, read_all = write(x)
            turns = [
                (seconds(attend, given, given), seconds(read_all), seconds(attend, plain, plain))
                for _ in range(REPEATS)
            ]
        job_s, library_s, plain_s = np.min(turns, axis=0).tolist()
        yield {"input": label, "s": job_s, "library s": library_s, "contiguous s": plain_s}


def write_large(storage: dict[str, Any]) -> tuple[int, ...] | None:
    """Write x.h5 piece by piece, and return its chunks."""
    pool = np.random.default_rng(0).standard_normal((PIECE_TOKENS + LARGE_TOKENS // PIECE_TOKENS, DIM), "f4")
    grows = "maxshape" in storage
    with h5py.File("x.h5", "w") as file:
        dataset = file.create_dataset("x", (0 if grows else LARGE_TOKENS, DIM), "f4", **storage)
        for number, start in enumerate(range(0, LARGE_TOKENS, PIECE_TOKENS)):
            if grows:
                dataset.resize(start + PIECE_TOKENS, axis=0)
            dataset[start : start + PIECE_TOKENS] = pool[number : number + PIECE_TOKENS]
        return dataset.chunks


def large_job() -> dict[str, object]:
    """Run the window over x.h5. A small call first loads the kernel, which is not timed."""
    window = partial(cqsa.attention, mask=cqsa.window(127, 0), **SETTINGS)
    few = np.ones((1000, DIM), "f4")
    window(few, few, few)
    name = "x.h5:/x"
    job_s = seconds(window, name, name, name, out="out.h5")
    job_mib = peak_mib()
    is_verified = cqsa.verify("out.h5").passed
    os.remove("out.h5")
    return {"s": job_s, "peak MiB": job_mib, "verified": is_verified}


def large_rows() -> Iterator[dict[str, object]]:
    for label, storage in LARGE_FILES.items():
        chunks = write_large(storage)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            yield {"input": label, "chunks": " x ".join(map(str, chunks or ())), **process.submit(large_job).result()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=1 << 18)
    parser.add_argument("--large", action="store_true")
    parser.add_argument("--directory", help="where to put the temporary files")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as folder, contextlib.chdir(folder):
        results = table(large_rows() if arguments.large else rows(arguments.tokens))
    if arguments.json:
        tokens = LARGE_TOKENS if arguments.large else arguments.tokens
        store(arguments.json, {"machine": machine(), "tokens": tokens, "rows": results})


if __name__ == "__main__":
    main()
