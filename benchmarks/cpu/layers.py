"""The layers from file to file in a tenth of the input's size, beside a copy, NumPy in memory and dask.array.

The programs take turns, each time in a new process, in which the best of some runs counts. Figures are the medians of
the turns. Inputs are in the page cache, and outputs are flushed.
"""

import argparse
import multiprocessing
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, peak_mib, store, table

WIDTH, HIDDEN, HEADS, BLOCK_ROWS, DASK_ROWS = 512, 1024, 8, 512, 4096
RNG = np.random.default_rng(0)
A, W, UP, GATE, DOWN = (
    RNG.standard_normal(shape, "f4") / 32
    for shape in [WIDTH, (WIDTH, WIDTH), (HIDDEN, WIDTH), (HIDDEN, WIDTH), (WIDTH, HIDDEN)]
)


def rms_norm(x, first):
    return x / np.sqrt((x * x).mean(axis=1, keepdims=True) + 1e-5) * A


def swiglu(x, first):
    return ((gate := x @ GATE.T) / (1 + np.exp(-gate)) * (x @ UP.T)) @ DOWN.T


def rotary(x, first):
    a, b = np.split(x.reshape(len(x), HEADS, -1), 2, axis=-1)
    angles = np.arange(first, first + len(x))[:, None, None] * 10000 ** -np.linspace(0, 1, a.shape[2], endpoint=False)
    cos, sin = np.cos(angles).astype("f4"), np.sin(angles).astype("f4")
    return np.concatenate([a * cos - b * sin, a * sin + b * cos], axis=-1).reshape(x.shape)


# Each layer, and the same by NumPy for a block that begins at the token ``first``.
LAYERS = {
    "map_rows": (partial(cqsa.map_rows, np.tanh), lambda x, _: np.tanh(x)),
    "layer_norm": (partial(cqsa.layer_norm, weight=A, bias=A), lambda x, _: rms_norm(x - x.mean(1)[:, None], 0) + A),
    "rms_norm": (partial(cqsa.rms_norm, weight=A), rms_norm),
    "rotary": (partial(cqsa.rotary, split_heads=HEADS, layout="nhd"), rotary),
    "linear": (partial(cqsa.linear, weight=W), lambda x, _: x @ W.T),
    "feed_forward": (partial(cqsa.feed_forward, up=UP, down=DOWN, gate=GATE, activation="silu"), swiglu),
}


def ours(name, x, out):
    return partial(LAYERS[name][0], x, out=out, memory=x.nbytes // 10, device="cpu")


def copy(name, x, out):
    def run():
        with open(x.file.filename, "rb", 0) as source, open(out, "wb", 0) as target:
            buffer = memoryview(bytearray(4 << 20))
            while count := source.readinto(buffer):
                target.write(buffer[:count])
            os.fsync(target)

    return run


def numpy(name, x, out):
    rows, results = x[...], x[...]
    np.empty(30 << 20, "u1")  # once it is freed, glibc keeps smaller temporaries mapped

    def run():
        for first in range(0, len(rows), BLOCK_ROWS):
            results[first : first + BLOCK_ROWS] = LAYERS[name][1](rows[first : first + BLOCK_ROWS], first)

    return run


def dask(name, x, out):
    import dask.array
    from threadpoolctl import threadpool_limits

    def block(rows, block_id):
        return LAYERS[name][1](rows, block_id[0] * DASK_ROWS)

    def run():
        with h5py.File(out, "w") as file, threadpool_limits(1):
            results = dask.array.from_array(x, (DASK_ROWS, -1)).map_blocks(block, meta=np.empty((0, 0), "f4"))
            results.store(file.create_dataset("out", x.shape, "f4"))
        with open(out, "rb") as file:
            os.fsync(file)

    return run


def measure(program, name, folder, runs):
    """Return the seconds, the peak of the process, and the last row of the output."""
    out, times, last = f"{folder}/out.h5", [], None
    with h5py.File(f"{folder}/in.h5") as file:
        run = program(name, file["x"], out)
        for _ in range(runs):
            start = time.perf_counter()
            run()
            times.append(time.perf_counter() - start)
            if os.path.exists(out):
                with h5py.File(out) as result:
                    last = next(iter(result.values()))[-1].ravel()
                os.remove(out)
    return min(times), peak_mib(), last


def row(name, folder, args):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        turns = [
            [pool.submit(measure, program, name, folder, args.runs).result() for program in (ours, copy, numpy, dask)]
            for _ in range(args.turns)
        ]
    np.testing.assert_allclose(turns[0][0][2], turns[0][-1][2], atol=1e-5)
    own, moved, plain, peer = np.median([[figures[:2] for figures in turn] for turn in turns], axis=0).tolist()
    return {
        "layer": name, "N": args.tokens, "D": WIDTH, "s": own[0], "copy s": moved[0], "NumPy s": plain[0],
        "ratio to the longer": own[0] / max(moved[0], plain[0]), "Dask s": peer[0], "peak MiB": own[1],
        "Dask peak MiB": peer[1],
    }  # fmt: skip


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("layers", nargs="*", default=LAYERS)
    parser.add_argument("--tokens", type=int, default=1 << 18)
    parser.add_argument("--runs", type=int, default=2)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--directory", default=".")
    parser.add_argument("--json")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.directory) as folder:
        with h5py.File(f"{folder}/in.h5", "w") as file:
            file["x"] = np.resize(RNG.standard_normal((10_001, WIDTH), "f4"), (args.tokens, WIDTH))
        with open(f"{folder}/in.h5", "rb") as file:
            os.fsync(file)
        rows = table(row(name, folder, args) for name in args.layers)
    if args.json:
        store(args.json, {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
