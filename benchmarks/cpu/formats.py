"""Reading a file of each format from a cold disk, beside contiguous HDF5: all of it, block by block, as attention does.

    python -m benchmarks.cpu.formats [--tokens 262144] [--repeats 21] [--json benchmarks/results/formats.json]

Formats take turns, and files are written anew for each turn, because the place on the disk matters, too. The ratio is
that of the medians: 1 is the rate of HDF5.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median

import h5py
import numpy as np
import safetensors.numpy
import zarr

from benchmarks.report import machine, store, table
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import dataset
from cqsa_arrays.system.maps import allocate

HEADS, DIM, BLOCK_TOKENS = 4, 64, 1 << 16


def written(array: np.ndarray) -> dict[str, str]:
    """Write ``array`` in each format; return how it is named there."""
    with h5py.File("x.h5", "w") as file:
        file["x"] = array
        file.create_dataset("chunked", data=array, chunks=(1, 8192, DIM))
    np.save("x.npy", array)
    array.tofile("x.bin")
    safetensors.numpy.save_file({"x": array}, "x.safetensors")
    chunks = zarr.create_array(
        "x.zarr", shape=array.shape, chunks=(1, 8192, DIM), dtype=array.dtype, compressors=None, overwrite=True
    )
    chunks[:] = array
    os.sync()
    shape = "x".join(map(str, array.shape))
    return {
        "HDF5": "x.h5:/x", "npy": "x.npy", "safetensors": "x.safetensors:x", "raw": f"x.bin:{shape}:{array.dtype.name}",
        "HDF5 in chunks": "x.h5:/chunked", "Zarr in chunks": "x.zarr",
    }  # fmt: skip


def drop_from_cache(folder: str) -> None:
    """Make the next reads come from the disk."""
    for path in filter(Path.is_file, Path(folder).rglob("*")):
        descriptor = os.open(path, os.O_RDONLY)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(descriptor)


def seconds(name: str) -> float:
    """Time to read the array ``name`` once."""
    drop_from_cache(".")
    with closing(dataset(name).source()) as source:
        out = allocate((1, 1, BLOCK_TOKENS, DIM), source.dtype)  # as the engine does
        start = time.perf_counter()
        for head in Range(0, HEADS).split(1):
            for tokens in Range(0, source.shape[2]).split(BLOCK_TOKENS):
                source.read(Range(0, 1), head, tokens, out[:, :, : len(tokens)])
        return time.perf_counter() - start


def rows(arguments: argparse.Namespace) -> Iterator[dict[str, object]]:
    array = np.random.default_rng(0).standard_normal((HEADS, arguments.tokens, DIM), "f4")
    taken = defaultdict[str, list[float]](list)
    for turn in range(arguments.repeats):  # each format is read first as often as last
        for form, name in list(written(array).items())[:: -1 if turn % 2 else 1]:
            taken[form].append(seconds(name))
    for form, own in taken.items():
        yield {
            "format": form, "GB/s": round(array.nbytes / median(own) / 1e9, 2),
            "ratio to HDF5": round(median(taken["HDF5"]) / median(own), 3),
            "asked": "-" if "chunks" in form else 0.95,
        }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=1 << 18)
    parser.add_argument("--repeats", type=int, default=21)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    target = arguments.json and os.path.abspath(arguments.json)
    with tempfile.TemporaryDirectory(dir=".") as folder:
        os.chdir(folder)
        found = table(rows(arguments))
        os.chdir("..")
    if target:
        store(target, {"machine": machine(), "tokens": arguments.tokens, "rows": found})


if __name__ == "__main__":
    main()
