"""The rate of attention beside what arithmetic and memory allow: few rows wait for memory, many rows for arithmetic.

    python benchmarks/roofline.py [--device cuda] [--json results/roofline_cpu.json]

Each key and value is read once for all rows, so that more rows mean more operations a byte. The limits are measured in
the same run: a product of matrices, and the sum of an array on the CPU, or a copy on a GPU.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from report import machine, store, table

import cqsa_arrays as cqsa
from cqsa_arrays.plotting.figures import ACCENT, FAINT, INK, SECOND, new_figure, save

DIM, ROWS = 64, (1, 2, 4, 16, 64, 256, 1024)
TYPES = {"cpu": ("float32", "float64"), "cuda": ("float16", "float32", "float64")}


def best(call: Callable[[], Any], synchronize: Callable[[], Any], repeats: int = 5) -> float:
    """Median seconds."""
    taken = []
    for _ in range(repeats + 1):
        start = time.perf_counter()
        call()
        synchronize()
        taken.append(time.perf_counter() - start)
    return median(taken[1:])


def measure(device: str) -> Iterator[dict[str, object]]:
    xp, synchronize = np, lambda: None
    if device == "cuda":
        import cupy as xp

        synchronize = xp.cuda.Device().synchronize
    for dtype in TYPES[device]:
        keys = (1 << (28 if device == "cpu" else 31)) // (2 * DIM * np.dtype(dtype).itemsize)
        keys_of_all, values = xp.ones((keys, DIM), dtype), xp.ones((keys, DIM), dtype)
        side = 2048 if device == "cpu" else 8192
        square = xp.ones((side, side), dtype)
        peak = 2 * side**3 / best(lambda square=square: square @ square, synchronize)
        moved = values.nbytes if device == "cpu" else 2 * values.nbytes
        read = (lambda values=values: values.sum()) if device == "cpu" else (lambda values=values: values.copy())
        memory = moved / best(read, synchronize)
        for rows in ROWS:
            q = xp.ones((rows, DIM), dtype)
            call = partial(cqsa.attention, q, keys_of_all, values, device=device)
            seconds = best(call, synchronize, 3)
            flops = 4 * rows * keys * DIM
            yield {
                "type": dtype, "rows": rows, "operations a byte": flops / (2 * values.nbytes),
                "GFLOP/s": flops / seconds / 1e9, "product of matrices": peak / 1e9, "memory, GB/s": memory / 1e9,
            }  # fmt: skip


def draw(path: Path, results: Path) -> None:
    """Draw the stored ``results``: lines for the limits, points for attention."""
    found = json.loads(results.read_text())["rows"]
    types = list(dict.fromkeys(row["type"] for row in found))
    figure = new_figure(4.6 * len(types), 3.4)
    for axes, dtype in zip(np.atleast_1d(figure.subplots(1, len(types), sharey=True)), types, strict=True):
        rows = [row for row in found if row["type"] == dtype]
        x = np.array([row["operations a byte"] for row in rows])
        line = np.geomspace(x[0] / 1.5, x[-1] * 1.5, 200)
        roof = np.minimum(line * rows[0]["memory, GB/s"], rows[0]["product of matrices"])
        axes.plot(line, roof, color=FAINT, linewidth=3, label="memory, and a product of matrices")
        axes.plot(x, [row["GFLOP/s"] for row in rows], "o-", color=ACCENT, label="attention")
        for row in (rows[0], rows[-1]):
            text = f"{row['rows']} row{'s' * (row['rows'] > 1)}"
            at = row["operations a byte"], row["GFLOP/s"]
            axes.annotate(text, at, xytext=(6, -14), textcoords="offset points", color=SECOND, fontsize=9)
        axes.set(xscale="log", yscale="log", xlabel="operations for each byte of keys and values", title=dtype)
        axes.spines[["top", "right"]].set_visible(False)
        axes.tick_params(colors=INK)
    figure.axes[0].set_ylim(bottom=min(row["GFLOP/s"] for row in found) / 2)  # room for the lowest label
    figure.axes[0].set_ylabel("GFLOP/s")
    figure.axes[0].legend(frameon=False, fontsize=9)
    save(figure, path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", choices=TYPES, default="cpu")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    rows = table(measure(arguments.device))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
