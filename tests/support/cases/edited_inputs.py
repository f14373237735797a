"""An array in each kind of input, and an edit of it that the sampled hashes miss."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass

import h5py
import numpy as np
import pytest
import zarr

import cqsa_arrays as cqsa
from cqsa_arrays.durable.provenance import hash_cost
from cqsa_arrays.storage.integrity.content import sample_blocks

TOKENS = 3000
DIM = 4


def values(shape=(TOKENS, DIM)):
    return np.random.default_rng(0).standard_normal(shape, dtype="f4")


def unsampled_token(tokens=TOKENS, dim=DIM):
    blocks = sample_blocks((1, 1, tokens, dim))
    sampled = {token for block in blocks for token in range(block.tokens.start, block.tokens.stop)}
    return min(set(range(tokens)) - sampled)


def make_newer(path):
    """Move the modification time of a file, or of all files of a folder, past that of any file written so far."""
    paths = [os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names] or [path]
    for file in paths:
        later_ns = os.stat(file).st_mtime_ns + 3600 * 10**9
        os.utime(file, ns=(later_ns, later_ns))


def make_hashing_costly(monkeypatch):
    """Let new jobs record only samples, as those of large inputs do."""
    monkeypatch.setattr(hash_cost, "HASHED_BYTES_PER_S", 1e-9)


@dataclass
class Input:
    """The ``argument`` of a call, and its ``file`` if it has one. ``store(index, value)`` sets an element."""

    argument: object
    store: Callable
    file: str | None = None

    def edit(self, index, value):
        self.store(index, value)
        if self.file is not None:
            make_newer(self.file)


def in_npy(array, path="x.npy"):
    def store(index, value):
        np.load(path, "r+")[index] = value

    np.save(path, array)
    return Input(path, store, path)


def in_hdf5(array, path="x.h5", **storage):
    def store(index, value):
        with h5py.File(path, "r+") as file:
            file["x"][index] = value

    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=array, **storage)
    return Input(f"{path}:/x", store, path)


def in_chunks(array):
    return in_hdf5(array, chunks=True)


def in_zarr(array):
    stored = zarr.create_array("x.zarr", data=array, chunks=(len(array) // 3, *array.shape[1:]), compressors=None)
    return Input("x.zarr", stored.__setitem__, "x.zarr")


def in_open_zarr(array):
    stored = zarr.create_array("x.zarr", data=array)
    return Input(stored, stored.__setitem__)


def in_parts(array):
    """Only the first part can be edited."""
    first = in_hdf5(array[:-2], "x-1.h5", chunks=True)
    in_hdf5(array[-2:], "x-2.h5")
    return Input("x-*.h5:/x", first.store, first.file)


def in_memory(array):
    return Input(array, array.__setitem__)


def in_masked_array(array):
    return in_memory(np.ma.array(array, mask=False))


def in_memory_map(array):
    """A write through an open map need not change the times of its file."""
    np.save("x.npy", array)
    mapped = np.load("x.npy", "r+")
    mapped[...] = array
    return Input(mapped, mapped.__setitem__)


def in_private_map(array):
    """A write to a copy-on-write map never reaches its file."""
    np.save("x.npy", array)
    mapped = np.load("x.npy", "c")
    return Input(mapped, mapped.__setitem__)


FILES = [in_npy, in_hdf5, in_chunks, in_zarr, in_parts]
OPEN_ARRAYS = [in_memory, in_masked_array, in_memory_map, in_private_map, in_open_zarr]


def options(**more):
    return cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0, **more)


def attend(x, options, out="out.h5"):
    return cqsa.attention(x, x, x, out=out, device="cpu", options=options)


def backward(x, options):
    """A call of several passes."""
    return cqsa.attention_backward(x, x, x, x, out="out.h5", device="cpu", options=options)


def stop_early(call, **more):
    """Leave the job of ``call(options)`` unfinished."""
    with pytest.raises(cqsa.JobStopped):
        call(options(max_time=1e-6, **more))
