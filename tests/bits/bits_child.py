"""Computes some hundred small plans and prints a hash of each result, as JSON: the same on every x86-64 machine.

Run by test_bits.py, which names the processor; ``python tests/bits/test_bits.py`` stores what comes out.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import tempfile
from collections.abc import Callable, Iterator
from itertools import product

import ml_dtypes
import numpy as np
from support.simulated_gpu import simulated_cuda
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.system import exponentials

DTYPES = {"float16": "f2", "bfloat16": ml_dtypes.bfloat16, "float32": "f4", "float64": "f8"}
COVERS = ("cqs", "rectangular")
OFFSETS = (None, 0, 111, -150)
# Times the least budget: many small chunks, some, and all in one.
ROOMS = (1.0, 2.0, 100.0)


def arrays(dtype: str, batch: int, heads: int, queries: int, keys: int, dim: int = 8, value_dim: int = 5) -> list:
    """Multiples of 1/8: sums of their products are exact in float64, in whatever order a library adds them."""
    rng, shapes = np.random.default_rng(queries), ((queries, dim), (keys, dim), (keys, value_dim))
    drawn = (np.round(8 * rng.standard_normal((batch, heads, *shape))) / 8 for shape in shapes)
    return [array.astype(DTYPES[dtype]) for array in drawn]


def coarse_weights(x: np.ndarray) -> np.ndarray:
    """Those of the simulated GPU, of few digits: their sums are exact as well."""
    return np.round(exponentials.exp(x) * 2**24) / 2**24


def digest(*results: np.ndarray) -> str:
    return hashlib.sha256(b"".join(np.ascontiguousarray(each).tobytes() for each in results)).hexdigest()[:12]


def least_bytes(function: Callable, given: list, call: dict) -> int:
    """The smallest budget with which ``function`` does it."""
    try:
        function(*given, memory=1, **call)
    except cqsa.BudgetError as error:
        return int(re.search(r"Pass memory=(\d+)", str(error))[1])
    raise AssertionError("everything fits a byte")


def masked(offset: int | None) -> dict:
    return {"mask": None if offset is None else cqsa.causal(offset)}


def in_memory(device: str) -> Iterator[tuple[str, str]]:
    """Statistics have all bits of a state; the output is that of ``attention``."""
    for dtype, cover, offset, room in product(DTYPES, COVERS, OFFSETS, ROOMS):
        given = arrays(dtype, 1, 2, 400, 300)
        call = {**masked(offset), "device": device, "options": Options(cover=cover, threads=2)}
        state, out = (
            function(*given, memory=int(room * least_bytes(function, given, call)), **call)
            for function in (cqsa.statistics, cqsa.attention)
        )
        yield f"{device} {dtype} {cover} offset {offset} room {room}", digest(state.acc, state.m, state.l, out)


def in_files(device: str) -> Iterator[tuple[str, str]]:
    """States in memory, on the host and on the disk; jobs in lanes."""
    given = arrays("float32", 1, 2, 600, 600)
    for cover, offset, chunks, lanes in product(COVERS, (None, 0), (3, 7), (0, 1, 3)):
        if cover == "rectangular" and chunks == 7:
            continue
        durable = {"durable": True, "lanes": lanes} if lanes else {}
        asked = {"chunks": chunks} if cover == "cqs" else {}
        options = Options(cover=cover, threads=2, overwrite=True, **asked, **durable)
        call = {**masked(offset), "device": device, "options": options, "out": "out.h5"}
        for room in (1.0, 100.0):
            cqsa.attention(*given, memory=int(room * least_bytes(cqsa.attention, given, call)), **call)
            found = cqsa.open("out.h5")
            name = f"{device} file {cover} {chunks} offset {offset} lanes {lanes} room {room}"
            yield name, digest(found.out[...], found.lse[...])


def main() -> None:
    found = dict([*in_memory("cpu"), *in_files("cpu")])
    simulated_cuda.exp, simulated_cuda.log = coarse_weights, exponentials.log
    with simulated_gpu(0):
        found |= dict([*in_memory("cuda"), *in_files("cuda")])
    print(json.dumps(found, indent=0))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        main()
